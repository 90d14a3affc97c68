"""The trace of real faults."""

from __future__ import annotations

import math
from pathlib import Path

import pytest

from lmres.drill.outages import DAYS, SERVERS, Outage, length_days
from lmres.drill.trace import COLUMNS, parse_trace, read_trace
from lmres.errors import ConfigError

HEAD = ",".join(COLUMNS)


def test_the_shipped_trace() -> None:
    trace = read_trace()
    assert len(trace) == 584 and len({outage.node for outage in trace}) == 231 <= SERVERS
    assert [outage.start_days for outage in trace] == sorted(outage.start_days for outage in trace)
    assert math.floor(length_days(trace)) == DAYS


def test_a_fault_that_has_not_ended() -> None:
    (outage,) = parse_trace(f"{HEAD}\nn1,1.5,,Hardware,GPU,lost\n", source="t")
    assert outage == Outage(node="n1", start_days=1.5, end_days=math.inf, kind="GPU")
    assert length_days([outage]) == 1.5


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("", "no faults"),
        ("a,b\n", r"line 1: found the columns 'a', 'b'; expected: node,start_days"),
        (f"{HEAD}\nn1,1,2,GPU\n", "line 2: found 4 values; expected 6"),
        (f"{HEAD}\nn1,soon,,x,y,z\n", "line 2: start_days: found 'soon'"),
        (f"{HEAD}\nn1,1,2,x,y,z\nn1,nan,,x,y,z\n", "line 3: start_days: found 'nan'"),
        (f"{HEAD}\nn1,3,2,x,y,z\n", "line 2: end_days: found 2; expected: at least start_days, 3"),
    ],
)
def test_a_wrong_trace_is_refused(text: str, words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        parse_trace(text, source="t")


def test_a_trace_that_can_not_be_read(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="not be read"):
        read_trace(tmp_path / "none.csv")
    (tmp_path / "binary").write_bytes(b"\xff\xfe")
    with pytest.raises(ConfigError, match="not UTF-8"):
        read_trace(tmp_path / "binary")
