"""A short-lived script that tries once to get the lease ``job``, prints the result, and dies without a release.

Usage: program_script.py URL
"""

from __future__ import annotations

import os
import sys

import tenure

if __name__ == "__main__":
    coordinator = tenure.connect(sys.argv[1], timeout=30)
    lease = coordinator.acquire("job", lease_time=4, auto_extend=True)
    os.write(1, b"refused" if lease is None else b"acquired")
    os._exit(0)
