"""Makes the calls that a rate limit admits, up to a number, and prints how many those were."""

from __future__ import annotations

import sys

import tenure

AT_MOST = 12


def admitted(url: str, most: int, per_s: float, wait_s: float = 0.0) -> int:
    with tenure.connect(url, timeout=30) as coordinator:
        limit = tenure.Limit(coordinator, "api", AT_MOST, per=per_s, wait_time=wait_s)
        for count in range(most):
            try:
                with limit:
                    pass
            except tenure.LockTimeout:
                return count
    return most


if __name__ == "__main__":
    count = admitted(sys.argv[1], int(sys.argv[2]), float(sys.argv[3]), float(sys.argv[4]))
    sys.stdout.write(f"{count} {tenure.__file__}")
