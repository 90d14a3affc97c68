"""A loop that cannot be sought is known before a failure, and a program that has not arrived has not resumed."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from tests.contract.resume_kit import PROGRAMS, Start

UNSOUGHT = [
    ("no_source", "has no source"),
    ("map", "map makes the steps"),
    ("recursion", "recurse calls itself"),
    ("opaque", "seen (a HASH)"),
]


@pytest.mark.parametrize(("kind", "says"), UNSOUGHT)
def test_it_is_named_at_the_first_capture_and_continues_all_the_same(program: Start, kind: str, says: str) -> None:
    trial = program("unsought.py", kind)
    recorded = trial.recorded(5)
    told = recorded.noted("unsought")
    assert len(told) == 1 + (kind == "recursion"), "the first step shows only that there is no loop"
    assert says in told[-1][1]
    assert recorded.notes[0].index(told[0]) < recorded.notes[0].index(recorded.noted("captured")[0])
    resumed = trial.resumed(5)
    level, reason = resumed.level
    assert level == "state" and says in reason
    assert resumed.last_words == recorded.last_words


def test_a_plain_loop_is_not_named(program: Start) -> None:
    assert program("unsought.py", "plain").recorded().noted("unsought") == []


LOOP = "    while step < 10:\n        train()\n"
EDITS = {
    "has made a step": "    def rounds():\n        while step < 10:\n            train()\n\n    rounds()\n",
    "has ended": "    sys.exit(0)\n",
}


@pytest.mark.parametrize("says", EDITS)
def test_a_program_that_has_not_arrived_fails(program: Start, tmp_path: Path, says: str) -> None:
    script = Path(shutil.copy(PROGRAMS / "unsought.py", tmp_path))
    trial = program(str(script), "plain")
    trial.recorded(5)
    script.write_text(script.read_text().replace(LOOP, EDITS[says]))
    life = trial.resumed(5)
    ((_, message, kind),) = life.noted("failure")
    assert life.codes == [1] and kind == "ResumeError" and f"{says} before it was back at step 5" in message
    assert not any(map(life.noted, ("restored", "returned", "captured")))
    if says == "has made a step":  # the last attempt needs no loop
        last = trial.live("resume", "last", step=5, images=tmp_path / "images", settings={"direct": True})
        assert last.level[0] == "state" and last.noted("captured")[0][1] == 6 and last.last_words[0].endswith(" 10")
