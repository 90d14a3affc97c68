"""Show a folder through FUSE, as a host sees a shared file system. Locks hold only within one mount."""

import contextlib
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.separate_hosts import SHARED, Host

NETWORK_DISK = "/mnt/project"


def _require_fuse() -> None:
    if not shutil.which("bindfs") or not os.access("/dev/fuse", os.W_OK):  # bindfs also brings libfuse
        pytest.skip("needs /dev/fuse and bindfs: apt-get install bindfs")


@contextlib.contextmanager
def mounted(source: Path, target: Path, *options: str) -> Iterator[None]:
    """Mount a folder on this machine, with some options of bindfs."""
    _require_fuse()
    for folder in (source, target):
        folder.mkdir(exist_ok=True)
    with subprocess.Popen(["bindfs", "-f", *options, source, target]) as server:
        try:
            wait_until("the mount", target.is_mount, 30)
            yield
        finally:
            subprocess.run(["umount", "--lazy", target], check=False, timeout=30)
            server.kill()  # the mount namespace of another test's host may have a copy of the mount


def mount_network_disk(host: Host, options: str) -> None:
    """Show the site's shared directory at ``NETWORK_DISK``, with options of ``network_disk.py``."""
    _require_fuse()
    program = Path(__file__).with_name("network_disk.py")
    host.sh(f"mkdir {NETWORK_DISK}; python -I {program} {SHARED} {NETWORK_DISK} {options}")
