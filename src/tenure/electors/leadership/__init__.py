"""Long-running leadership.

``loop`` has the one loop that keeps a process leading, and ``campaign`` decides when it takes and gives up the lease.
The latches, ``leader`` and the supervisor only tell the loop what to run. ``service`` starts and closes it.
``calls`` has the rules for each call of the user's code, which ``watchdog`` applies while it runs.
"""
