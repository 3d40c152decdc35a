"""The registry of all faults other than the basic ones in ``faults``. Add the faults of a new module here."""

from __future__ import annotations

from tests.simulation.cluster import faults_catch_up, faults_membership, faults_restore, scripted_faults
from tests.simulation.cluster.kinds import Fault

FAULTS: tuple[Fault, ...] = (
    *scripted_faults.FAULTS,
    *faults_catch_up.FAULTS,
    *faults_membership.FAULTS,
    *faults_restore.FAULTS,
)
