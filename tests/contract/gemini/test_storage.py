"""Snapshots behave alike in a folder, in a real S3 server, and in a file system of fsspec that lmres does not know.

``LMRES_TEST_DIRECTORY`` adds a store of your own, such as ``gs://bucket/tests``. The tests leave their files there.
"""

import os
import secrets
import subprocess
import sys
import threading
import tracemalloc
from collections import Counter
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path

import pytest

from lmres.errors import DurableError, StateError, VaultError
from lmres.export.directory import CheckpointDirectory
from lmres.export.steps import verify_step
from lmres.gemini import vault_events
from lmres.gemini.files import layout, write
from lmres.gemini.files.bucket import client, multipart, s3
from lmres.gemini.files.bucket import storage as bucket
from lmres.gemini.files.bucket.parallel import run_in_parallel
from lmres.gemini.files.storage import open_storage, probe
from lmres.gemini.files.storage_path import StoragePath, to_storage_path
from lmres.gemini.protocol.inventory import SnapshotKey, SuspectStepRange
from lmres.gemini.protocol.messages import RestoreRequest, SaveSnapshots
from lmres.gemini.reading import CheckpointSource
from lmres.observer.archive import JobFile, read_history
from tests.contract.gemini import vault_kit
from tests.contract.gemini.durable_kit import RUN, check_whole, make
from tests.contract.gemini.saving_kit import saved, training
from tests.contract.gemini.vault_kit import group_of
from tests.support.s3_proxy import gate_before
from tests.support.s3_server import (
    S3Server,
    fixture_server,  # noqa: F401
    logged_in,
)
from tests.unit.observer.kit import job_record

PART = 5 << 20
LARGE = 2 * PART + 1234


@pytest.fixture(params=["folder", "s3", "other", *filter(None, [os.environ.get("LMRES_TEST_DIRECTORY")])])
def directory(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    if "://" in request.param:
        return f"{request.param}/{secrets.token_hex(4)}"
    if request.param == "s3":
        return request.getfixturevalue("server").directory()
    return f"{tmp_path}/a b" if request.param == "folder" else f"local://{tmp_path}/a b"


@pytest.fixture(autouse=True)
def small_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "PART_BYTES", PART)
    monkeypatch.setattr(bucket, "RANGE_BYTES", 1 << 20)


def found(directory: str, **options: object) -> list[tuple[int, int]]:
    scanned = layout.scan(directory, RUN, **options)
    assert not (scanned.unlisted or scanned.unreadable or scanned.damaged), scanned
    return [(image.step, image.rank) for image in scanned.copies]


def names(folder: StoragePath) -> list[str]:
    try:
        return [path.name for path in open_storage(folder).list(folder)]
    except FileNotFoundError:
        return []


def overwrite(path: StoragePath, data: bytes) -> None:
    open_storage(path).remove(path)
    open_storage(path).put(path, data)


@pytest.mark.parametrize("length", [8, LARGE])
def test_what_is_written_is_read(directory: str, length: int) -> None:
    assert found(directory) == []
    made = make(step=0, length=length)
    folder = made.write(directory)
    assert str(folder).startswith(directory)
    assert names(folder) == ["rank-000000.json", "rank-000000.safetensors"]
    scanned = layout.scan(directory, RUN)
    assert scanned == layout.ScanResult(copies=(made.image,), damage=scanned.damage)
    assert [(each.file, each.kind) for each in scanned.damage] == [(f"{folder}/rank-000001.json", "missing")]
    check_whole(directory)
    for offset, count in ((0, 0), (1, 3), (3, len(made.shared) - 3)):
        into = bytearray(count)
        layout.read_range(folder, made.image, "shared", offset, memoryview(into))
        assert into == made.shared[offset : offset + count]
    with pytest.raises(DurableError):
        layout.read_range(folder, made.image, "own", 1, memoryview(bytearray(len(made.own))))


def test_a_scan_of_some_ranks_or_one_step(directory: str) -> None:
    for step in (10, 20):
        for rank in (0, 1, 2):
            make(step=step, rank=rank).write(directory)
    assert found(directory, ranks=[1, 7]) == [(20, 1), (10, 1)]
    assert found(directory, only_key=SnapshotKey(10, 1)) == [(10, 0), (10, 1), (10, 2)]
    assert found(directory, ranks=[0], only_key=SnapshotKey(30, 1)) == found(directory, ranks=[]) == []


