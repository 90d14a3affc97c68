"""A loop that is not seekable is reported before any failure, and a resume counts only at the restore point."""

import shutil
from pathlib import Path

import pytest

from tests.contract.resume_kit import PROGRAMS, Start

UNSOUGHT = [
    ("map", "steps run inside map()"),
    ("recursion", "recurse calls itself"),
    ("opaque", "seen (a HASH)"),
]


@pytest.mark.parametrize(("kind", "says"), UNSOUGHT)
def test_it_is_named_at_the_first_capture_and_continues_only_if_accepted(program: Start, kind: str, says: str) -> None:
    trial = program("unsought.py", kind)
    recorded = trial.recorded(5)
    told = recorded.noted("unsought")
    assert len(told) == 1 + (kind == "recursion"), "the first step shows only that there is no loop"
    assert says in told[-1][1]
    assert recorded.notes[0].index(told[0]) < recorded.notes[0].index(recorded.noted("captured")[0])
    ((_, message, error),) = trial.live("resume", "default", step=5, images=trial.images).noted("failure")
    assert error == "Incomplete" and says in message
    resumed = trial.resumed(5, settings={"accept": "any"})
    level, reason = resumed.level
    assert level == "state" and says in reason
    assert resumed.last_words == recorded.last_words


@pytest.mark.parametrize("kind", ["no_source", "for_without_source"])
def test_a_loop_without_source_gets_its_position_with_the_variables(program: Start, kind: str) -> None:
    trial = program("unsought.py", kind)
    recorded = trial.recorded(5)
    assert not recorded.noted("unsought")
    assert trial.resumed(5).last_words == recorded.last_words


def test_a_plain_loop_is_not_named(program: Start) -> None:
    assert program("unsought.py", "plain").recorded().noted("unsought") == []


LOOP = "    while step < 10:\n        train()\n"
EDITS = {
    "ran an optimizer step": "    def rounds():\n        while step < 10:\n            train()\n\n    rounds()\n",
    "ended": "    sys.exit(0)\n",
}


@pytest.mark.parametrize("says", EDITS)
def test_a_program_that_has_not_arrived_fails(program: Start, tmp_path: Path, says: str) -> None:
    script = Path(shutil.copy(PROGRAMS / "unsought.py", tmp_path))
    trial = program(str(script), "plain")
    trial.recorded(5)
    script.write_text(script.read_text().replace(LOOP, EDITS[says]))
    life = trial.resumed(5)
    ((_, message, kind),) = life.noted("failure")
    assert life.codes == [1] and kind == "ResumeError" and f"{says} before it could resume at step 5" in message
    assert not any(map(life.noted, ("restored", "returned", "captured")))
    if says == "ran an optimizer step":  # the last attempt needs no loop
        last = trial.live("resume", "last", step=5, images=tmp_path / "images", settings={"direct": True})
        assert last.level[0] == "state" and last.noted("captured")[0][1] == 6 and last.last_words[0].endswith(" 10")


@pytest.mark.parametrize("kind", ["numbers", "appends"])
def test_what_a_loop_does_before_its_forward_is_done_once(program: Start, kind: str) -> None:
    program("first_round.py", kind).is_exact(6)


def test_a_restore_at_the_first_forward_replaces_no_checkpoint(program: Start) -> None:
    trial = program("first_round.py", "saves")
    recorded, resumed = trial.recorded(8), trial.resumed(8, settings={"direct": True})
    assert resumed.last_words == recorded.last_words
    assert resumed.files == recorded.files and "replaced2.pt" in resumed.files[0]


def test_other_data_get_no_files_of_the_earlier_data(program: Start, tmp_path: Path) -> None:
    for name in ("first", "second"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "rows").write_text(name)
    trial = program("first_round.py", "reads", str(tmp_path / "first"))
    trial.recorded(6)
    resumed = trial.resumed(6, arguments=["reads", str(tmp_path / "second")], settings={"is_new_job": True})
    assert resumed.codes == [0] and [each.name for each in (tmp_path / "second").iterdir()] == ["rows"]


def test_a_second_phase_with_objects_of_its_own_needs_one_attempt(program: Start) -> None:
    program("second_phase.py").is_exact(9)
