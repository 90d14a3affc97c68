"""Snapshots in files: each one is complete or absent, and every file is checked before use."""

import contextlib
import errno
import multiprocessing
import os
import random
import re
import resource
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from lmres.errors import DurableError, VaultError
from lmres.gemini.files import write as durable_write
from lmres.gemini.files.layout import prune, read_part, run_folder, scan
from lmres.gemini.protocol.inventory import SnapshotKey
from tests.contract.gemini.disk_kit import small_disk
from tests.contract.gemini.durable_kit import RUN, Made, check_whole, make
from tests.contract.gemini.files_kit import flip_bit, rewrite

KILLS = 50


def keys(directory: Path) -> list[tuple[int, int, int]]:
    return [(found.key.step, found.key.origin, found.rank) for found in scan(directory, RUN).copies]


def left(directory: Path) -> list[str]:
    return [path.name for path in directory.rglob("*") if path.name.startswith(".")]


# -- written and found


def test_a_written_snapshot_is_found_with_all_its_fields(tmp_path: Path) -> None:
    made = make()
    done = made.write(tmp_path)
    (found,) = scan(tmp_path, RUN).copies
    assert found == made.image
    assert done == run_folder(tmp_path, RUN) / "step-000000000010-g000001"
    assert sorted(path.name for path in done.iterdir()) == ["rank-000000.json", "rank-000000.safetensors"]
    for name in ("shared", "own"):
        into = memoryview(bytearray(found.part(name).length + 3))
        read_part(tmp_path, RUN, found, name, into)
        assert into[:-3] == getattr(made, name)
        assert into[-3:] == b"\0\0\0"
    assert scan(tmp_path, RUN).problems == ()


def test_the_file_opens_with_the_safetensors_library(tmp_path: Path) -> None:
    numpy = pytest.importorskip("numpy")
    safetensors = pytest.importorskip("safetensors")
    made = make()
    done = made.write(tmp_path)
    assert done is not None
    path = done / "rank-000000.safetensors"
    with safetensors.safe_open(path, "np") as file:
        assert set(file.keys()) == {"rng", "weight", "état"}
        assert file.metadata() == {"step": "10"}
        assert b"".join(file.get_tensor(name).tobytes() for name in ("weight", "état")) == made.shared
        assert file.get_tensor("weight").dtype == numpy.int32


def test_newest_first_then_by_rank(tmp_path: Path) -> None:
    for step, origin, rank in ((10, 1, 1), (20, 1, 0), (10, 2, 0), (10, 1, 0)):
        make(step=step, origin=origin, rank=rank).write(tmp_path)
    assert keys(tmp_path) == [(20, 1, 0), (10, 2, 0), (10, 1, 0), (10, 1, 1)]


def test_a_directory_without_any_files(tmp_path: Path) -> None:
    for directory in (tmp_path, tmp_path / "missing"):
        found = scan(directory, RUN)
        assert (found.copies, found.problems) == ((), ())
        assert prune(directory, RUN, {(1, 1)}).removed == ()


# -- runs and their names


@pytest.mark.parametrize(
    "run_id",
    [
        "../../etc",
        "..",
        ".",
        "",
        "a/b",
        "/abs",
        "x" * 5000,
        "a\0b",
        "new\nline",
        "日本",
        "\ud800",
        "-rf",
        "CON",
        ".hidden",
    ],
)
def test_any_run_id_stays_in_the_directory(tmp_path: Path, run_id: str) -> None:
    inside = tmp_path / "inside"
    make().write(inside, run_id=run_id)
    assert [path.name for path in tmp_path.iterdir()] == ["inside"]
    (folder,) = inside.iterdir()
    assert folder == run_folder(inside, run_id) and len(folder.name.encode()) < 80
    assert len(scan(inside, run_id).copies) == 1


def test_runs_with_similar_names_have_different_folders(tmp_path: Path) -> None:
    ids = ["a/b", "a-b", "a_b", "A-B", "a--b", "a/b ", "a.b", "x" * 40, "x" * 41]
    assert len({str(run_folder(tmp_path, run_id)).lower() for run_id in ids}) == len(ids)
    for number, run_id in enumerate(ids):
        make(step=number).write(tmp_path, run_id=run_id)
    for number, run_id in enumerate(ids):
        assert [found.key.step for found in scan(tmp_path, run_id).copies] == [number]


