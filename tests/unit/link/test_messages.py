"""The messages between a worker and its agent: what arrives, and what is skipped."""

import pytest

from lmres.link import messages
from lmres.link.messages import MAX_CHARS, LinkReader
from lmres.scout.hangs.places import MAX_PLACES


@pytest.mark.parametrize(
    "message",
    [
        messages.UserSaveStarted("/data/\udcff/naïve\n"),
        messages.ImportedModules(bytes(range(256)) * 100),
        messages.FilesKeptOpen(frozenset({1, 2})),
        messages.ReplicasReconciled(messages.Participation(sender=1)),
        messages.CollectiveEstimated("train.py:28", "sum", 30, 2, 3),
        messages.NeedsAllReplicas("train.py:40"),
        messages.StepCallSites(frozenset(range(2**32 - MAX_PLACES, 2**32))),
        messages.Release(),
    ],
    ids=lambda message: type(message).__name__,
)
def test_a_message_arrives_as_it_was_sent(message):
    assert LinkReader().feed(message.encode()) == [message]


def test_a_long_text_is_cut_and_not_lost():
    (found,) = LinkReader().feed(messages.ProtectionLost("\0" * 10**6).encode())
    assert found == messages.ProtectionLost("\0" * MAX_CHARS)


@pytest.mark.parametrize(
    "line",
    [
        b"",
        b"\xff\x00",
        b'{"kind": "\\ud800"}',
        b'{"kind": "attach_resolved"}',  # only the agent makes that one
        b'{"kind": "first_step", "step": -1}',
        b'{"kind": "first_step", "step": true}',
        b'{"kind": "state_loaded", "bytes": 99999999999999999999}',
        b'{"kind": "program_loads", "path": "", "written_s": NaN}',
        b'{"kind": "program_loads", "path": "", "written_s": 1e999}',
        b'{"kind": "program_loads", "path": "", "written_s": 1%s}' % (b"0" * 400),
        b'{"kind": "cannot_seek", "reason": "%s"}' % (b"x" * (MAX_CHARS + 1)),
    ],
    ids=lambda line: repr(line[:60]),
)
def test_an_invalid_line_is_skipped(line):
    reader = LinkReader()
    assert reader.feed(line + b"\n" + messages.SeekStarted().encode()) == [messages.SeekStarted()]
    assert reader.invalid_lines == 1
