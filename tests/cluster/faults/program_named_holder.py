"""A lease holder that reports on its lease after each line on standard input. Its argument is the endpoints."""

from __future__ import annotations

import sys

import tenure

LEASE_S = 5.0


def main() -> None:
    with tenure.connect(sys.argv[1], timeout=10.0) as coordinator:
        lease = coordinator.acquire("job", lease_time=LEASE_S, auto_extend=True)
        assert lease is not None
        for _ in sys.stdin:
            connected = sum(member.connected for member in coordinator.members.list())
            sys.stdout.write(f"{lease.confidence} {connected}\n")
            sys.stdout.flush()


if __name__ == "__main__":
    main()
