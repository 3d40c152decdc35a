"""What processes publish about their elections, and how operators read it.

A lease only shows who leads right now. To show standbys, failures and hangs as well, each process stores a *report* in
the backend. The report has an *entry* for each election in which the process takes part. A *participant* is one leader,
latch, command or supervisor in one process, whether or not it holds a lease.

- ``records`` defines the reports, and how the entries of several processes are combined.
- ``earlier_formats`` converts the reports of earlier releases.
- ``reporter`` is what participants call. It changes a ``local_entry``, which ``writer`` stores. ``mishaps`` keeps their
  errors from the application.
- ``reading`` combines the reports of all processes. From those and the leases, ``status`` computes what the dashboard
  and the health check show, with the rules in ``changes`` and ``commands``.
- ``step_downs`` and ``editing`` carry out an operator's requests.
- ``progress`` and ``unfinished_keys`` decide when a leader or a supervisor's key has gone too long without a success.
"""
