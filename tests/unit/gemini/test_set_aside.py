"""Directories that fail or never answer, while a state is set aside or while they are listed."""

import queue
import threading
from contextlib import closing, nullcontext
from types import SimpleNamespace

import xxhash

from lmres.gemini.files import layout
from lmres.gemini.files.write import write_image
from lmres.gemini.memory import Segment
from lmres.gemini.protocol.inventory import PART_NAMES, Copy, Key, StatePart
from lmres.gemini.protocol.messages import SetAside
from lmres.gemini.vault import set_aside
from lmres.gemini.vault.persisting import Persister

BOUND_S = 30
PART = StatePart(digest=xxhash.xxh3_128_hexdigest(bytes(64)), length=64)


def copy(rank, step=7):
    parts = dict.fromkeys(PART_NAMES, PART)
    where = {"has": PART_NAMES, "place": "memory", "topology": "4 ranks as 2 nodes of 2"}
    return Copy(rank=rank, step=step, origin=1, finite=True, trust="verified", **where, **parts)


def test_the_next_directory_is_tried_if_one_hangs_and_gets_the_shared_part(tmp_path, monkeypatch):
    hung, spare = str(tmp_path / "hung"), str(tmp_path / "spare")
    answers, calls, timers, events = threading.Event(), queue.SimpleQueue(), [], []

    def write(directory, **more):
        assert directory != hung or answers.wait(BOUND_S)
        return write_image(directory, **more)

    monkeypatch.setattr(set_aside, "write_image", write)
    order = SetAside(
        key=Key(7, 1), ranks=(2, 3), sharing=(1, 2, 3), directories=(hung, spare), for_good=True, within_s=60
    )
    with closing(Segment(PART.length)) as segment:
        services = SimpleNamespace(
            loop=SimpleNamespace(call=calls.put, after=lambda _, then: timers.append(then)),
            options=SimpleNamespace(run_id="run", durable_directory=hung),
            contents=SimpleNamespace(reading=lambda _: nullcontext(SimpleNamespace(segment=segment))),
            emit=lambda _, fields: events.append(fields),
        )
        set_aside.SetAsideJob(services, order, [copy(2), copy(3)], on_disk=(), on_end=lambda: None)
        timers[0]()
        calls.get(timeout=BOUND_S)()
        answers.set()
        calls.get(timeout=BOUND_S)()
        timers[1]()
    assert [(event["directory"], event["problem"]) for event in events] == [(spare, "")]
    assert [(image.rank, "shared" in image.has) for image in layout.scan(spare, "run").images] == [
        (2, True),
        (3, False),
    ]
    assert layout.scan(hung, "run").images == ()


def test_a_listing_that_ends_late_does_not_undo_what_was_written_meanwhile(tmp_path):
    persister = Persister(SimpleNamespace(emit=lambda *_: None), on_change=lambda: None)
    persister.note_files([copy(0, step=5)])
    persister.listing_begins()
    persister._jobs = [SimpleNamespace(copy=copy(0), close=lambda: None)]
    persister._written(persister._jobs[0], tmp_path, None)
    persister.note_files([copy(1), copy(0, step=6)])
    assert [persister.on_disk(Key(step, 1)) for step in (5, 6, 7)] == [set(), {0}, {0, 1}]
    persister.listing_begins()
    persister.note_files([])
    assert persister.on_disk(Key(7, 1)) == set()
