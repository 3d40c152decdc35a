"""The rules of leases and records over compare-and-swap, without I/O.

A rule is a generator. It yields requests and gets the store's answers, so the simulation runs the same code as production.
If a request gets no answer, the driver drops the generator and starts the rule again.
"""