# -- killed, cancelled, overtaken


@pytest.mark.timeout(240)
def test_a_killed_writer_leaves_only_complete_snapshots(tmp_path: Path) -> None:
    chance = random.Random(4)
    found_images = 0
    command = [sys.executable, "-m", "tests.contract.gemini.durable_kit", str(tmp_path), str(3 << 20)]
    for kill in range(KILLS):
        with subprocess.Popen([*command, str(kill)], stdout=subprocess.PIPE) as writer:
            assert writer.stdout is not None
            assert writer.stdout.readline() == b"ready\n"
            time.sleep(chance.uniform(0, 0.15))
            writer.kill()
        check_whole(tmp_path)
        found_images += len(keys(tmp_path))
    assert found_images > KILLS  # the writer was not always killed before its first snapshot
    make(step=30).write(tmp_path)
    assert prune(tmp_path, RUN, {(30, 1)}).problems == ()
    assert left(tmp_path) == []  # the files of dead writers are removed with their step


def test_a_cancelled_write_leaves_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cancel = threading.Event()
    real = durable_write._write_all
    written = []

    def cancel_at_the_second(fd: int, data: memoryview) -> None:
        written.append(len(data))
        real(fd, data)
        if len(written) == 3:
            cancel.set()

    monkeypatch.setattr(durable_write, "_write_all", cancel_at_the_second)
    assert make(length=20 << 20).write(tmp_path, cancel=cancel) is None
    assert len(written) in (3, 4)  # the next chunk may have been read meanwhile
    assert keys(tmp_path) == [] and left(tmp_path) == []


def test_a_newer_snapshot_overtakes_a_slow_one_and_both_are_consistent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    slow, quick = make(step=10, length=12 << 20), make(step=20, length=12 << 20)
    real = durable_write._write_all
    go_on, is_slow = threading.Event(), threading.Event()

    def throttled(fd: int, data: memoryview) -> None:
        if threading.current_thread().name == "slow":
            is_slow.set()
            assert go_on.wait(30)
        real(fd, data)

    monkeypatch.setattr(durable_write, "_write_all", throttled)
    thread = threading.Thread(target=slow.write, args=(tmp_path,), name="slow")
    thread.start()
    assert is_slow.wait(30)
    quick.write(tmp_path)
    assert keys(tmp_path) == [(20, 1, 0)]
    go_on.set()
    thread.join(30)
    assert keys(tmp_path) == [(20, 1, 0), (10, 1, 0)]
    check_whole(tmp_path)


def test_memory_that_changes_during_the_write_is_noticed(tmp_path: Path) -> None:
    made = make()
    changed = bytearray(made.shared)
    changed[1000] ^= 1
    with pytest.raises(DurableError, match=made.image.shared.digest):
        made.write(tmp_path, shared=bytes(changed))
    assert keys(tmp_path) == [] and left(tmp_path) == []


def test_a_part_that_is_too_short_is_refused(tmp_path: Path) -> None:
    made = make()
    for name in ("shared", "own"):
        with pytest.raises(DurableError, match=r"\b1 bytes early"):
            made.write(tmp_path, **{name: getattr(made, name)[:-1]})
    assert keys(tmp_path) == [] and left(tmp_path) == []


def _write_often(directory: Path, ready: object) -> None:
    made = make(length=1 << 20)
    ready.wait()  # type: ignore[attr-defined]
    for _ in range(25):
        made.write(directory)


def test_two_writers_of_one_rank_do_no_harm(tmp_path: Path) -> None:
    context = multiprocessing.get_context("fork")
    ready = context.Barrier(2)
    writers = [context.Process(target=_write_often, args=(tmp_path, ready)) for _ in range(2)]
    for writer in writers:
        writer.start()
    while any(writer.is_alive() for writer in writers):
        check_whole(tmp_path)
    for writer in writers:
        writer.join(30)
        assert writer.exitcode == 0
    assert keys(tmp_path) == [(10, 1, 0)] and left(tmp_path) == []
    check_whole(tmp_path)


def test_a_snapshot_stays_readable_while_it_is_written_again(tmp_path: Path) -> None:
    made = make(length=1 << 20)
    made.write(tmp_path)
    over = threading.Event()

    def again() -> None:
        while not over.is_set():
            made.write(tmp_path)

    thread = threading.Thread(target=again)
    thread.start()
    try:
        for _ in range(200):
            found = scan(tmp_path, RUN)
            assert len(found.copies) == 1, found.problems
    finally:
        over.set()
        thread.join(30)


