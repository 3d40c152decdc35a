"""Executes one attempt of a run, from claiming the run to saving the outcome.

A ``Claim`` owns the run's record. An ``AttemptSupervisor`` starts each call of user code as an ``Invocation`` on a
separate thread or task, so that it can abandon a call that hangs. ``Loop`` passes the items of a loop to the
supervisor, and ``Steps`` implements ``run.step`` within one call.
"""