def test_marks_and_removal(directory: str) -> None:
    folders = {step: make(step=step).write(directory) for step in (10, 20, 30, 40)}
    for step in (10, 40, 40):
        write.write_marker(directory, RUN, SnapshotKey(step, 1), layout.SET_ASIDE)
    assert layout.prune(directory, RUN, {(30, 1)}, ranks=[1]) == layout.Pruned(removed=(), problems=())
    assert layout.prune(directory, RUN, {(30, 1)}) == layout.Pruned(removed=(SnapshotKey(20, 1),), problems=())
    assert layout.prune(directory, RUN, {(30, 1)}).removed == () and names(folders[20]) == []
    for step, banned in ((30, [40]), (40, [])):
        layout.ban_after(directory, RUN, make(step=step).image)
        for ranks in (None, [0]):
            images = layout.scan(directory, RUN, ranks).copies
            assert [image.step for image in images if image.is_banned] == banned
            assert [image.step for image in images if image.is_aside] == [40, 10]
    assert layout.discard_after(directory, RUN, make(step=10).image).removed == (SnapshotKey(30, 1),)


def test_files_without_a_manifest_are_no_snapshot_and_are_removed(directory: str) -> None:
    folder = make().write(directory)
    assert found(directory) == [(10, 0)]
    open_storage(folder).remove(folder / layout.manifest_name(0))
    assert found(directory) == found(directory, ranks=[0]) == []
    assert layout.prune(directory, RUN, {(20, 1)}).removed == (SnapshotKey(10, 1),) and names(folder) == []


def test_damage_is_noticed_also_after_a_scan(directory: str) -> None:
    made = make()
    folder = made.write(directory)
    assert found(directory) == [(10, 0)]
    overwrite(folder / "rank-000000.safetensors", bytes(len(made.own + made.shared)))
    with pytest.raises(DurableError, match="digest"):
        check_whole(directory)
    manifest = folder / layout.manifest_name(0)
    overwrite(manifest, open_storage(manifest).read_small(manifest).replace(b"true", b"null"))
    assert "checksum" in layout.scan(directory, RUN).damaged
    made.write(directory)
    overwrite(folder / "rank-000000.safetensors", b"short")
    assert "5 bytes" in layout.scan(directory, RUN).damaged
    assert layout.prune(directory, RUN, {(20, 1)}).removed == ()


@pytest.mark.parametrize("length", [8, LARGE])
def test_memory_that_has_changed_is_not_written_and_replaces_nothing(directory: str, length: int) -> None:
    made = make(length=length)
    wrong = made.shared[:-1] + bytes([made.shared[-1] ^ 1])
    with pytest.raises(DurableError, match="changed"):
        made.write(directory, shared=wrong)
    assert found(directory) == []
    made.write(directory)
    try:
        made.write(directory, shared=wrong)
    except DurableError as error:
        assert "changed" in str(error)
    assert found(directory) == [(10, 0)]
    check_whole(directory)


def test_a_cancelled_write_is_no_snapshot(directory: str) -> None:
    cancel = threading.Event()
    cancel.set()
    assert make(length=LARGE).write(directory, cancel=cancel) is None and found(directory) == []


def test_the_probe_leaves_nothing(directory: str) -> None:
    assert probe(directory).problem == "" and names(to_storage_path(directory)) == []


def test_a_folder_needs_no_fsspec(tmp_path: Path) -> None:
    code = (
        "import sys; import lmres.gemini.vault.main; from lmres.gemini.files import layout;"
        "layout.scan(sys.argv[1], 'run'); assert not {'fsspec', 'asyncio', 'ruamel.yaml'} & set(sys.modules)"
    )
    subprocess.run([sys.executable, "-c", code, tmp_path], check=True, timeout=120)


# -- only S3


def test_vaults_save_to_a_bucket_and_others_restore_from_it(server: S3Server, tmp_path: Path) -> None:
    files = {"durable_directory": server.directory()}
    with ExitStack() as stack:
        group = training(stack, tmp_path / "one", 2, alike=True, **files)
        group.until_safe(1)
        for rank, node in enumerate(group.nodes):
            node.vault.save(SaveSnapshots(SnapshotKey(1, 1), (rank,), sharing=(1,)))
            assert saved(node) == ""
        group.close()
        again = group_of(stack, tmp_path / "two", 2, copies=1, **files)
        vault_kit.until(lambda: all(node.vault.freeze(0) for node in again.nodes), "the vaults have read the bucket")
        copies = sum(again.freeze(0), ())
        for rank, node in enumerate(again.nodes):
            coordinator = None if rank == 0 else again.nodes[0].peer
            vault_kit.restore(node, 5, copies, (1, 1), (rank,), coordinator=coordinator, members=("n0", "n1"))
            worker = node.connect(rank, 5)
            restored = worker.await_restore(vault_kit.BOUND_S)
            assert restored is not None and restored.source == "durable"
            vault_kit.check_whole(restored, rank, alike=True)