# -- disks fail


@pytest.fixture(name="small_disk")
def fixture_small_disk(tmp_path: Path) -> Iterator[Path]:
    with small_disk(tmp_path, 4) as place:
        yield place


def test_a_full_disk_is_reported_before_anything_is_written(small_disk: Path) -> None:
    make(step=10, length=1 << 20).write(small_disk)
    with pytest.raises(DurableError, match=r"8388\d+ bytes.*\d+.*free"):
        make(step=20, length=8 << 20).write(small_disk)
    assert keys(small_disk) == [(10, 1, 0)] and left(small_disk) == []
    assert len(list(small_disk.rglob("step-*"))) == 1, "a failed write leaves no folder"
    check_whole(small_disk)


def test_a_disk_that_fills_during_the_write(small_disk: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    make(step=10, length=1 << 20).write(small_disk)
    monkeypatch.setattr(durable_write, "_free_bytes", lambda _: 1 << 40)
    with pytest.raises(DurableError, match=r"No space left.*\d+ of 8388\d+"):
        make(step=20, length=8 << 20).write(small_disk)
    assert keys(small_disk) == [(10, 1, 0)] and left(small_disk) == []
    assert len(list(small_disk.rglob("step-*"))) == 1, "a failed write leaves no folder"
    make(step=30, length=1 << 20).write(small_disk)
    assert keys(small_disk) == [(30, 1, 0), (10, 1, 0)]


def test_a_read_only_disk(small_disk: Path) -> None:
    make(step=10, length=1 << 20).write(small_disk)
    subprocess.run(["mount", "-o", "remount,ro", str(small_disk)], check=True)
    with pytest.raises(DurableError, match="Read-only file system"):
        make(step=20, length=1 << 20).write(small_disk)
    assert keys(small_disk) == [(10, 1, 0)]
    assert "Read-only" in prune(small_disk, RUN, {(20, 1)}).problems[0]
    check_whole(small_disk)


def _write_limited(directory: Path, told: object) -> None:
    made = make(step=20, length=8 << 20)
    with made.memory() as fds:
        resource.setrlimit(resource.RLIMIT_FSIZE, (2 << 20, 2 << 20))
        try:
            durable_write.write_snapshot(directory, run_id=RUN, copy=made.image, fds=fds)
        except DurableError as error:
            told.send(str(error))  # type: ignore[attr-defined]


def test_a_limit_on_the_size_of_files(tmp_path: Path) -> None:
    make(step=10).write(tmp_path)
    near, far = multiprocessing.Pipe()
    writer = multiprocessing.get_context("fork").Process(target=_write_limited, args=(tmp_path, far))
    writer.start()
    assert near.poll(30) and "File too large" in near.recv()
    writer.join(30)
    assert keys(tmp_path) == [(10, 1, 0)] and left(tmp_path) == []


@pytest.mark.parametrize("call", ["fsync", "write", "open", "rename", "mkdir"])
@pytest.mark.parametrize("times", [1, 2, 3, 5])
def test_an_error_of_any_system_call_keeps_the_old_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str, times: int
) -> None:
    make(step=10).write(tmp_path)
    count = [times]
    owner, name = (Path, call) if call in {"rename", "mkdir"} else (os, call)
    real = getattr(owner, name)

    def fail(*args: object, **options: object) -> object:
        count[0] -= 1
        if count[0] == 0:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return real(*args, **options)

    made = make(step=20, length=12 << 20)
    monkeypatch.setattr(durable_write, "_SYNC_BYTES", 1 << 20)
    with monkeypatch.context() as patch:
        patch.setattr(owner, name, fail)
        try:
            made.write(tmp_path)
            failed = False
        except DurableError as error:
            assert "Input/output error" in str(error)
            failed = True
    assert failed == (count[0] <= 0)
    check_whole(tmp_path)
    assert (10, 1, 0) in keys(tmp_path)
    assert left(tmp_path) == []
    made.write(tmp_path)  # the next attempt succeeds
    assert keys(tmp_path) == [(20, 1, 0), (10, 1, 0)]


