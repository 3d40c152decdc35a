"""Mutants of the reference model that each break one rule for candidates. See ``mutants``."""

from __future__ import annotations

from typing import Any

from tests.ext.table.model import Model
from tests.ext.table.model_candidates import Candidate, Claim


class RegisteringAgainWipesCounters(Model):
    def candidate_register(self, name: bytes, node_id: bytes, ttl_ms: int, info: bytes) -> list[Any]:
        candidate = self.find_candidate(name, node_id)
        if candidate:
            candidate.successes = candidate.failures = 0
        return super().candidate_register(name, node_id, ttl_ms, info)


class RegisteringAgainMovesToTheEnd(Model):
    def candidate_register(self, name: bytes, node_id: bytes, ttl_ms: int, info: bytes) -> list[Any]:
        candidate = self.find_candidate(name, node_id)
        if candidate:
            candidate.registered = self.now
        return super().candidate_register(name, node_id, ttl_ms, info)


class RefreshIsAChange(Model):
    def candidate_refresh(self, name: bytes, node_id: bytes, ttl_ms: int) -> list[Any]:
        answer = super().candidate_refresh(name, node_id, ttl_ms)
        if answer[0] == 0:
            self.rosters[name].revision = self.new_token()
        return answer


class RefreshRevives(Model):
    def candidate_refresh(self, name: bytes, node_id: bytes, ttl_ms: int) -> list[Any]:
        for candidate in self.rosters[name].candidates if name in self.rosters else []:
            if candidate.node_id == node_id:
                return self.prolong(name, candidate, ttl_ms)
        return super().candidate_refresh(name, node_id, ttl_ms)


class RefreshShortens(Model):
    def prolong(self, name: bytes, candidate: Candidate, ttl_ms: int) -> list[Any]:
        candidate.deadline = self.now + ttl_ms
        return super().prolong(name, candidate, 0)


class CandidateLiveUntilPruned(Model):
    def live_candidates(self, name: bytes) -> list[Candidate]:
        roster = self.rosters.get(name)
        return list(roster.candidates) if roster else []


class RevisionUnchecked(Model):
    def matches_roster(self, name: bytes, claim: Claim) -> bool:
        return claim.count == len(self.live_candidates(name))


class CandidateCountUnchecked(Model):
    def matches_roster(self, name: bytes, claim: Claim) -> bool:
        return claim.revision == self.rosters[name].revision


class TurnOrderIgnored(Model):
    def claim_refusal(self, name: bytes, node_id: bytes, claim: Claim) -> list[Any] | None:
        return super().claim_refusal(name, node_id, Claim(claim.revision, claim.count, 0, 0, claim.passed))


class UnregisteredNodeCanClaim(Model):
    def claim_refusal(self, name: bytes, node_id: bytes, claim: Claim) -> list[Any] | None:
        refusal = super().claim_refusal(name, node_id, claim)
        return None if refusal == [2] else refusal


class ElectionsStayOpen(Model):
    def note_start(self, name: bytes, node_id: bytes, token: int) -> None:
        before = self.rosters[name].open_since if name in self.rosters else None
        super().note_start(name, node_id, token)
        if name in self.rosters:
            self.rosters[name].open_since = before


class GrantIsNoChange(Model):
    def note_start(self, name: bytes, node_id: bytes, token: int) -> None:
        before = self.rosters[name].revision if name in self.rosters else 0
        super().note_start(name, node_id, token)
        if name in self.rosters:
            self.rosters[name].revision = before


class OutcomeIsNoChange(Model):
    def count_outcome(self, name: bytes, node_id: bytes, token: int, outcome: int) -> None:
        before = self.rosters[name].revision if name in self.rosters else 0
        super().count_outcome(name, node_id, token, outcome)
        if name in self.rosters:
            self.rosters[name].revision = before


class OutcomeOfEarlierRegistrationCounts(Model):
    def counting(self, name: bytes, node_id: bytes, token: int) -> Candidate | None:
        return self.find_candidate(name, node_id)


class LateOutcomeRevives(Model):
    def counting(self, name: bytes, node_id: bytes, token: int) -> Candidate | None:
        for candidate in self.rosters[name].candidates if name in self.rosters else []:
            if candidate.node_id == node_id:
                candidate.deadline = max(candidate.deadline, self.now + 100)
        return super().counting(name, node_id, token)


class SecondReleaseCounts(Model):
    def release(self, acq_id: bytes, name: bytes, token: int, outcome: int) -> list[Any]:
        lease = self.holder(acq_id, name, token)
        if lease and lease.dead:
            self.count_outcome(name, lease.node_id, token, outcome)
        return super().release(acq_id, name, token, outcome)


# The mutants that the invariant checker must detect on its own, and the expected message.
BREAKS_AN_INVARIANT: dict[type[Model], str] = {
    RegisteringAgainWipesCounters: "F5: counters were reset",
    RegisteringAgainMovesToTheEnd: "F5: the registration time changed",
    RefreshRevives: "F5: an expired candidate was revived",
    LateOutcomeRevives: "F5: an expired candidate was revived",
    RefreshShortens: "a registration was shortened",
    RevisionUnchecked: "F4: granted against an outdated roster",
    CandidateCountUnchecked: "F4: granted against an outdated roster",
    TurnOrderIgnored: "F4: granted before its turn",
    UnregisteredNodeCanClaim: "F4: granted to an unregistered node",
    GrantIsNoChange: "F4: a grant did not change the revision",
    OutcomeIsNoChange: "F4: two rosters share a revision",
}

ALL: list[type[Model]] = sorted(
    (mutant for mutant in Model.__subclasses__() if mutant.__module__ == __name__), key=lambda mutant: mutant.__name__
)
