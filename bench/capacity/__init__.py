"""The formulas of ``docs/capacity.md``, and the measurements and simulations that check them."""
