"""Helpers for the tests of snapshots in files: snapshots to write, and a writer process to kill."""

from __future__ import annotations

import json
import os
import random
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import xxhash

from lmres.gemini.files.layout import read_part, scan
from lmres.gemini.files.write import write_snapshot
from lmres.gemini.protocol.inventory import SnapshotInfo, StatePart
from lmres.system import linux

RUN = "run/1"
TOPOLOGY = "2 ranks as 2 nodes of 1"


def part(data: bytes) -> StatePart:
    return StatePart(digest=xxhash.xxh3_128_hexdigest(data), length=len(data))


@dataclass
class Made:
    """A snapshot and its bytes."""

    image: SnapshotInfo
    shared: bytes
    own: bytes

    def write(
        self, directory: Path, *, run_id: str = RUN, cancel: threading.Event | None = None, **changed: bytes
    ) -> Path | None:
        """Write the snapshot. ``changed``: parts whose memory has other bytes."""
        with self.memory(**changed) as fds:
            return write_snapshot(directory, run_id=run_id, copy=self.image, fds=fds, cancel=cancel)

    @contextmanager
    def memory(self, **changed: bytes) -> Iterator[dict[str, int]]:
        """Yield a descriptor of the memory of each part."""
        with ExitStack() as files:
            fds = {}
            for name in ("shared", "own"):
                memory = files.enter_context(os.fdopen(linux.memfd_create(name), "wb"))
                memory.write(changed.get(name, getattr(self, name)))
                memory.flush()
                fds[name] = memory.fileno()
            yield fds


def make(*, step: int = 10, origin: int = 1, rank: int = 0, length: int = 50_000, seed: int = 0) -> Made:
    """Make a snapshot of two shared tensors and one own. Together they are a valid safetensors file."""
    chance = random.Random(f"{step} {origin} {rank} {seed}")
    count = max(1, length // 8)
    rng = chance.randbytes(33)
    shared = chance.randbytes(4 * count) + chance.randbytes(8 * (count // 2))
    places = {"rng": ("U8", [33]), "weight": ("I32", [count]), "état": ("I64", [count // 2, 1])}
    ends = [0, 33, 33 + 4 * count, 33 + len(shared)]
    header = {
        name: {"dtype": kind, "shape": shape, "data_offsets": ends[i : i + 2]}
        for i, (name, (kind, shape)) in enumerate(places.items())
    }
    text = json.dumps({"__metadata__": {"step": str(step)}, **header}).encode()
    own = len(text).to_bytes(8, "little") + text + rng
    image = SnapshotInfo(
        rank=rank, step=step, origin=origin, shared=part(shared), own=part(own),
        has=("shared", "own"), place="durable", finite=True, trust="unverified", topology=TOPOLOGY,
    )  # fmt: skip
    return Made(image=image, shared=shared, own=own)


def check_whole(directory: Path) -> None:
    """Check that every snapshot in the files has the bytes that its manifest names."""
    for image in scan(directory, RUN).copies:
        for name, wanted in image.parts():
            into = memoryview(bytearray(wanted.length))
            read_part(directory, RUN, image, name, into)


def main() -> None:
    """Write snapshots until the process is killed."""
    directory, length, seed = Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3])
    chance = random.Random(seed)
    made = [make(step=step, rank=rank, length=length) for step in (10, 20) for rank in (0, 1)]
    os.write(1, b"ready\n")
    while True:
        chance.choice(made).write(directory)
        os.write(1, b".")


if __name__ == "__main__":
    main()