def test_a_directory_that_is_a_file(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(DurableError) as raised:
        make().write(tmp_path / "file")
    assert isinstance(raised.value, VaultError)
    assert scan(tmp_path / "file", RUN).problems


# -- what lies there is not believed blindly


@pytest.mark.parametrize("name", ["shared", "own"])
def test_a_flipped_byte_is_found_by_the_digest(tmp_path: Path, name: str) -> None:
    made = make()
    done = made.write(tmp_path)
    assert done is not None
    flip_bit(done / "rank-000000.safetensors", len(made.own) + 5 if name == "shared" else 5)
    (found,) = scan(tmp_path, RUN).copies
    for each in ("shared", "own"):
        into = memoryview(bytearray(found.part(each).length))
        if each == name:
            with pytest.raises(DurableError, match=f"has changed since it was written: the digest of its {name} part"):
                read_part(tmp_path, RUN, found, each, into)
        else:
            read_part(tmp_path, RUN, found, each, into)


def test_any_changed_byte_of_a_manifest_is_noticed(tmp_path: Path) -> None:
    made = make()
    done = made.write(tmp_path)
    assert done is not None
    path = done / "rank-000000.json"
    data = path.read_bytes()
    for at in range(len(data)):
        path.write_bytes(data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :])
        for found in scan(tmp_path, RUN).copies:  # if only white space has changed
            assert found == made.image
    path.write_bytes(data[: len(data) // 2])
    found = scan(tmp_path, RUN)
    assert found.copies == () and "is not valid" in found.problems[0]


@pytest.mark.parametrize(
    ("changed", "why"),
    [
        ({"version": 0}, "version"),
        ({"format": "other"}, "format"),
        ({"run_id": "other"}, "run 'other'"),
        ({"step": 11}, "the manifest describes step 11"),
        ({"rank": 1}, "rank 1"),
        ({"rank": True}, "got `bool`"),
        ({"step": -1}, "negative|describes step -1"),
        ({"topology": None}, "topology"),
        ({"finite": 1}, "finite"),
        ({"trust": []}, "trust"),
        ({"parts": {}}, "shared"),
        ({"parts": None}, "parts"),
        ({"parts": {"shared": 1, "own": 2}}, "parts"),
    ],
)
def test_invalid_manifests_are_skipped_and_reported(tmp_path: Path, changed: dict[str, object], why: str) -> None:
    make(rank=1).write(tmp_path)
    done = make().write(tmp_path)
    assert done is not None
    rewrite(done / "rank-000000.json", **changed)
    found = scan(tmp_path, RUN)
    assert [image.rank for image in found.copies] == [1]
    (problem,) = found.problems
    assert re.search(why, problem)


def test_files_of_another_size_or_kind_are_skipped(tmp_path: Path) -> None:
    folder = None
    for rank in range(6):
        done = make(rank=rank).write(tmp_path)
        assert done is not None
        folder = done
    assert folder is not None
    with open(folder / "rank-000000.safetensors", "ab") as file:
        file.write(b"x")
    (folder / "rank-000001.safetensors").unlink()
    os.truncate(folder / "rank-000002.safetensors", 10)
    (folder / "rank-000003.json").unlink()
    (folder / "rank-000004.json").rename(folder / "aside")
    (folder / "rank-000004.json").symlink_to(folder / "aside")
    os.mkfifo(folder / "rank-000007.json")
    (folder / "rank-000008.json").mkdir()
    (folder / "rank-000009.json").write_bytes(b"x" * (65 << 10))
    (folder / "rank-10.json").write_text("{}")
    (folder.parent / "step-5").mkdir()
    (folder.parent / "step-000000000030-g000001").write_text("a file")
    (folder.parent / "notes.txt").write_text("mine")
    found = scan(tmp_path, RUN)
    assert [image.rank for image in found.copies] == [5]
    assert len(found.problems) == 13, found.problems
    assert all(str(tmp_path) in problem for problem in found.problems)


def test_a_file_that_changes_after_the_scan(tmp_path: Path) -> None:
    done = make().write(tmp_path)
    assert done is not None
    (found,) = scan(tmp_path, RUN).copies
    into = memoryview(bytearray(100_000))
    os.truncate(done / "rank-000000.safetensors", 10)
    for name in ("own", "shared"):
        with pytest.raises(DurableError, match="has 10 bytes"):
            read_part(tmp_path, RUN, found, name, into)
    (done / "rank-000000.safetensors").unlink()
    with pytest.raises(DurableError, match="safetensors is missing"):
        read_part(tmp_path, RUN, found, "own", into)
    os.mkfifo(done / "rank-000000.safetensors")
    with pytest.raises(DurableError, match="regular file"):
        read_part(tmp_path, RUN, found, "own", into)


def test_too_little_memory_for_a_part_is_refused(tmp_path: Path) -> None:
    make().write(tmp_path)
    (found,) = scan(tmp_path, RUN).copies
    with pytest.raises(DurableError, match="do not fit"):
        read_part(tmp_path, RUN, found, "own", memoryview(bytearray(9)))


# -- what is not needed any more


def test_prune_keeps_named_and_newer_steps(tmp_path: Path) -> None:
    for step in (10, 20, 30, 40, 50):
        make(step=step).write(tmp_path)
    make(step=10).write(tmp_path, run_id="other")
    assert prune(tmp_path, RUN, set()).removed == ()
    assert prune(tmp_path, RUN, {(20, 1), (40, 1)}).removed == (SnapshotKey(10, 1), SnapshotKey(30, 1))
    assert keys(tmp_path) == [(50, 1, 0), (40, 1, 0), (20, 1, 0)]
    assert len(scan(tmp_path, "other").copies) == 1
    assert left(tmp_path) == []


def test_a_step_is_hidden_before_it_is_removed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for step in (10, 20):
        make(step=step).write(tmp_path)

    def fail(path: Path) -> None:
        raise OSError(errno.EIO, "broken", str(path))

    with monkeypatch.context() as patch:
        patch.setattr(shutil, "rmtree", fail)
        assert "broken" in prune(tmp_path, RUN, {(20, 1)}).problems[0]
    assert keys(tmp_path) == [(20, 1, 0)] and len(left(tmp_path)) == 1
    assert prune(tmp_path, RUN, {(20, 1)}).problems == ()
    assert left(tmp_path) == []


def test_prune_finishes_an_earlier_one(tmp_path: Path) -> None:
    made = make()
    folder = made.write(tmp_path)
    assert folder is not None
    shutil.copytree(folder, run_folder(tmp_path, RUN) / ".gone-step-000000000005-g000001-0011")
    assert prune(tmp_path, RUN, {(10, 1)}).problems == ()
    assert left(tmp_path) == [] and keys(tmp_path) == [(10, 1, 0)]


def test_pruning_a_step_while_it_is_written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    make(step=20).write(tmp_path)
    real = durable_write._write_all

    def prune_first(fd: int, data: memoryview) -> None:
        prune(tmp_path, RUN, {(20, 1)})
        real(fd, data)

    monkeypatch.setattr(durable_write, "_write_all", prune_first)
    with pytest.raises(DurableError, match=r"step 10\b.*generation 1\b.*rank 0"):
        make(step=10).write(tmp_path)
    assert keys(tmp_path) == [(20, 1, 0)] and left(tmp_path) == []


def test_concurrent_prunes_scans_and_writes(tmp_path: Path) -> None:
    """Two hosts use one directory. No scan sees an incomplete step."""
    failures: list[BaseException] = []
    over = threading.Event()

    def guard(run: object) -> None:
        try:
            run()  # type: ignore[operator]
        except BaseException as error:
            failures.append(error)

    def write(rank: int) -> None:
        for step in range(10, 300, 10):
            with contextlib.suppress(DurableError):
                make(step=step, rank=rank).write(tmp_path)

    def tidy() -> None:
        while not over.is_set():
            newest = sorted({image.key for image in scan(tmp_path, RUN).copies})[-2:]
            prune(tmp_path, RUN, newest)

    threads = [threading.Thread(target=guard, args=(lambda rank=rank: write(rank),)) for rank in (0, 1)]
    tidiers = [threading.Thread(target=guard, args=(tidy,)) for _ in range(2)]
    for thread in (*threads, *tidiers):
        thread.start()
    for thread in threads:
        thread.join(60)
    over.set()
    for thread in tidiers:
        thread.join(60)
    assert not failures
    check_whole(tmp_path)
    assert (290, 1, 0) in keys(tmp_path) and (290, 1, 1) in keys(tmp_path)


def test_made_images_differ() -> None:
    assert isinstance(make(), Made) and make().image != make(seed=1).image == make(seed=1).image
