"""Real file systems whose power can be cut.

Each is an image file on a loop device. A cut is the kernel's shutdown ioctl, after which nothing more reaches the
image. The image is mounted in a mount namespace of its own, so the mount and the loop device disappear with the test
process, even if that is killed.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import struct
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.required import program

IMAGE_BYTES = 1 << 30
SHUTDOWN = 0x8004587D
# The ioctl's flags. The first commits the file system's own journal, but no file data.
KEEP_METADATA = 1
KEEP_NOTHING = 2

# A container's /dev lacks the loop devices that were created after its start, and a devtmpfs has them.
_KEEPER = """
mount -t devtmpfs devices /dev 2>/dev/null
mount -o loop "$1" "$2" || exit
echo mounted
read _
umount "$2"
"""


class PoweredDisk:
    """A file system on ``directory``. Commands see it if they start with ``prefix``, and the test at ``inside``."""

    def __init__(self, directory: Path, file_system: str) -> None:
        self.directory = directory.resolve()
        self._image = self.directory.with_name(f"{directory.name}.img")
        self._keeper: subprocess.Popen[str] | None = None
        self.prefix: list[str] = []
        mkfs = program(file_system, f"mkfs.{file_system}")
        self.directory.mkdir()
        with self._image.open("xb") as image:
            image.truncate(IMAGE_BYTES)
        subprocess.run([mkfs, "-q", self._image], check=True)

    def power_on(self) -> None:
        """Mount the image. After a cut, the processes that used it must have exited."""
        self._unmount()
        command = ["unshare", "--mount", "--propagation", "private", "sh", "-c", _KEEPER, "sh"]
        keeper = self._keeper = subprocess.Popen(
            [*command, self._image, self.directory], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        assert keeper.stdout is not None
        assert keeper.stdout.readline() == "mounted\n", f"cannot mount {self._image}"
        self.prefix[:] = ["nsenter", "--mount", f"--target={keeper.pid}", "--"]

    @property
    def inside(self) -> Path:
        assert self._keeper is not None
        return Path(f"/proc/{self._keeper.pid}/root") / self.directory.relative_to("/")

    def cut(self, keep: int = KEEP_NOTHING) -> None:
        descriptor = os.open(self.inside, os.O_RDONLY | os.O_DIRECTORY)
        try:
            # The ioctl would just as well shut down the machine's own file system.
            if not self.is_own(descriptor):
                raise RuntimeError(f"refusing to shut down {self.directory}, which is not on {self._image}")
            fcntl.ioctl(descriptor, SHUTDOWN, struct.pack("I", keep))
        finally:
            os.close(descriptor)

    def is_own(self, descriptor: int) -> bool:
        """Return whether the kernel says that this very descriptor is on a loop device with this disk's image."""
        assert self._keeper is not None
        if os.fstat(descriptor).st_dev in (os.stat("/").st_dev, self._image.stat().st_dev):
            return False
        mount_id = Path(f"/proc/self/fdinfo/{descriptor}").read_text().split("mnt_id:")[1].split()[0]
        for mount in map(str.split, Path(f"/proc/{self._keeper.pid}/mountinfo").read_text().splitlines()):
            device = mount[mount.index("-") + 2]
            if mount[0] == mount_id and mount[4] == str(self.directory) and device.startswith("/dev/loop"):
                backing_file = Path("/sys/block", device.removeprefix("/dev/"), "loop/backing_file")
                return backing_file.read_text().strip() == str(self._image)
        return False

    def _unmount(self) -> None:
        keeper, self._keeper = self._keeper, None
        if keeper is not None:
            keeper.communicate()
            assert keeper.returncode == 0, f"cannot unmount {self.directory}"

    def close(self) -> None:
        try:
            self._unmount()
        finally:
            self._image.unlink()


@contextlib.contextmanager
def powered_disk(directory: Path, file_system: str) -> Iterator[PoweredDisk]:
    """Provide a mounted ``PoweredDisk`` for a ``with`` block, or skip the test if this machine cannot."""
    if os.geteuid() != 0 or not os.path.exists("/dev/loop-control"):
        pytest.skip("power cuts need root and Linux's loop devices")
    with contextlib.closing(PoweredDisk(directory, file_system)) as disk:
        disk.power_on()
        yield disk
