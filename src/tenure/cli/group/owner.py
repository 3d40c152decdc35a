"""Lets root work on a data directory with the ids of the user who owns it.

The files then belong to the user who runs the node, and a link that this user has planted leads only to files that the
user could change anyway. Changing the owner afterward would need a defense against each kind of link.
"""

from __future__ import annotations

import os
import pwd
import stat
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

from tenure.cluster.platform.files import META
from tenure.runtime.errors import UsageError

LINKS_MAX: Final = 40


class Owner(NamedTuple):
    name: str
    uid: int
    gid: int


def owner_of(directory: str) -> Owner | None:
    """Return the user as whom root must work on a directory, or None if this process can stay who it is.

    That is the owner of the last part of the path that exists and is not root's. A symbolic link is followed only if
    nobody but root can have made it, or else its maker could choose any user.
    """
    if os.geteuid() != 0:
        return None
    owner = None
    names = list(Path(directory).absolute().parts)
    links = 0
    with ExitStack() as opened, suppress(OSError):
        parent = None
        while names:
            name = names.pop(0)
            found = os.lstat(name, dir_fd=parent)
            if stat.S_ISLNK(found.st_mode):
                links += 1
                if owner is not None or found.st_uid != 0 or links > LINKS_MAX:
                    return owner or _user(found)
                names[:0] = Path(os.readlink(name, dir_fd=parent)).parts
                continue
            parent = os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=parent)
            opened.callback(os.close, parent)
            found = os.fstat(parent)
            owner = _user(found) or owner
        if found.st_uid == 0 and os.lstat(META, dir_fd=parent).st_uid == 0:
            # The node itself runs as root, as in a container with a volume from somebody's home directory.
            return None
    return owner


def _user(found: os.stat_result) -> Owner | None:
    if found.st_uid == 0:
        return None
    try:
        entry = pwd.getpwuid(found.st_uid)
    except KeyError:
        return Owner(str(found.st_uid), found.st_uid, found.st_gid)
    return Owner(entry.pw_name, entry.pw_uid, entry.pw_gid)


@contextmanager
def acting_as(owner: Owner | None) -> Iterator[None]:
    """Give the whole process the owner's effective ids. Import first, because the owner may be unable to read code."""
    if owner is None:
        yield
        return
    with ExitStack() as undo:
        groups, gid = os.getgroups(), os.getegid()
        # In a restricted container or a user namespace, root cannot become another user, and stays who it is.
        with suppress(OSError):
            os.setgroups(os.getgrouplist(owner.name, owner.gid))
            undo.callback(os.setgroups, groups)
        with suppress(OSError):
            os.setegid(owner.gid)
            undo.callback(os.setegid, gid)
            os.seteuid(owner.uid)
            undo.callback(os.seteuid, 0)
        try:
            yield
        except UsageError as error:
            if isinstance(error.__cause__, PermissionError) and os.geteuid() != 0:
                detail = f"{error.detail} for the user {owner.name}, who owns it or a part of its path"
                hint = (
                    "let that user own the directory and enter its parents, or use a directory below /root, which for "
                    "a recovery is a copy, and then move the result into place and give it to the node's user"
                )
                raise UsageError(detail, hint) from error
            raise
