"""The trace of real faults."""

import math
from pathlib import Path

import pytest

from lmres.drill.campaign import drill_fault_kind
from lmres.drill.outages import TRACE_DAYS, TRACE_SERVERS, TracedFault, length_days
from lmres.drill.trace import COLUMNS, parse_trace, read_trace
from lmres.errors import ConfigError

HEAD = ",".join(COLUMNS)


def test_the_shipped_trace() -> None:
    trace = read_trace()
    assert len(trace) == 584 and len({outage.node for outage in trace}) == 231 <= TRACE_SERVERS
    assert [outage.start_days for outage in trace] == sorted(outage.start_days for outage in trace)
    assert math.floor(length_days(trace)) == TRACE_DAYS


def test_the_kind_of_a_fault_in_any_letter_case() -> None:
    assert list(map(drill_fault_kind, ["CPU", "power supply", "TEST.", "gpu"])) == [
        "kill_node",
        "kill_node",
        "drain",
        "unhealthy",
    ]


def test_a_fault_that_has_not_ended() -> None:
    (outage,) = parse_trace(f"{HEAD}\nn1,1.5,,Hardware,GPU,lost\n", source="t")
    assert outage == TracedFault(node="n1", start_days=1.5, end_days=math.inf, kind="GPU")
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
        (f'{HEAD}\nn1,"1,234",,x,y,z\n', "line 2.*thousands"),  # this and the next two could mean two things
        (f'{HEAD}\nn1,1.5,"2,5",x,y,z\n', "line 2: end_days"),
        (f"{HEAD}\nn1,1,5,2,5,x,y,z\n", "line 2: found 8 values"),
        (f'{HEAD}\nn1,1,2,x,y,"a\nb"\nn2,1,2,x,y,"lost\nn3,1,2,x,y,z\n', "line 4: found a quote"),
        (f'{HEAD}\nn2,1,2,x,y,"lost\nn3,1,2,x,y,"z"\n', "line 2: found a quote"),
        (f'{HEAD}\nn1,soon,2,x,y,"a\nb"\n', "line 2: start_days"),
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


TABLE = f"{HEAD}\nnä,1.5,1200.25,Hardware,GPU,lost\nn2,2.125,,Hardware,NIC,down\n"
GERMAN = TABLE.replace(",", ";").replace(".", ",")


@pytest.mark.parametrize(
    "data",
    [
        TABLE.encode("utf-8-sig"),
        TABLE.replace("\n", "\r").encode(),
        TABLE.replace(",", "\t").replace("\n", "\r\n").encode(),
        TABLE.replace(",", ", ").replace("start_days", "Start (days)").encode(),
        "".join('"' + line.replace(",", '","') + '"\n' for line in TABLE.splitlines()).encode(),
        TABLE.replace(",", ";").encode(),
        f"{GERMAN};;;;;\n\n".encode(),
        GERMAN.replace("description", "cause, if known, or a, b, c, d, e").encode(),
        TABLE.replace(",", "\t").replace("start_days", "Start, days").encode(),
        TABLE.replace("description", "cause; a; b; c; d; e; f").encode(),
        "kind,end_days,start_days,node,\nGPU,1200.25,1.5,nä,\nNIC,,2.125,n2,\n".encode(),
    ],
)
def test_a_trace_as_spreadsheets_save_it(tmp_path: Path, data: bytes) -> None:
    (tmp_path / "t.csv").write_bytes(data)
    assert read_trace(tmp_path / "t.csv") == (
        TracedFault(node="nä", start_days=1.5, end_days=1200.25, kind="GPU"),
        TracedFault(node="n2", start_days=2.125, end_days=math.inf, kind="NIC"),
    )


@pytest.mark.parametrize(
    ("data", "words"),
    [
        (TABLE.encode("cp1252"), "line 2 is not UTF-8"),
        (TABLE.replace(",", "\t").encode("utf-16"), "line 1 is not UTF-8"),
        (TABLE.replace("1200.25", '"1,200.25"').encode(), "line 2: end_days.*thousands"),
        (GERMAN.replace("1200,25", "1.200").encode(), "line 2: end_days.*thousands"),
        (GERMAN.replace("1,5", "1.5").encode(), "line 2: end_days: found '1200,25'"),
        (GERMAN.replace(";", "\t").encode(), "line 2: start_days.*commas need semicolons"),
        (f"sep=;\n{GERMAN}".encode(), "line 1.*sep=.*first line"),
        (f"Faults\n\n{GERMAN}".encode(), "line 1.*Faults.*lines above"),
        (f"Faults, 2026;;;;;\n\n{GERMAN}".encode(), "line 1.*Faults.*first line"),
        (f"{GERMAN}Total;3,625;;;;\n".encode(), "line 4.*totals"),
        (f"{TABLE}{TABLE}".encode(), "line 4: start_days: found 'start_days'"),
    ],
)
def test_a_trace_that_would_need_a_guess_is_refused_with_the_cause(tmp_path: Path, data: bytes, words: str) -> None:
    (tmp_path / "t.csv").write_bytes(data)
    with pytest.raises(ConfigError, match=words):
        read_trace(tmp_path / "t.csv")
