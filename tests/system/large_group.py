"""Starts a large service for the first time, with a process for each replica."""

from __future__ import annotations

import subprocess
import sys
import time
from contextlib import ExitStack
from dataclasses import astuple
from pathlib import Path

from bench.report import print_line
from tests.support.certificates import Authority
from tests.support.nodes import free_ports

REPLICAS = 50
PROGRAM = """
import sys, time, tenure
import tenure.cluster.raft
join = tenure.join
print("imported", flush=True)
sys.stdin.readline()
began = time.process_time()
tls = tenure.cluster.Tls(*sys.argv[3:]) if sys.argv[3:] else None
coordinator = join(sys.argv[1], discover=sys.argv[2], secret="the secret of this group", tls=tls, ready_timeout=300)
lease = coordinator.acquire(sys.argv[1], timeout=60)
used = time.process_time() - began
print(coordinator.status(timeout=60).cluster_id, lease.token, used, flush=True)
sys.stdin.readline()
"""


def form_one_group(tmp_path: Path, tls: bool) -> float:
    """Start the replicas together, and return the seconds until each has had a lock. ``-s`` also shows the CPU time."""
    files = astuple(Authority(tmp_path).issue("shared", "127.0.0.1")) if tls else ()
    addresses = [f"127.0.0.1:{port}" for port in free_ports(REPLICAS)]
    with ExitStack() as stack:
        inputs = []
        outputs = []
        for address in addresses:
            command = [sys.executable, "-c", PROGRAM, address, ",".join(addresses), *files]
            process = subprocess.Popen(command, cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
            stack.enter_context(process)
            stack.callback(process.kill)
            assert process.stdin is not None
            assert process.stdout is not None
            inputs.append(process.stdin)
            outputs.append(process.stdout)
        assert {output.readline() for output in outputs} == {b"imported\n"}
        began = time.monotonic()
        for each in inputs:
            each.write(b"start\n")
        cluster_ids, tokens, used = zip(*(output.readline().split() for output in outputs), strict=True)
        took_s = time.monotonic() - began
        print_line(f"formed in {took_s:.1f} s, with {sum(map(float, used)):.1f} s of CPU time")
    assert (len(set(cluster_ids)), len(set(tokens))) == (1, REPLICAS)
    return took_s
