"""What happens to the guide's service. Each operation begins and ends with at least three working replicas."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable
from datetime import datetime, timezone
from functools import partial
from random import Random

from tests.docs.markdown import typed
from tests.system.platforms.customers import request
from tests.system.platforms.service import Kubernetes
from tests.system.platforms.shell import wait
from tests.system.platforms.trial import Trial
from tests.system.year.deployment import VOTERS
from tests.system.year.shop import POSTS

MOST_REPLICAS = 5


def _scale_to(trial: Trial, number: int) -> None:
    before = trial.service.wanted
    if number == before:
        return
    trial.service.scale(number)
    replicas = trial.settle()
    if number < before:
        # Kubernetes ignores the spread when it scales down. The guide says to delete a pod that shares its machine.
        machines = Counter(each.machine for each in replicas)
        if len(machines) < VOTERS <= number:
            trial.service.evict(max(replicas, key=lambda each: machines[each.machine]))
            trial.settle()


def _machine_with_most_votes(trial: Trial, random: Random) -> str:
    if trial.service.wanted > VOTERS:
        wait(lambda: len({each.machine for each in trial.voters()}) == VOTERS, "the votes are on different machines")
    machines = [each.machine for each in wait(trial.voters, "the group lists its voters")]
    random.shuffle(machines)
    return max(machines, key=machines.count)


def release(trial: Trial, random: Random) -> None:
    """a rollout of the other image; the newer one has a migration"""
    trial.service.release()


def rollback(trial: Trial, random: Random) -> None:
    """a release is withdrawn halfway"""
    trial.service.roll_back()


def new_secret(trial: Trial, random: Random) -> None:
    """the two rollouts that change the secret"""
    service = trial.service
    service.run(typed("docs/security.md", "openssl rand -hex 32; cat shop.secret"))
    service.roll_out_secrets()
    doctor = "kubectl exec statefulset/shop -- tenure doctor || true"
    wait(
        lambda: "every replica lists the same secret first" in service.run(doctor),
        "`tenure doctor` confirms the new secret",
    )
    service.run(typed("docs/security.md", "head -n 1"))
    service.roll_out_secrets()


def swap(trial: Trial, random: Random) -> None:
    """the secret is replaced in one step, against the guide's advice (never drawn at random)"""
    trial.service.swap_secret()


def scale(trial: Trial, random: Random) -> None:
    """to another number of replicas from 1 to 5, and back to 3 if it is less"""
    number = random.choice([each for each in range(1, MOST_REPLICAS + 1) if each != trial.service.wanted])
    _scale_to(trial, number)
    _scale_to(trial, max(number, VOTERS))


def evict(trial: Trial, random: Random) -> None:
    """a voter's pod is deleted, or its container is restarted"""
    trial.service.evict(random.choice(wait(trial.voters, "the group lists its voters")))


def drain(trial: Trial, random: Random) -> None:
    """the service scales to 3, and a machine is drained and returns (only on Kubernetes)"""
    assert isinstance(trial.service, Kubernetes)
    _scale_to(trial, VOTERS)
    trial.service.drain(random.choice(trial.service.machines))


def crash(trial: Trial, random: Random) -> None:
    """the machine with the most votes loses power, and returns once all work has moved"""
    machine = _machine_with_most_votes(trial, random)
    trial.service.crash([machine])
    trial.await_work()
    trial.service.run(f"docker start {machine}")


def freeze(trial: Trial, random: Random) -> None:
    """the machine with the most votes stands still until all work has moved"""
    machine = _machine_with_most_votes(trial, random)
    trial.service.run(f"docker pause {machine}")
    try:
        trial.await_work()
    finally:
        trial.service.run(f"docker unpause {machine}")


def reboot(trial: Trial, random: Random) -> None:
    """all machines lose power, and return with their disks"""
    machines = sorted({each.machine for each in trial.service.replicas()})
    trial.service.crash(machines)
    random.shuffle(machines)
    trial.service.run(f"docker start {' '.join(machines)}")


def _break_replica(trial: Trial, random: Random, fault: str) -> None:
    replica = trial.holder_of(random.choice(POSTS))
    request(replica, "POST", f"/test/faults/{fault}")
    trial.await_work()
    request(replica, "DELETE", f"/test/faults/{fault}")


def fail(trial: Trial, random: Random) -> None:
    """the leaders and tenants of one replica raise errors until all work has moved"""
    _break_replica(trial, random, "raise")


def hang(trial: Trial, random: Random) -> None:
    """the leaders and tenants of one replica hang until all work has moved, and then wake up"""
    _break_replica(trial, random, "hang")


def recover(trial: Trial, random: Random) -> None:
    """two voters and their disks are lost, and an operator runs what `tenure health` prints (see --recover)"""
    service = trial.service
    _scale_to(trial, VOTERS)
    before = datetime.now(timezone.utc).isoformat()
    lost = random.sample(trial.settle(), 2)
    service.crash([each.machine for each in lost])
    service.destroy(lost)
    health = "kubectl exec statefulset/shop -- tenure health 2>&1 || true"
    # A new replica that has not found the survivor yet may advise --empty, if the data is lost. It is not.
    advice = re.compile(r"run '(tenure recover --connect \S+)'")
    command, *_ = wait(lambda: advice.findall(service.run(health)), "`tenure health` advises a recovery")
    service.run(typed("docs/runbook/no-quorum.md", "shop -- tenure recover").replace("tenure recover", command))
    service.replace_destroyed()
    service.run(f"BEFORE={before}\n" + typed("docs/runbook/no-quorum.md", "shop -- tenure incident"))
    for order in trial.unshipped():
        wait(partial(trial.customers.post, f"/orders/{order}"), f"order {order} is submitted again")


# Each operation, and how often it occurs among thirty. The slow ones are rare.
OPERATIONS: dict[str, tuple[Callable[[Trial, Random], None], int]] = {
    "release": (release, 2),
    "rollback": (rollback, 3),
    "new-secret": (new_secret, 2),
    "scale": (scale, 4),
    "evict": (evict, 3),
    "drain": (drain, 4),
    "crash": (crash, 4),
    "freeze": (freeze, 3),
    "reboot": (reboot, 1),
    "fail": (fail, 2),
    "hang": (hang, 2),
    "swap": (swap, 0),
    "recover": (recover, 0),
}
# These must log no warning.
GOOD_ROLLOUTS = ("release", "new-secret")


def draw(random: Random, names: list[str], number: int) -> list[str]:
    """Draw operations as from a deck of cards, so that thirty include every kind."""
    deck = [name for name in names for _ in range(OPERATIONS[name][1])]
    drawn: list[str] = []
    while len(drawn) < number:
        drawn += random.sample(deck, len(deck))
    return drawn[:number]
