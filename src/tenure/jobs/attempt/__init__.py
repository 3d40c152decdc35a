"""What happens between claiming a run and saving how its attempt ended.

A ``Claim`` owns the run's record. An ``AttemptSupervisor`` starts each call of the user's code as an ``Invocation`` on its own thread or
task, so that it can give up on a call that hangs. ``Loop`` hands it the items of a loop, and ``Steps`` is the protocol inside one call.
"""
