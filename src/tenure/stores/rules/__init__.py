"""The lease and record algorithms, built on compare-and-swap and free of I/O.

Each operation is a generator, called a rule, that yields requests and receives the store's responses. This lets the
simulation run the same code as production. If a request fails or times out, the task discards the generator and
restarts the rule from the beginning.
"""