def test_a_bucket_that_fails_is_not_taken_for_a_lost_or_damaged_step(server: S3Server, tmp_path: Path) -> None:
    directory = server.directory()
    for rank in (0, 1):
        make(rank=rank).write(directory, run_id=vault_kit.RUN)
    with gate_before(server) as gate, closing(vault_kit.Node(tmp_path, durable_directory=directory)) as node:

        def refusal(generation: int, *abandoned: SuspectStepRange) -> str:
            gate.is_refusing = True
            node.vault.prepare(
                RestoreRequest(generation=generation, step=10, origin=1, ranks=(0,), abandoned=abandoned)
            )
            node.assign(generation, 0, safe=(10, 1))
            with closing(node.connect(0, generation)) as worker, pytest.raises(VaultError) as caught:
                worker.await_restore(vault_kit.BOUND_S)
            assert not isinstance(caught.value, StateError)  # for which the step would be banned
            return str(caught.value)

        assert "denied access" in refusal(2, SuspectStepRange(step=10, origin=1, until=1))
        vault_kit.until(
            lambda: any("abandoned" in told.reason for told in node.told(vault_events.OperationFailed)), "a warning"
        )
        gate.is_refusing = False
        vault_kit.until(lambda: node.vault.freeze(2), "the vault has read the bucket")
        files = CheckpointDirectory(directory)
        (step,) = files.steps()
        assert "denied access" in refusal(3)
        with pytest.raises(DurableError, match="denied access"):
            verify_step(files, step)


@pytest.fixture
def sent(server: S3Server, monkeypatch: pytest.MonkeyPatch) -> list[tuple[str, str]]:
    """The requests of lmres to the server, each with its URL."""
    real, requests = client.BucketClient.request, []

    def request(self: client.BucketClient, url: StoragePath, *arguments: object, **options: object) -> object:
        requests.append((sys._getframe(1).f_locals["method"], str(url)))
        return real(self, url, *arguments, **options)

    monkeypatch.setattr(client.BucketClient, "request", request)
    return requests


def test_a_step_of_more_files_than_a_page_of_a_listing(server: S3Server, sent: list[tuple[str, str]]) -> None:
    directory, made = server.directory(), make(step=0, length=8)
    run_in_parallel(lambda rank: replace(made, image=replace(made.image, rank=rank)).write(directory), range(510), 8)
    for reads in (510, 0):
        sent.clear()
        assert found(directory) == [(0, rank) for rank in range(510)]
        assert Counter(method for method, _ in sent) == Counter(list_objects_v2=3, cat_file=reads)
    sent.clear()
    assert layout.prune(directory, RUN, {(1, 1)}).removed == (SnapshotKey(0, 1),)
    removed = [url for method, url in sent if method == "delete_object"]
    assert all(url.endswith(".json") for url in removed[:510]) and removed[509].endswith("rank-000000.json")
    assert not server.client.list_objects_v2(Bucket="bucket", Prefix=directory.rpartition("/")[2]).get("Contents")


def test_a_reader_of_many_ranks_does_not_ask_for_each(server: S3Server, sent: list[tuple[str, str]]) -> None:
    directory, made = server.directory(), [make(rank=rank, length=8) for rank in range(12)]
    for each in made:
        each.write(directory)
    source = CheckpointSource(directory, RUN, SnapshotKey(10, 1))
    for rank, each in enumerate(made):
        into = bytearray(4)
        source.read(rank, "own", 8, memoryview(into))
        assert into == each.own[8:12] and source.snapshot_info(rank) == each.image
    assert not [url for method, url in sent if method == "list_objects_v2" and "rank-000011" in url]


def test_parts_go_up_at_the_same_time_in_bounded_memory(server: S3Server, monkeypatch: pytest.MonkeyPatch) -> None:
    real, both = s3.S3Client._call_s3, threading.Barrier(2, timeout=60)

    def together(self: s3.S3Client, method: str, *arguments: object, **fields: object) -> object:
        if fields.get("PartNumber") in (2, 3):  # the first one goes alone
            both.wait()
        return real(self, method, *arguments, **fields)

    directory, made = server.directory(), make(length=16 * PART)
    make(step=5).write(directory)
    monkeypatch.setattr(multipart, "MIN_IN_FLIGHT", 1)
    monkeypatch.setattr(multipart, "FAST_PART_S", 600.0)
    monkeypatch.setattr(
        bucket.get_client(to_storage_path(directory).root, os.getpid()), "window", multipart.PartWindow(2)
    )
    monkeypatch.setattr(s3.S3Client, "_call_s3", together)
    tracemalloc.start()
    try:
        made.write(directory)
        assert tracemalloc.get_traced_memory()[1] < 9 * PART
    finally:
        tracemalloc.stop()
    check_whole(directory)


