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
    (told,) = recorded.noted("unsought")
    assert says in told[1]
    assert recorded.notes[0].index(told) < recorded.notes[0].index(recorded.noted("captured")[0])
    resumed = trial.resumed(5)
    level, reason = resumed.level
    assert level == "state" and says in reason
    assert resumed.last_words == recorded.last_words


def test_a_plain_loop_is_not_named(program: Start) -> None:
    assert program("unsought.py", "plain").recorded().noted("unsought") == []


LOOP = "    while step < 10:\n        train()\n"
OTHER_LOOP = "    def rounds():\n        while step < 10:\n            train()\n\n    rounds()\n"


@pytest.mark.parametrize(("edit", "says"), [(OTHER_LOOP, "has made a step"), ("    sys.exit(0)\n", "has ended")])
def test_a_program_that_has_not_arrived_fails(program: Start, tmp_path: Path, edit: str, says: str) -> None:
    script = Path(shutil.copy(PROGRAMS / "unsought.py", tmp_path))
    trial = program(str(script), "plain")
    recorded = trial.recorded(5)
    script.write_text(script.read_text().replace(LOOP, edit))
    life = trial.resumed(5)
    ((_, message, kind),) = life.noted("failure")
    assert life.codes == [1] and kind == "ResumeError" and f"{says} before it was back at step 5" in message
    assert not any(map(life.noted, ("restored", "returned", "captured")))
    if edit == OTHER_LOOP:  # the last attempt needs no loop
        last = trial.live("resume", "last", step=5, images=tmp_path / "images", settings={"direct": True})
        assert last.level[0] == "state" and last.last_words == recorded.last_words
