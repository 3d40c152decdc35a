"""The parts of a supervisor. Begin with ``service``, whose loop refreshes the keys of one process.

``placement`` decides which keys to ask for, and ``failures`` for which ones to wait. Neither does any I/O.
``process_list`` tells the processes about each other, and ``served_key`` calls the work. Safety depends on none of
these decisions, but only on each key's lease.
"""
