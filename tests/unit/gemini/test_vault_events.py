"""Serialization of the events that a vault sends to its agent."""

import pytest

from lmres.errors import RecordError
from lmres.gemini import vault_events
from lmres.gemini.protocol import messages

DAMAGE = {"file": "rank-0", "problem": "is missing", "kind": "missing", "step": 4}


@pytest.mark.parametrize(
    ("kind", "fields"),
    [
        ("problem", {"reason": "disk full"}),
        ("problem", {"reason": "disk full", "rank": 0}),
        ("listed", {"damage": [DAMAGE]}),
        ("damaged", DAMAGE),
        ("overdue", {"rank": 1, "steps": 9, "work_s": 2.5}),
        ("covered", {"check": "state", "ranks": [0, 1], "alone": [], "reason": ""}),
    ],
)
def test_event_survives_a_round_trip(kind: str, fields: dict[str, object]) -> None:
    message = messages.Event(kind, {"generation": 3, **fields})
    event = vault_events.from_message(message)
    assert messages.decode(messages.encode(vault_events.to_message(event, generation=3))) == message


@pytest.mark.parametrize(("kind", "fields"), [("unknown", {}), ("safe", {}), ("safe", {"step": "1"})])
def test_invalid_event_is_rejected(kind: str, fields: dict[str, object]) -> None:
    with pytest.raises(RecordError, match=kind):
        vault_events.from_message(messages.Event(kind, fields))