def test_the_parts_in_flight_follow_the_store_within_their_bounds() -> None:
    window = multipart.PartWindow(20)
    for was_quick, size in ((True, 20), (False, multipart.MIN_IN_FLIGHT)):
        for _ in range(30):
            window.acquire()
            window.release(was_fast=was_quick)
        assert window.size == size


@pytest.mark.parametrize("length", [1, 160 << 30, (5 << 40) - 1])
def test_parts_are_within_the_limits_of_s3(length: int) -> None:
    assert 5 << 20 <= client.part_bytes(length) <= 5 << 30 and length <= 10_000 * client.part_bytes(length)


def test_a_failed_upload_is_aborted_when_the_server_answers(server: S3Server, monkeypatch: pytest.MonkeyPatch) -> None:
    directory, real = server.directory(), s3.S3Client._call_s3

    def unfinished() -> int:
        uploads = server.client.list_multipart_uploads(Bucket="bucket").get("Uploads", [])
        return sum(directory.rpartition("/")[2] in upload["Key"] for upload in uploads)

    def cut(self: s3.S3Client, method: str, *arguments: object, **fields: object) -> object:
        if fields.get("PartNumber") == 2 or method == lost:
            raise OSError("cut")
        return real(self, method, *arguments, **fields)

    for lost, left in (("", 0), ("abort_multipart_upload", 1)):  # noqa: B007
        with monkeypatch.context() as patch, pytest.raises(DurableError, match="cut"):
            patch.setattr(s3.S3Client, "_call_s3", cut)
            make(length=LARGE).write(directory)
        assert unfinished() == left and found(directory) == []
    make().write(directory)
    assert unfinished() == 0


def test_a_wrong_login_is_not_taken_for_an_empty_directory(server: S3Server) -> None:
    directory, secret = server.directory(), secrets.token_hex(16)
    make().write(directory)
    with logged_in({**server.environment, "AWS_SECRET_ACCESS_KEY": secret}):
        with pytest.raises(DurableError) as caught:
            make(step=20).write(directory)
        scans = [layout.scan(directory, RUN), layout.scan(directory, RUN, [0], SnapshotKey(10, 1))]
        for text in (str(caught.value), probe(directory).problem, *(scan.unreadable for scan in scans)):
            assert "denied access" in text and "AWS_ACCESS_KEY_ID" in text and secret not in text
        assert layout.prune(directory, RUN, {(20, 1)}).problems
    assert found(directory) == [(10, 0)]


@pytest.mark.usefixtures("server")
def test_a_bucket_that_does_not_exist_is_named() -> None:
    scans = [layout.scan("s3://typo/ck", RUN), layout.scan("s3://typo", RUN, [0], SnapshotKey(10, 1))]
    for text in (probe("s3://typo").problem, *(scan.unreadable for scan in scans)):
        assert "s3://typo does not exist" in text


def test_a_finished_step_is_listed_as_such_and_pruned_like_any_other(directory: str) -> None:
    for step in (10, 20, 30):
        make(step=step).write(directory)
    for _ in range(2):  # each host marks it
        write.write_marker(directory, RUN, SnapshotKey(20, 1), layout.FINISHED)
    for ranks in (None, [0]):
        scanned = layout.scan(directory, RUN, ranks)
        assert [image.step for image in scanned.copies if image.is_finished] == [20] and not scanned.problems
    assert [step.key.step for step in CheckpointDirectory(directory).steps() if step.copies[0].is_finished] == [20]
    assert layout.prune(directory, RUN, {(30, 1)}).removed == (SnapshotKey(10, 1), SnapshotKey(20, 1))


def test_a_job_replaces_its_record_and_a_reader_finds_it(directory: str) -> None:
    for failures in (1, 2):
        JobFile(directory, "demo", started=100.0, token="t").write(job_record(failures=failures))
    assert len(names(layout.run_folder(directory, "demo") / layout.HISTORY_NAME)) == 1
    for run_id in ("demo", None):
        assert [len(job.incidents) for job in read_history(directory, run_id).jobs] == [2]
