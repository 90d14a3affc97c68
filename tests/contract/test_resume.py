"""Run small programs as people write them. A resumed program must end bit for bit like one that was never
interrupted."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.contract.resume_kit import Nursery, Start, Trial


@pytest.mark.parametrize("ranks", [1, 2, 3, 4])
def test_epochs(program: Start, ranks: int) -> None:
    program("epochs.py", ranks=ranks).is_exact(5, 9)


def test_loader_workers(program: Start) -> None:
    program("epochs.py", "--workers", "1", "--epochs", "2", ranks=2).is_exact(5)


def test_cycle(program: Start) -> None:
    program("cycle.py", ranks=2).is_exact(15)


def test_scaler_average_permutation_early_stopping(program: Start) -> None:
    program("averages.py", ranks=2).is_exact(3, 11)


@pytest.mark.parametrize("how", ["--env", "--session", "--print"])
def test_a_program_that_reads_its_resume_step(nursery: Nursery, tmp_path: Path, how: str) -> None:
    Trial(nursery, tmp_path, "env_step.py", how, ranks=2, env={"KIT_SESSION": "1"}).is_exact(9)


@pytest.mark.parametrize("where", ["before", "after", "end", "zeros", "never"])
def test_where_gradients_are_cleared(program: Start, where: str) -> None:
    program("zero_grad.py", where).is_exact(5)


def test_gradients_that_the_loop_drops_first_are_not_stored(program: Start, tmp_path: Path) -> None:
    program("zero_grad.py", "before").recorded(2, 5)
    assert all(b'"grad.' not in (tmp_path / "images" / f"{step}-own0").read_bytes() for step in (2, 5))


def test_gradients_that_outlive_the_head_are_stored_from_the_first_state_on(program: Start, tmp_path: Path) -> None:
    program("zero_grad.py", "never").is_exact(2)
    assert b'"grad.' in (tmp_path / "images" / "2-own0").read_bytes()


@pytest.mark.parametrize("ranks", [2, 3])
def test_no_sync(program: Start, ranks: int) -> None:
    program("no_sync.py", ranks=ranks).is_exact(4)


LOADERS = [
    "plain", "skip", "zip", "prefetch", "ahead", "persistent", "iterable", "iterable_workers", "buckets", "batches",
    "replacement", "weighted", "generator", "generator_workers", "collate", "numpy", "numpy_workers", "curriculum",
    "random_split",
]  # fmt: skip


@pytest.mark.parametrize("kind", LOADERS)
def test_loaders(program: Start, kind: str) -> None:
    program("loaders.py", kind).is_exact(5, 13)


def test_evaluation_between(program: Start) -> None:
    program("evaluates.py").is_exact(7, 20)


@pytest.mark.parametrize("workers", ["0", "1"])
def test_many_evaluations_within_an_epoch(program: Start, workers: str) -> None:
    program("evaluates_often.py", workers).is_exact(29)


def test_batches_that_fail_and_are_skipped(program: Start) -> None:
    program("catches.py").is_exact(9, 21)


def test_steps_are_counted_while_another_thread_saves(program: Start) -> None:
    program("beside.py").is_exact(3, 9)


def test_what_the_program_deletes_or_replaces_is_freed(program: Start) -> None:
    """The program may need the memory at once."""
    clean, *_ = program("drops.py").is_exact(3, 7)
    assert clean.last_words[0].endswith("[0, 0, 0, 0] 0")


def test_evaluation_by_arrays(program: Start) -> None:
    program("metrics.py").is_exact(6, 14)


def test_two_models_in_turn(program: Start) -> None:
    program("gan.py").is_exact(7, 18)


@pytest.mark.parametrize("kind", ["gan", "lbfgs"])
def test_unusual_steps_with_replicas(program: Start, kind: str) -> None:
    program("replicated.py", kind, ranks=2).is_exact(6)


SCHEDULES = ["onecycle", "lambda", "object", "sequential", "chained", "cyclic", "restarts", "swa", "by_hand"]


@pytest.mark.parametrize("kind", SCHEDULES)
def test_schedules(program: Start, kind: str) -> None:
    program("schedules.py", kind).is_exact(6)


MODELS = [
    "tied", "counting", "layerdrop", "output", "averaged", "teacher", "hook", "unfreeze", "freeze", "contrastive",
    "penalty", "queue", "metric",
]  # fmt: skip


@pytest.mark.parametrize("kind", MODELS)
def test_models(program: Start, kind: str) -> None:
    program("models.py", kind).is_exact(9)


def test_files_that_a_program_writes(program: Start) -> None:
    program("writes.py").is_exact(6, 10)


def test_a_project_of_several_files(program: Start) -> None:
    program("project/train.py").is_exact(8)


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
    level, reason = trial.resumed(5, adapter="own_adapters:FailsLater").level
    assert level == "state" and "no such layer" in reason


def test_a_communication_hook_with_a_state_is_reported_as_unprotected(program: Start) -> None:
    recorded = program("groups.py", "hook", ranks=2).live("record", "record")
    assert recorded.codes == [0, 0], recorded.err
    assert "PowerSGDState" in recorded.noted("off")[0][1]
    assert not recorded.noted("captured")


def test_variables_in_many_places(program: Start) -> None:
    program("holds.py").is_exact(5, 10)


@pytest.mark.parametrize("kind", ["turns", "late", "unused", "static"])
def test_order_of_summation(program: Start, kind: str) -> None:
    program("groups.py", kind, ranks=3).is_exact(4)


@pytest.mark.parametrize("kind", ["norms", "inputs", "averaged", "noise", "fused"])
def test_programs_that_read_gradients(program: Start, kind: str) -> None:
    program("gradients.py", kind, ranks=2).is_exact(5)


@pytest.mark.parametrize("kind", ["class", "subclass", "instance", "method", "hooks", "scaled"])
def test_code_around_a_step(program: Start, kind: str) -> None:
    program("steps.py", kind).is_exact(5)


def test_values_that_hooks_and_forwards_change(program: Start) -> None:
    program("hooks.py").is_exact(5)


@pytest.mark.parametrize("kind", ["own", "grad"])
def test_without_an_optimizer(program: Start, kind: str) -> None:
    program("no_optimizer.py", kind).is_exact(5)


@pytest.mark.parametrize("kind", ["once", "twice"])
def test_forwards_that_two_optimizers_share(program: Start, kind: str) -> None:
    program("across.py", kind).is_exact(6)


def test_a_program_that_needs_old_graphs_at_every_step_is_not_protected(program: Start) -> None:
    recorded = program("across.py", "never").live("record", "record")
    assert recorded.codes == [0], recorded.err
    assert "Repeat the forward after that step" in recorded.noted("off")[0][1]


def test_an_own_checkpoint_of_steps_that_changed_nothing(program: Start) -> None:
    program("snapshot.py").is_exact(3, 11)


@pytest.mark.parametrize("kind", ["epochs", "steps"])
@pytest.mark.parametrize("workers", ["0", "1"])
def test_an_own_checkpoint_and_data_in_a_random_order(program: Start, kind: str, workers: str) -> None:
    program("checkpoints.py", kind, workers).is_exact(8, again=["last.pt"])


def test_an_own_checkpoint_and_a_loader_with_a_generator_that_fetches_ahead(program: Start) -> None:
    program("checkpoints.py", "ahead", "0").is_exact(8, 12, again=["last.pt"])


def test_an_own_checkpoint_inside_an_epoch(program: Start) -> None:
    program("checkpoints.py", "place", "0").is_exact(11, again=["last.pt"])


def test_a_newer_checkpoint_that_only_rank_0_loads(program: Start) -> None:
    trial = program("first_rank.py", ranks=2)
    recorded = trial.recorded(7, 12)
    resumed = trial.resumed(7, files=12)
    assert resumed.codes == [0, 0], (resumed.noted("failure"), resumed.err)
    assert resumed.last_words == recorded.last_words
    assert resumed.level[0] == "own_checkpoint"


@pytest.mark.parametrize("kind", ["averages", "cached", "deep", "features", "inference", "rows", "saved", "table"])
def test_tensors_in_unusual_places(program: Start, kind: str) -> None:
    program("keeps.py", kind).is_exact(6)


def test_what_cannot_be_restored_is_compared(program: Start) -> None:
    program("keeps.py", "made").is_state(6, "data.x")


def test_an_exception_from_a_signal_handler_reaches_the_program(program: Start) -> None:
    recorded = program("interrupted.py").recorded()
    assert recorded.out[0].count("preempted") == 1
    assert max(note[1] for note in recorded.noted("captured")) == 8


def test_a_framework_that_runs_the_loop(program: Start) -> None:
    program("redirected.py", ranks=2).is_exact(5)


@pytest.mark.parametrize("where", ["around", "inside"])
def test_a_compiled_model(program: Start, where: str) -> None:
    program("compiled.py", where).is_exact(3)


def test_a_compiled_step(program: Start) -> None:
    """Only record the program, since compiling takes longer than all other tests. No code of lmres may be compiled."""
    recorded = program("compiled.py", "step").recorded()
    assert {note[1] for note in recorded.noted("captured")} >= {3, 4}


def test_a_new_model_for_each_fold(program: Start) -> None:
    program("folds.py").is_exact(3, 9)


def test_averaged_weights(program: Start) -> None:
    program("shadows.py").is_exact(5)


UNUSUAL = [
    "wrapper", "frozen", "closure", "rollback", "skips_bad", "replaced", "evolution", "by_clock", "direct", "lazy",
    "lbfgs", "lbfgs_reads", "scripted", "traced",
]  # fmt: skip


@pytest.mark.parametrize("kind", UNUSUAL)
def test_unusual_loops(program: Start, kind: str) -> None:
    program("unusual.py", kind).is_exact(6)


def test_two_phases(program: Start) -> None:
    """The first step of the second optimizer belongs to the last step of the first optimizer."""
    program("unusual.py", "phases").is_exact(4, 9)


def test_without_seeds_it_continues_as_before_the_restart(program: Start) -> None:
    trial = program("unusual.py", "unseeded")
    recorded = trial.recorded(7)
    assert trial.resumed(7).last_words == recorded.last_words


def test_nothing_is_computed_for_earlier_steps(nursery: Nursery, tmp_path: Path) -> None:
    ledger = tmp_path / "operators"
    Trial(nursery, tmp_path, "counts_work.py", env={"LEDGER": str(ledger)}).is_exact(40)
    assert ledger.read_text() == ""
