"""All faults beyond the basic ones of ``faults``. A subject has a file of its own; its faults are added here."""

from __future__ import annotations

from tests.sim import faults_catch_up, faults_membership, faults_restore, scripted_faults
from tests.sim.kinds import Fault

FAULTS: tuple[Fault, ...] = (
    *scripted_faults.FAULTS,
    *faults_catch_up.FAULTS,
    *faults_membership.FAULTS,
    *faults_restore.FAULTS,
)
