"""Convert records to text and back."""

import json
from dataclasses import fields
from typing import Any

import pytest

from lmres.errors import RecordError
from lmres.rendezvous.protocol import records
from lmres.rendezvous.protocol.codec import decode, encode, to_plain
from lmres.rendezvous.protocol.plan import Plan
from tests.unit.rendezvous.every_record import PLAN, RECORDS


@pytest.mark.parametrize("record", RECORDS, ids=lambda r: type(r).__name__)
def test_round_trip(record: Any) -> None:
    text = encode(record)
    assert "\n" not in text
    assert decode(type(record), text) == record
    assert encode(decode(type(record), text)) == text


@pytest.mark.parametrize("record", RECORDS, ids=lambda r: type(r).__name__)
def test_every_prefix_of_a_record_is_refused(record: Any) -> None:
    text = encode(record)
    for length in range(len(text)):
        with pytest.raises(RecordError):
            decode(type(record), text[:length])


@pytest.mark.parametrize("record", RECORDS, ids=lambda r: type(r).__name__)
def test_a_record_of_another_class_is_refused(record: Any) -> None:
    for other in RECORDS:
        if type(other) is not type(record):
            with pytest.raises(RecordError):
                decode(type(record), encode(other))


@pytest.mark.parametrize("record", RECORDS, ids=lambda r: type(r).__name__)
def test_unknown_fields_are_ignored_and_missing_ones_named(record: Any) -> None:
    body = json.loads(encode(record))
    assert decode(type(record), json.dumps({**body, "of_a_newer_version": [1, {}]})) == record
    required = next(f.name for f in fields(record) if f.name in body)
    del body[required]
    with pytest.raises(RecordError, match=required):
        decode(type(record), json.dumps(body))


def broken(record: object, **changes: Any) -> str:
    return json.dumps({**json.loads(encode(record)), **changes})


@pytest.mark.parametrize(
    "changes",
    [
        {"generation": "2"},
        {"generation": 2.0},
        {"generation": True},
        {"generation": None},
        {"generation": 7},
        {"action": "explode"},
        {"action": 1},
        {"active": {}},
        {"active": [{"slot": 1, "node_id": "a", "incarnation": "a"}]},
        {"active": [[]]},
        {"standby": ["a", 1]},
        {"dismissed": ["a"]},
        {"dismissed": {"a": 1}},
        {"cause": {}},
        {"cause": []},
        {"exit_code": "1"},
    ],
    ids=repr,
)
def test_wrong_values_in_a_plan_are_refused(changes: dict[str, Any]) -> None:
    with pytest.raises(RecordError):
        decode(Plan, broken(PLAN, **changes))


@pytest.mark.parametrize("number", ["1e999", "-1e999", "NaN", "Infinity", "9" * 400, "1" + "0" * 5000])
def test_numbers_that_are_not_finite_are_refused(number: str) -> None:
    text = encode(records.Recovered(generation=1, node_id="a", cause="c", phases={"detect_s": 7.25}))
    with pytest.raises(RecordError):
        decode(records.Recovered, text.replace("7.25", number))


@pytest.mark.parametrize("text", ["", "null", "[]", "7", '"x"', "{", "\x00", "{}", '{"record":7}', '{"record":"Door"}'])
def test_junk_is_refused(text: str) -> None:
    with pytest.raises(RecordError):
        decode(records.RegistrationFence, text)


@pytest.mark.parametrize("depth", [50, 500, 5_000, 100_000])
def test_deep_nesting_is_refused(depth: int) -> None:
    deep = "[" * depth + "]" * depth
    with pytest.raises(RecordError):
        decode(records.RegistrationFence, deep)
    with pytest.raises(RecordError):
        decode(records.RegistrationFence, '{"record":"Door","node_id":' + deep + ',"incarnation":"a"}')


def test_messages_stay_short() -> None:
    with pytest.raises(RecordError) as caught:
        decode(records.RegistrationFence, '{"record":"Door","incarnation":"a","node_id":[' + "1," * 100_000 + "1]}")
    assert len(str(caught.value)) < 300


def test_records_become_plain_values() -> None:
    plain = json.loads(json.dumps(to_plain(PLAN)))
    assert plain["cause"]["exception"]["last_lines"] == ["a", "b"]
