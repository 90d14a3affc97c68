"""Snapshots on a mount without rename are the same files, and each is complete or absent."""

import errno
import itertools
import multiprocessing
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from lmres.errors import DurableError
from lmres.gemini.files import write as durable_write
from lmres.gemini.files.layout import SET_ASIDE, prune, scan
from lmres.gemini.files.mount import StorageProbeResult, probe
from lmres.gemini.files.write import write_marker
from lmres.gemini.protocol.inventory import SnapshotKey
from tests.contract.gemini.durable_kit import RUN, check_whole, make
from tests.contract.gemini.files_kit import tree
from tests.contract.gemini.fuse_bucket import bucket


@pytest.fixture
def place(tmp_path: Path) -> Iterator[Path]:
    with bucket(tmp_path / "bucket") as mounted:
        yield mounted


def steps(folder: Path) -> list[int]:
    return [image.step for image in scan(folder, RUN).copies]


@pytest.mark.parametrize("code", [errno.ENOSYS, errno.EPERM, errno.ENOTSUP, errno.EXDEV])
def test_a_bucket_gets_the_same_files_as_a_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int) -> None:
    monkeypatch.setattr(durable_write, "_SYNC_BYTES", 1000)
    with bucket(tmp_path / "bucket", code) as place:
        assert probe(place / "new" / "deeper") == StorageProbeResult(renames=False) and not list(place.iterdir())
        for folder in (place, tmp_path / "disk"):
            for step in (10, 20, 30, 30):
                make(step=step).write(folder)
            for _ in range(2):
                write_marker(folder, RUN, SnapshotKey(10, 1), SET_ASIDE)
            pruned = prune(folder, RUN, {(30, 1)})
            assert (pruned.removed, pruned.problems) == ((SnapshotKey(20, 1),), ())
        assert steps(place) == [30, 10]
        assert tree(place) == tree(tmp_path / "disk")


def write_and_die(folder: Path, calls: int) -> None:
    """Write a snapshot, and be killed in the middle of the call of ``write`` with this number."""
    count = itertools.count(1)

    def write(fd: int, data: memoryview) -> None:
        is_last = next(count) == calls
        os.write(fd, data[: len(data) // 2] if is_last else data)
        if is_last:
            os.kill(os.getpid(), signal.SIGKILL)

    durable_write._write_all = write
    make().write(folder)


@pytest.mark.parametrize("calls", [1, 2, 3], ids=["draft", "tensors", "manifest"])
def test_what_a_killed_writer_leaves_is_no_snapshot_and_no_damage(place: Path, calls: int) -> None:
    for name in ("written again", "removed"):
        writer = multiprocessing.get_context("fork").Process(target=write_and_die, args=(place / name, calls))
        writer.start()
        writer.join(60)
        assert writer.exitcode == -signal.SIGKILL
        assert bool(list((place / name).rglob("rank-*.json"))) == (calls == 3)
        found = scan(place / name, RUN)
        assert (found.copies, found.damaged, found.unreadable, found.unlisted) == ((), "", "", "")
    make().write(place / "written again")
    assert steps(place / "written again") == [10]
    check_whole(place / "written again")
    assert prune(place / "removed", RUN, {(20, 1)}).removed == (SnapshotKey(10, 1),)
    assert tree(place / "removed") == {}


def test_a_manifest_that_is_cut_later_is_damage(place: Path) -> None:
    manifest = make().write(place) / "rank-000000.json"
    data = manifest.read_bytes()
    manifest.unlink()
    manifest.write_bytes(data[:100])
    assert scan(place, RUN).damaged


def test_writing_again_keeps_good_files_and_replaces_bad_ones(place: Path) -> None:
    made = make()
    with pytest.raises(DurableError):
        made.write(place, own=bytes(len(made.own)))
    assert tree(place) == {}
    data = made.write(place) / "rank-000000.safetensors"
    before = tree(place)
    made.write(place, shared=b"")  # it is not read
    data.unlink()
    data.write_bytes(bytes(len(made.own + made.shared)))
    made.write(place)
    assert tree(place) == before


def test_the_probe_of_a_disk(tmp_path: Path) -> None:
    assert probe(tmp_path / "new") == StorageProbeResult(renames=True) and not list(tmp_path.iterdir())
    (tmp_path / "file").touch()
    assert str(tmp_path / "file") in probe(tmp_path / "file").problem


@pytest.mark.parametrize("code", [errno.ENOTSUP, errno.EINVAL])
def test_a_mount_that_renames_but_has_no_sync(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int) -> None:
    def refuse(*_: object) -> None:
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(durable_write, "_SYNC_BYTES", 1)
    for call in ("fsync", "fdatasync"):
        monkeypatch.setattr(os, call, refuse)
    make().write(tmp_path)
    assert probe(tmp_path) == StorageProbeResult() and steps(tmp_path) == [10]
    monkeypatch.setattr(os, "write", refuse)  # the upload has ended with the sync
    assert "after fsync" in probe(tmp_path).problem
