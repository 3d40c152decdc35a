"""Executes one attempt of a run, from claiming the run to saving the outcome.

A ``Claim`` owns the run's record. A ``CallMonitor`` starts each call of user code as an ``Invocation`` on a
``Runner``, and abandons a call that hangs. ``Steps`` implements ``run.step`` within one call.

Only invocations run on the job's threads or event loop. Everything else runs on the backend's I/O thread, where the
requests of many attempts share batches.
"""
