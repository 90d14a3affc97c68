"""A reader of files finds the rank that has written a shared part, without reading the manifests of all lower ranks."""

import json
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from lmres.gemini.files import layout
from lmres.gemini.files.storage import LocalStorage
from lmres.gemini.protocol.inventory import SnapshotInfo, SnapshotKey, shared_part_writers
from lmres.gemini.protocol.messages import RestoreRequest, SaveSnapshots, SetAside
from lmres.gemini.reading import CheckpointSource
from lmres.gemini.vault.fetch import CheckpointManifests
from tests.contract.gemini.slow_vault_kit import (
    SMALL,
    fixture_stack,  # noqa: F401
)
from tests.contract.gemini.vault_kit import RUN, capture, check_whole, group_of, node_of, restore
from tests.stored.make import HERE
from tests.support.samples import copy_of, part_of
from tests.support.waiting import BOUND_S, until

KEY, RANKS, STAGE = SnapshotKey(7, 1), 320, 32
HOST = tuple(range(RANKS - 8, RANKS))
LAST_STAGE = RANKS - STAGE


def shared_of(rank: int) -> bytes:
    return f"stage {rank // STAGE}".encode()


def image_of(rank: int) -> SnapshotInfo:
    parts = {"shared": part_of(shared_of(rank)), "own": part_of(b"own")}
    return replace(copy_of(rank), topology=f"{RANKS} ranks as 40 nodes of 8", place="durable", history=1, **parts)


def write_stages(directory: Path, named: Callable[[int], int | None] = lambda writer: writer) -> Path:
    """Write a step of ten pipeline stages. ``named``: what the manifests say of the writer of their shared part."""
    folder = layout.step_folder(layout.run_folder(directory, RUN), KEY)
    folder.mkdir(parents=True)
    sharing = shared_part_writers({rank: shared_of(rank) for rank in range(RANKS)})
    for rank in range(RANKS):
        image, data = image_of(rank).for_checkpoint(sharing), {"shared": shared_of(rank), "own": b"own"}
        layout.data_file(folder, image).write_bytes(b"".join(data[part] for part in layout.data_parts(image)))
        manifest = layout.encode_manifest(RUN, image, named(sharing[rank]) if rank in sharing else None)
        (folder / layout.manifest_name(rank)).write_bytes(manifest)
    return folder


@pytest.fixture
def read(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The ranks whose manifests are read."""
    ranks, read_small = [], LocalStorage.read_small

    def counted(self: LocalStorage, path: Path) -> bytes:
        ranks.append(int(path.stem.removeprefix("rank-")))
        return read_small(self, path)

    monkeypatch.setattr(LocalStorage, "read_small", counted)
    return ranks


def writer_for(directory: Path, ranks: tuple[int, ...]) -> int:
    files = CheckpointManifests(str(directory), RUN, RestoreRequest(generation=2, step=7, origin=1, ranks=ranks), None)
    (found,) = {next(copy.rank for copy in files() if image_of(rank).shared in copy.stored_parts()) for rank in ranks}
    return found


def shared_from(directory: Path, rank: int) -> bytes:
    into = bytearray(len(shared_of(rank)))
    CheckpointSource(directory, RUN, KEY).read(rank, "shared", 0, memoryview(into))
    return bytes(into)


def test_a_late_stage_reads_one_manifest_beside_its_own(tmp_path: Path, read: list[int]) -> None:
    write_stages(tmp_path)
    assert writer_for(tmp_path, HOST) == LAST_STAGE
    assert sorted(read) == [LAST_STAGE, *HOST]
    read.clear()
    assert shared_from(tmp_path, HOST[0]) == shared_of(HOST[0])
    assert read == [HOST[0], LAST_STAGE]


def test_a_writer_among_the_first_ranks_is_found_without_being_named(tmp_path: Path, read: list[int]) -> None:
    folder = write_stages(tmp_path)
    named = ["shared_by" in json.loads(path.read_bytes()) for path in sorted(folder.glob("*.json"))]
    assert named[: 2 * STAGE] == [False] * (STAGE + 1) + [True] * (STAGE - 1)
    assert writer_for(tmp_path, (30,)) == 0
    assert shared_from(tmp_path, 30) == shared_of(30)
    assert sorted(read) == sorted([30, *range(8)] * 2)


@pytest.mark.parametrize("named", [None, STAGE, LAST_STAGE + 1, 10**30], ids=["older", "other", "sharing", "absent"])
def test_without_a_right_hint_the_part_is_searched(tmp_path: Path, named: int | None) -> None:
    write_stages(tmp_path, lambda _: named)
    assert writer_for(tmp_path, HOST) == LAST_STAGE
    assert shared_from(tmp_path, HOST[0]) == shared_of(HOST[0])


def test_the_stored_manifest_of_version_4_is_read(tmp_path: Path) -> None:
    folder = write_stages(tmp_path, lambda _: None)
    (folder / layout.manifest_name(RANKS - 1)).write_bytes((HERE / "manifest-4.json").read_bytes())
    found = layout.scan(tmp_path, RUN, [RANKS - 1])
    assert (found.copies, found.writers) == ((image_of(RANKS - 1).for_checkpoint(HOST),), {LAST_STAGE})


@pytest.mark.parametrize("how", ["periodic", "stop", "set aside"])
def test_vaults_name_the_writer_and_restore_from_it(stack: ExitStack, tmp_path: Path, how: str) -> None:
    files = tmp_path / "files"
    group = group_of(
        stack, tmp_path, 2, copies=1, durable_directory=str(files), durable_every=1 if how == "periodic" else None
    )
    ranks = (20, 21)
    group.assign(1, ranks_of={n: (rank,) for n, rank in enumerate(ranks)}, world_size=22)
    for node, rank in zip(group.nodes, ranks, strict=True):
        worker = node.reserving(rank, 1, SMALL)
        capture(worker, 1, size=SMALL, alike=True)
    group.until_safe(1)
    for node, rank in zip(group.nodes, ranks, strict=True):
        if how == "stop":
            node.vault.save(SaveSnapshots(SnapshotKey(1, 1), (rank,), sharing=(21,), shared_by=(20,)))
        elif how == "set aside":
            where = {"directories": (str(files),), "for_good": False, "within_s": BOUND_S}
            node.vault.set_aside(
                SetAside(key=SnapshotKey(1, 1), ranks=(rank,), sharing=(21,), shared_by=(20,), **where)
            )
    until(lambda: len(layout.scan(files, RUN).copies) == 2, "both ranks are in files")
    assert layout.scan(files, RUN, [21]).writers == {20}

    new = node_of(stack, tmp_path, "new", durable_directory=str(files))
    restore(new, 2, (), (1, 1), (21,))
    worker = new.connect(21, 2)
    check_whole(worker.await_restore(BOUND_S), 21, alike=True)
