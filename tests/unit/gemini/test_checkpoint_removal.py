"""Which steps a vault removes after writes have failed. The files are real; the threads and the loop are not."""

import errno
from collections.abc import Collection
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from lmres.errors import DurableError
from lmres.gemini.files import job, layout
from lmres.gemini.files.before_spike import keep_before_spike
from lmres.gemini.files.bucket.failures import StoreFailure
from lmres.gemini.files.write import write_marker
from lmres.gemini.protocol.inventory import SnapshotKey, encode_topology
from lmres.gemini.protocol.messages import Assignment
from lmres.gemini.protocol.retention import Retention
from lmres.gemini.vault.listing import CheckpointCatalog
from lmres.gemini.vault.persisting import Persister
from tests.contract.gemini.durable_kit import RUN, TOPOLOGY, make


def write(directory: Path, step: int, *ranks: int, of: int = 2) -> None:
    for rank in ranks:
        made = make(step=step, rank=rank, length=8)
        image = replace(made.image, topology=encode_topology(nodes=of, local_world_size=1))
        replace(made, image=image).write(directory)


def steps(directory: Path) -> list[int]:
    return sorted({copy.step for copy in layout.scan(directory, RUN).copies})


def persister_of(tmp_path: Path) -> Persister:
    services = SimpleNamespace(
        options=SimpleNamespace(retention=Retention(), run_id=RUN, durable_directory=str(tmp_path)),
        loop=None,
        write_executor=SimpleNamespace(run=lambda work, done: done(work(), None)),
    )
    persister = Persister(services)
    persister.assign(Assignment(generation=1, ranks=(0,), world_size=2, topology=TOPOLOGY), lineage=1)
    return persister


def test_the_checkpoints_before_the_first_spike_and_the_last_three_are_kept(tmp_path: Path) -> None:
    for step in range(10, 90, 10):
        write(tmp_path, step, 0, 1)
        if step == 30:
            write_marker(tmp_path, RUN, SnapshotKey(step, 1), layout.SET_ASIDE)
        if step < 80:
            keep_before_spike(str(tmp_path), RUN, SnapshotKey(step, 1), 1, Retention())
    layout.prune(tmp_path, RUN, [SnapshotKey(80, 1)])
    assert steps(tmp_path) == [10, 30, 50, 60, 70, 80]
    assert not layout.scan(tmp_path, RUN).problems


def test_a_failed_step_does_not_take_along_the_last_complete_one_that_the_vault_has_not_listed(tmp_path: Path) -> None:
    persister = persister_of(tmp_path)

    def note_steps_after_the_first() -> None:
        persister.catalog.record_scan([copy for copy in layout.scan(tmp_path, RUN).copies if copy.step > 10])

    write(tmp_path, 10, 0, 1)
    write(tmp_path, 20, 0)
    write(tmp_path, 30, 0)
    note_steps_after_the_first()
    persister.delete([SnapshotKey(30, 1)], None)
    assert steps(tmp_path) == [10, 20]
    write(tmp_path, 40, 0, 1)
    note_steps_after_the_first()
    persister.delete([SnapshotKey(20, 1), SnapshotKey(30, 1)], SnapshotKey(40, 1))
    assert steps(tmp_path) == [40]


def test_a_vault_that_has_not_listed_the_anchor_keeps_it(tmp_path: Path) -> None:
    persister = persister_of(tmp_path)
    for step in (10, 20, 30, 40):
        write(tmp_path, step, 0, 1)
    persister.catalog.record_scan([copy for copy in layout.scan(tmp_path, RUN).copies if copy.step > 20])
    persister.delete([SnapshotKey(30, 1)], SnapshotKey(40, 1), [SnapshotKey(10, 1)])
    assert steps(tmp_path) == [10, 40]


def test_an_abandoned_step_is_no_anchor_when_the_run_has_passed_it(tmp_path: Path) -> None:
    for step in (10, 20):
        write(tmp_path, step, 0, 1)
        write_marker(tmp_path, RUN, SnapshotKey(step, 1), layout.CERTIFIED)
    write_marker(tmp_path, RUN, SnapshotKey(20, 1), layout.BANNED)
    files = CheckpointCatalog()
    files.assign(Assignment(generation=3, ranks=(0,), world_size=2, topology=TOPOLOGY, safe=(25, 2)), lineage=1)
    files.record_scan(layout.scan(tmp_path, RUN, (0,)).copies)
    assert files.persisted == files.persisted & files.certified == {SnapshotKey(10, 1)}


@pytest.mark.parametrize(
    ("cause", "left"),
    [
        pytest.param(OSError(errno.ENOSPC, "no"), [20, 30, 40], id="full"),
        pytest.param(StoreFailure(errno.EIO, "no"), [20, 30, 40], id="internal error of a bucket"),
        pytest.param(StoreFailure(errno.EAGAIN, "no"), [10, 20, 30, 40], id="throttled"),
        pytest.param(OSError(errno.EIO, "no"), [10, 20, 30, 40], id="failing disk"),
        pytest.param(None, [10, 20, 30, 40], id="damaged snapshot"),
    ],
)
def test_a_save_makes_room_only_in_a_full_store_and_keeps_what_a_new_job_would_take(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, cause: OSError | None, left: list[int]
) -> None:
    def fail(*_: object, **__: object) -> None:
        raise DurableError("not written") from cause

    for step in (10, 20, 30):
        write(tmp_path, step, 0, 1)
    write_marker(tmp_path, RUN, SnapshotKey(30, 1), layout.BANNED)
    write(tmp_path, 40, 0, 1, of=3)
    monkeypatch.setattr(job, "write_snapshot", fail)
    snapshots = [job.SnapshotToWrite(make(step=50, length=8).image, {})]
    with pytest.raises(DurableError):
        job.WriteJob(job.STOP, tmp_path, RUN, SnapshotKey(50, 1), snapshots, retention=Retention()).run()
    assert steps(tmp_path) == left


@pytest.mark.parametrize(("for_room", "left"), [(False, [10, 20, 30, 40]), (True, [10, 20, 40])])
def test_a_new_rule_of_retention_holds_also_when_room_is_made(tmp_path: Path, for_room: bool, left: list[int]) -> None:
    class AlsoTheFirst(Retention):
        def should_keep(self, key: SnapshotKey, steps: Collection[SnapshotKey]) -> bool:
            return key == min(steps) or Retention.should_keep(self, key, steps)

    for step in (10, 15, 20, 25, 30, 40):
        write(tmp_path, step, 0, 1)
    assert layout.prune_lineage(tmp_path, RUN, 1, AlsoTheFirst(every=20), is_disk_full=for_room)
    assert steps(tmp_path) == left


def test_a_stop_at_an_older_step_bans_the_newer_ones_that_stay(tmp_path: Path) -> None:
    for step in (10, 20, 30):
        write(tmp_path, step, 0, 1)
    known = make(step=10, length=8).image
    job.WriteJob(job.STOP, tmp_path, RUN, known.key, [], retention=Retention(every=20), sample_snapshot=known).run()
    assert steps(tmp_path) == [10, 20]
    assert [mark.parent for mark in tmp_path.rglob(layout.BANNED)] == [
        layout.step_folder(layout.run_folder(tmp_path, RUN), SnapshotKey(20, 1))
    ]


def test_at_least_one_checkpoint_must_stay() -> None:
    with pytest.raises(ValueError, match="at least one"):
        Retention(newest=0)
