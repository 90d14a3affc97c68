"""Any record survives the text; any other text is a RecordError and nothing else."""

import contextlib
import json
import string
import typing
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from lmres.errors import ExitCode, RecordError
from lmres.rendezvous.protocol.codec import TYPE_KEY, decode, encode
from lmres.rendezvous.protocol.plan import Cause, ExceptionInfo, FailureStreak, Plan
from lmres.rendezvous.protocol.records import KEY_PATTERNS, DeciderRequest, Lease
from lmres.scout.hangs.report import WORK_PHASES, DeviceTiming
from tests.unit.rendezvous.every_record import RECORDS

KINDS: tuple[type, ...] = tuple(type(r) for r in RECORDS)
CHECKED = {"Plan", "Epoch", "SnapshotInventory", "AwaitingUpdate"}
"""Records that refuse some values of their fields' types."""
SIMPLE: tuple[type, ...] = (
    *(kind for kind in KINDS if kind.__name__ not in CHECKED),
    Cause,
    ExceptionInfo,
    FailureStreak,
)
TEXT = st.text(max_size=30)
NUMBER = st.integers(-(2**70), 2**70)
PHASES = st.tuples(*[NUMBER] * len(WORK_PHASES))


def values(hint: Any) -> st.SearchStrategy[Any]:
    """Values of a field's type, from its annotation."""
    origin, args = typing.get_origin(hint), typing.get_args(hint)
    if hint is Plan:
        return st.sampled_from([each for each in RECORDS if type(each) is Plan])
    if origin is typing.Literal:
        return st.sampled_from(args)
    if origin is tuple and ... not in args:
        return st.tuples(*map(values, args))
    if origin is tuple:
        return st.lists(values(args[0]), max_size=3).map(tuple)
    if origin is dict:
        return st.dictionaries(TEXT, values(args[1]), max_size=3)
    if args:
        return st.one_of(*(values(a) for a in args))
    plain = {
        str: TEXT,
        int: NUMBER,
        bool: st.booleans(),
        ExitCode: st.sampled_from(ExitCode),
        float: st.floats(allow_nan=False, allow_infinity=False),
        type(None): st.none(),
        DeciderRequest: st.builds(
            DeciderRequest, node_id=TEXT, incarnation=TEXT, generation=NUMBER, group=NUMBER
        ),  # as a part
        DeviceTiming: st.builds(DeviceTiming, kernels_us=NUMBER, stream_us=PHASES, host_us=PHASES, held_us=PHASES),
    }
    return plain[hint] if hint in plain else records(hint)


def records(kind: type) -> st.SearchStrategy[Any]:
    return st.builds(kind, **{name: values(hint) for name, hint in typing.get_type_hints(kind).items()})


@pytest.mark.slow
@settings(max_examples=150)
@given(st.data())
def test_round_trip(data: st.DataObject) -> None:
    kind = data.draw(st.sampled_from(SIMPLE))
    record = data.draw(records(kind))
    text = encode(record)
    assert decode(kind, text) == record
    assert text.isascii()


JSON = st.recursive(
    st.none() | st.booleans() | NUMBER | st.floats() | TEXT,
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(TEXT, inner, max_size=4),
    max_leaves=12,
)


def refused_or_read(kind: type, text: str) -> None:
    with contextlib.suppress(RecordError):
        assert isinstance(decode(kind, text), kind)


@given(st.sampled_from(KINDS), st.text() | st.text(alphabet=string.printable) | JSON.map(json.dumps))
def test_junk(kind: type, text: str) -> None:
    refused_or_read(kind, text)


@pytest.mark.slow
@settings(max_examples=300)
@given(st.data())
def test_one_field_is_junk(data: st.DataObject) -> None:
    record = data.draw(st.sampled_from(RECORDS))
    body = json.loads(encode(record))
    name = data.draw(st.sampled_from(sorted(body.keys() - {TYPE_KEY})))
    refused_or_read(type(record), json.dumps({**body, name: data.draw(JSON)}))


@given(st.data())
def test_a_torn_or_dented_text(data: st.DataObject) -> None:
    record = data.draw(st.sampled_from(RECORDS))
    text = encode(record)
    start = data.draw(st.integers(0, len(text)))
    end = data.draw(st.integers(start, len(text)))
    refused_or_read(type(record), text[:start] + data.draw(TEXT) + text[end:])


def test_every_kind_of_record_is_covered() -> None:
    assert set(KINDS) >= set(KEY_PATTERNS) | {Plan, Lease}
