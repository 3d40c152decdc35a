"""The worker of a started job: small periodic tasks on the backend's I/O thread, each with one duty.

``WorkerMembership`` holds the worker's lease and registers its jobs. ``Fetcher`` asks the backend for due runs, and
``ServedJob`` starts them within the job's concurrency. ``Ring`` notices the death of a neighboring worker, ``Rescuer``
requeues the runs that nobody is executing, and ``Cleaner`` deletes old records. ``JobDispatcher`` connects them.
"""
