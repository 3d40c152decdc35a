"""Runs the servers of the data sets, and dumps and restores their data in forms that other versions can load too."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Callable
from typing import Final

from tests.stores.support_servers import Postgres, Redis, Server
from tests.support.postgres import find_programs

SERVERS: Final[dict[str, Callable[[], Postgres | Redis]]] = {
    "postgresql": Postgres,
    "redis": lambda: Redis("appendonly yes"),
}
# A restored store grants nothing for this long. All processes must use the value with which the data was written.
GRACE_S: Final = 4


def url_of(server: Postgres | Redis) -> str:
    return f"{server.url}?grace={GRACE_S}"


def dump(server: Server) -> str:
    if isinstance(server, Postgres):
        command = [f"{find_programs()}/pg_dump", "--inserts", "--no-owner", server.url]
        lines = subprocess.check_output(command, text=True).splitlines(keepends=True)
        # These are commands for psql, which only its recent versions know.
        return "".join(line for line in lines if not line.startswith(("\\restrict ", "\\unrestrict ")))
    assert isinstance(server, Redis)
    # An older Redis or Valkey could not load an RDB file. ZRANGE fails if a key is not a sorted set.
    with server.redis.Redis.from_url(server.url, protocol=2) as client:
        sets = {key: client.zrange(key, 0, -1, withscores=True) for key in sorted(client.keys())}
    commands = [
        ["ZADD", key.decode("latin-1"), str(score), member.decode("latin-1")]
        for key, members in sets.items()
        for member, score in members
    ]
    return "".join(f"{json.dumps(each)}\n" for each in commands)


def restore(server: Server, text: str) -> None:
    if isinstance(server, Postgres):
        server.execute(text)
    else:
        for line in text.splitlines():
            server.execute(*(word.encode("latin-1") for word in json.loads(line)))
