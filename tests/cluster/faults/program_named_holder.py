"""A lease holder that extends its lease, and reports the result, after each line on standard input.

Its argument is the endpoints.
"""

from __future__ import annotations

import sys

import tenure


def main() -> None:
    with tenure.connect(sys.argv[1], timeout=10.0) as coordinator:
        lease = coordinator.acquire("job", lease_time=600)
        assert lease is not None
        for _ in sys.stdin:
            result = type(lease.extend()).__name__
            connected = sum(member.connected for member in coordinator.members.list())
            sys.stdout.write(f"{result} {connected}\n")
            sys.stdout.flush()


if __name__ == "__main__":
    main()
