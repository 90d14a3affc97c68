"""Directories that fail or never answer, while a state is set aside or while they are listed."""

import queue
import threading
from contextlib import closing, nullcontext
from types import SimpleNamespace

from lmres.gemini.files import job, layout
from lmres.gemini.files.write import write_snapshot
from lmres.gemini.memory import Segment
from lmres.gemini.protocol.inventory import SnapshotKey
from lmres.gemini.protocol.messages import SetAside
from lmres.gemini.protocol.retention import Retention
from lmres.gemini.vault.listing import CheckpointCatalog
from lmres.gemini.vault.saving import Saver
from tests.support.samples import PART, copy_of

BOUND_S = 30


def test_the_next_directory_is_tried_if_one_hangs_and_gets_the_shared_part(tmp_path, monkeypatch):
    hung, spare = str(tmp_path / "hung"), str(tmp_path / "spare")
    answers, calls, timers, events = threading.Event(), queue.SimpleQueue(), [], []

    def write(directory, **more):
        assert directory != hung or answers.wait(BOUND_S)
        return write_snapshot(directory, **more)

    monkeypatch.setattr(job, "write_snapshot", write)
    order = SetAside(
        key=SnapshotKey(7, 1), ranks=(2, 3), sharing=(1, 2, 3), directories=(hung, spare), for_good=True, within_s=60
    )
    with closing(Segment(PART.length)) as segment:
        services = SimpleNamespace(
            loop=SimpleNamespace(call_soon=calls.put, call_later=lambda _, then: timers.append(then)),
            options=SimpleNamespace(run_id="run", durable_directory=hung, retention=Retention()),
            part_index=SimpleNamespace(open_part=lambda _: nullcontext(SimpleNamespace(segment=segment))),
            notify_changed=lambda: None,
            emit=events.append,
        )
        saver = Saver(
            services,
            CheckpointCatalog(),
            announcer=None,
            list_snapshots=lambda: [copy_of(2), copy_of(3)],
            snapshot_timeout_s=None,
        )
        saver.set_aside(order)
        timers[0]()
        calls.get(timeout=BOUND_S)()
        answers.set()
        calls.get(timeout=BOUND_S)()
        timers[1]()
    assert [(event.directory, event.problem) for event in events] == [(spare, "")]
    assert [(image.rank, "shared" in image.has) for image in layout.scan(spare, "run").copies] == [
        (2, True),
        (3, False),
    ]
    assert layout.scan(hung, "run").copies == ()


def test_a_listing_that_ends_late_does_not_undo_what_was_written_meanwhile():
    files = CheckpointCatalog()
    files.record_scan([copy_of(0, step=5)])
    files.on_scan_started()
    files.record_written([copy_of(0)])
    files.record_scan([copy_of(1), copy_of(0, step=6)])
    assert [files.persisted_ranks(SnapshotKey(step, 1)) for step in (5, 6, 7)] == [set(), {0}, {0, 1}]
    files.on_scan_started()
    files.record_scan([])
    assert files.persisted_ranks(SnapshotKey(7, 1)) == set()
