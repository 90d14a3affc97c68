"""What a resumed program does besides ending like a clean run, which ``tests/corpus`` checks."""

from pathlib import Path

import pytest

from tests.contract.resume_kit import Nursery, Start, Trial
from tests.corpus.row import PROGRAMS as CORPUS


def test_gradients_that_the_loop_drops_first_are_not_stored(program: Start, tmp_path: Path) -> None:
    program("zero_grad.py", "before").recorded(2, 5)
    assert all(b'"grad.' not in (tmp_path / "images" / f"{step}-own0").read_bytes() for step in (2, 5))


def test_gradients_that_outlive_the_head_are_stored_from_the_first_state_on(program: Start, tmp_path: Path) -> None:
    program("zero_grad.py", "never").is_exact(2)
    assert b'"grad.' in (tmp_path / "images" / "2-own0").read_bytes()


def test_what_the_program_deletes_or_replaces_is_freed(program: Start) -> None:
    """The program may need the memory at once."""
    clean, *_ = program("drops.py").is_exact(3, 7)
    assert clean.last_words[0].endswith("[0, 0, 0, 0] 0")


def test_without_training_nothing_is_captured(program: Start) -> None:
    trial = program("evaluates_only.py")
    recorded = trial.recorded()
    assert recorded.last_words == trial.clean().last_words
    assert recorded.noted("captured") == []


OWN_ADAPTERS = [
    ("nowhere:Adapter", "No module named 'nowhere'"),
    ("own_adapters:Adapter", "has no attribute 'Adapter'"),
    ("own_adapters:OfNoFramework", "not a subclass of lmres.adapters.frameworks.interface.Framework"),
    ("own_adapters:CannotBeCreated", "no licence"),
    ("own_adapters:CannotBeInstalled", "has no attribute 'Trainer'"),
]


@pytest.mark.parametrize(("adapter", "says"), OWN_ADAPTERS, ids=lambda value: str(value).partition(":")[2])
def test_with_an_adapter_that_fails_the_program_trains_on_unprotected(program: Start, adapter: str, says: str) -> None:
    trial = program("zero_grad.py", "before")
    life = trial.live("record", "bad", adapter=adapter)
    assert life.codes == [0] and life.last_words == trial.clean().last_words, life.err
    assert [says in why for _, why in life.noted("off")] == [True], life.noted("off")
    assert life.noted("captured") == []


def test_a_state_is_restored_without_the_adapter_and_then_protection_ends(program: Start) -> None:
    resumed = program("zero_grad.py", "before").is_state(5, "nowhere", adapter="nowhere:Adapter")
    assert ["nowhere" in why for _, why in resumed.noted("off")] == [True]


def test_an_adapter_that_fails_in_the_restore_costs_only_exactness(program: Start) -> None:
    trial = program("zero_grad.py", "before")
    trial.recorded(5, adapter="own_adapters:FailsLater")
    level, reason = trial.resumed(5, adapter="own_adapters:FailsLater", settings={"accept": "any"}).level
    assert level == "state" and "no such layer" in reason


def test_an_attempt_that_cannot_create_an_object_of_the_loop_makes_no_step(program):
    trial = program(str(CORPUS / "late_objects.py"), "local_class")
    trial.recorded(20)
    without_rerun = trial.resumed(20, settings={"failures": 2, "direct": True})
    ((_, message, _),) = without_rerun.noted("failure")
    assert "average" in message and "could not be created again" in message
    assert "step" not in without_rerun.out[0]


def test_a_program_that_needs_old_graphs_at_every_step_is_not_protected(program: Start) -> None:
    recorded = program("across.py", "never").live("record", "record")
    assert recorded.codes == [0], recorded.err
    assert "Repeat the forward after that step" in recorded.noted("off")[0][1]


def test_a_newer_checkpoint_that_only_rank_0_loads(program: Start) -> None:
    trial = program("first_rank.py", ranks=2)
    recorded = trial.recorded(7, 12)
    resumed = trial.resumed(7, files=12)
    assert resumed.codes == [0, 0], (resumed.noted("failure"), resumed.err)
    assert resumed.last_words == recorded.last_words
    assert resumed.level[0] == "own_checkpoint"


@pytest.mark.parametrize("kind", ["saved", "table"])
def test_tensors_in_unusual_places(program: Start, kind: str) -> None:
    program("keeps.py", kind).is_exact(6)


def test_what_cannot_be_restored_is_compared(program: Start) -> None:
    program("keeps.py", "made").is_stopped(6, "data.x", "fixed seed")


def test_an_exception_from_a_signal_handler_reaches_the_program(program: Start) -> None:
    recorded = program("interrupted.py").recorded()
    assert recorded.out[0].count("preempted") == 1
    assert max(note[1] for note in recorded.noted("captured")) == 9


def test_a_compiled_step(program: Start) -> None:
    """Only record the program, since compiling takes longer than all other tests. No code of lmres may be compiled."""
    recorded = program("compiled.py", "step").recorded()
    assert {note[1] for note in recorded.noted("captured")} >= {3, 4}


def test_a_step_inside_a_compiled_graph(program: Start) -> None:
    program("skipped.py", "in_graph").is_exact(4)


def test_nothing_is_computed_for_earlier_steps(nursery: Nursery, tmp_path: Path) -> None:
    ledger = tmp_path / "operators"
    Trial(nursery, tmp_path, "counts_work.py", env={"LEDGER": str(ledger)}).is_exact(40)
    assert ledger.read_text() == ""


@pytest.mark.parametrize(("first", "second"), [(3, 6), (30, 32)])
def test_a_restored_process_counts_what_it_takes_from_a_stream(nursery, tmp_path, first, second):
    trial = Trial(nursery, tmp_path, str(Path(__file__).parents[2] / "corpus/programs/sources.py"), "epochs")
    recorded = trial.recorded(first)
    assert trial.resumed(first, keep=[second]).last_words == trial.resumed(second).last_words == recorded.last_words
