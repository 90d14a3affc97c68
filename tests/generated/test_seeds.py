"""A few generated programs end like a run without lmres, and the verdict on real runs notices planted faults."""

import contextlib

import pytest

from tests.e2e.kit.own_faults import OwnFaults
from tests.generated import oracle
from tests.generated.case import CHECKPOINTS, OWN_FAULT, Job, clean_job, describe, write_case
from tests.generated.choices import AXES, PLAIN, draw
from tests.generated.objects.classes import CLASSES
from tests.generated.runner import STRUCK, Runner, Shell
from tests.support import drawn

SEEDS = (505, 24)
"""A setup that clears its folder, two optimizers and early stopping, with a killed worker; and an incomplete checkpoint
on SIGTERM, a validation loader and the automatic interval, with a next job."""


@pytest.mark.default
@pytest.mark.parametrize("seed", SEEDS)
def test_a_program_ends_like_a_run_without_lmres(tmp_path, seed):
    assert not draw(seed).origin.layer, "the default check installs no layer"
    ends_like_a_clean_run(draw(seed), tmp_path)


@pytest.mark.parametrize("seed", drawn.seeds(12))
def test_a_drawn_program_ends_right_or_stops_rightly(tmp_path, seed):
    program = draw(seed)
    result = Runner(origins=[program.origin]).run(program, tmp_path)
    assert result.outcome in ("equal", "stopped"), f"{result}\n{describe(program, tmp_path)}"


@pytest.mark.parametrize("form", ["two_calls", "declared"])
def test_a_program_with_the_two_calls_does_so_too(tmp_path, form):
    ends_like_a_clean_run(draw(0, {"form": form, "optimizers": "critic", "model": "batch_norm"}), tmp_path)


RARE = {
    "an item of a shuffle buffer has its first value by chance": 1149,
    "a command of the setup deletes some outputs on a standby": 1158,
    "a wrapper clears a folder whose log is as small as a flag": 1099,
    "a loop over a thread's batches is left early, and begun again by the resume": 1249,
}


@pytest.mark.parametrize("case", RARE)
def test_a_rare_combination_does_so_too(tmp_path, case):
    ends_like_a_clean_run(draw(RARE[case], PLAIN | {"interval": "7"}), tmp_path)


AFTER_TWO_FAULTS = {
    "a database follows two ranks to numbered folders": 1400033,
    "a retry without the newer checkpoint raises in its warm-up": 1400073,
    "a warm-up deletes a checkpoint that is gone": 1400093,
    "the setup moves away a folder with a file of a lost step": 1500044,
    "a setup fails after moving its folder away": 1500069,
    "a job with a tee and its own newer checkpoint continues from a state that was set aside": 1500121,
    "a job with other arguments is killed after clearing its cache": 1500146,
    "the setup lists and clears a folder with a JSON file that a lost step has replaced": 1600023,
    "a stream begins with other inputs after the program's incomplete checkpoint": 1620176,
    "a checkpoint from the middle of an epoch moves a stream to the start of that epoch": 1640005,
    "the program's newer checkpoint has a module with one more child": 1650107,
    "an exception keeps a stream's position from being compared": 1650125,
    "a worker dies in the next job before it passes the checkpoint of a signal handler": 1660134,
}


@pytest.mark.parametrize("case", AFTER_TWO_FAULTS)
def test_a_recovery_that_is_disturbed_does_so_too(tmp_path, case):
    ends_like_a_clean_run(draw(AFTER_TWO_FAULTS[case]), tmp_path)


@pytest.mark.parametrize("data", ["shuffling_loader", "loader_worker"])
def test_a_batch_that_is_fetched_again_after_a_cleared_cache_has_the_same_noise(tmp_path, data):
    ends_like_a_clean_run(draw(1620072, {"library": "none", "data": data}), tmp_path)


def test_a_retried_setup_with_the_two_calls_takes_the_next_numbered_folder(tmp_path):
    ends_like_a_clean_run(draw(1720123, {"form": "two_calls"}), tmp_path)


MUST_STOP = {
    "a standby with other data has loaded the checkpoint of a program with the two calls": (1710025, "two_calls"),
    "a check raises in every attempt, and the last one restores less": (1600015, "unchanged"),
    "the report of a standby with other data raises": (1600054, "unchanged"),
}


@pytest.mark.parametrize("case", MUST_STOP)
def test_a_run_stops_instead_of_continuing_from_its_own_checkpoint(tmp_path, case):
    seed, form = MUST_STOP[case]
    program = draw(seed, {"form": form})
    result = Runner(origins=[program.origin]).run(program, tmp_path)
    assert result.outcome == "stopped", result


KILLED = PLAIN | {"folder": "rmtree", "checkpoint": "none", "fault": "kill", "point": "step", "interval": "7"}


@pytest.mark.parametrize("fault", ["kill_in_repeated_step", "preemption_in_warm_up"])
def test_a_second_fault_in_the_recovery_changes_nothing(tmp_path, fault):
    ends_like_a_clean_run(draw(1, KILLED | {"second_fault": fault}), tmp_path)


@pytest.mark.parametrize("how", ["pickle", "numpy"])
def test_a_setup_that_skips_to_its_pickled_checkpoint_gets_the_right_batches(tmp_path, how):
    choices = {"format": how, "checkpoint": "complete", "data": "prefetch_thread", "interval": "10"}
    ends_like_a_clean_run(draw(1, KILLED | choices), tmp_path)


def test_a_fault_of_lmres_costs_one_attempt(tmp_path):
    result = ends_like_a_clean_run(draw(1, KILLED | {"own_fault": "raises", "phase": "variables"}), tmp_path)
    assert result.resumes[0] == f"{STRUCK} [2]"


@pytest.mark.parametrize(("own_fault", "outcome"), [("raises_always", "stopped"), ("raises", "unexpected")])
def test_a_stop_passes_only_if_the_seed_expects_it(tmp_path, own_fault, outcome):
    program = draw(1, KILLED | {"own_fault": own_fault, "phase": "models"})
    write_case(program, tmp_path)
    OwnFaults(tmp_path / OWN_FAULT).plant("models", "raises", always=True)
    result = Runner(origins=[program.origin]).run_written(program, tmp_path)
    assert result.outcome == outcome, result


def ends_like_a_clean_run(program, tmp_path):
    result = Runner(origins=[program.origin]).run(program, tmp_path)
    assert result.outcome == "equal", f"{result}\n{describe(program, tmp_path)}"
    assert result.resumed_step, result
    return result


@pytest.mark.parametrize("folder", ["numbered", "backup", "wrapper_tee"])
def test_the_outputs_end_like_those_of_a_run_without_lmres(tmp_path, folder):
    outputs = "sqlite+sqlite_wal+memory_map+best_link+updated_json+small_file_in_place+logging"
    choices = {"folder": folder, "outputs": outputs, "fault": "two_kills", "point": "step", "interval": "3"}
    program = draw(130, PLAIN | choices | {"ranks": "1", "checkpoint": "none"})
    result = Runner().run(program, tmp_path)
    assert result.outcome == "equal", f"{result}\n{describe(program, tmp_path)}"


def test_a_complete_checkpoint_continues_exactly_without_lmres(tmp_path):
    """Otherwise a return to the program's own checkpoint would be blamed for a difference."""
    runner = Runner()
    axes = ("loop", "update", "structure", "state", "optimizers", "stopping")
    libraries = [name for name in CLASSES if not CLASSES[name].layer]
    for seed in range(24):
        choices = {axis: list(AXES[axis])[seed % len(AXES[axis])] for axis in axes}
        choices |= {
            "library": libraries[seed % len(libraries)],
            "second_fault": "none",
            "own_fault": "none",
            "interval": "3",
        }
        choices |= {"data": list(AXES["data"])[seed // 2], "checkpoint": ("complete", "numbered")[seed % 2]}
        program = draw(seed, choices | {"folder": "exist_ok", "outputs": "models", "fault": "kill", "point": "step"})
        case = tmp_path / str(seed)
        write_case(program, case)
        job = clean_job(program, runner.free_ports())
        killed = Job([(env | {"FAULTS": program.faults}, words) for env, words in job.commands])
        with contextlib.closing(Shell(runner, case)) as shell:
            assert set(shell.run(job, "clean")) == {0}, shell.observe("clean").log
            assert -9 in shell.run(killed, "work")
            assert list(case.glob("work/checkpoints/rank0*"))
            assert set(shell.run(job, "work")) == {0}, shell.observe("work").log
            assert oracle.differences(shell.observe("clean"), shell.observe("work")) == [], describe(program, case)


def test_a_real_difference_and_a_damaged_state_are_noticed(tmp_path):
    choices = {"folder": "exist_ok", "ranks": "1", "fault": "kill", "point": "step", "directory": "yes"}
    program = draw(0, PLAIN | choices | {"interval": "3"})
    write_case(program, tmp_path, UNREPEATABLE)
    result = Runner().run_written(program, tmp_path)
    assert result.outcome == "different"
    assert [detail.partition(":")[0] for detail in result.details] == ["process.txt"]

    directory = tmp_path / CHECKPOINTS
    assert oracle.saved_step([directory]) == (50, directory)
    for step in directory.glob("*/step-*"):
        largest = max(step.iterdir(), key=lambda path: path.stat().st_size)
        largest.write_bytes(bytes(largest.stat().st_size))
    assert oracle.saved_step([directory]) is None


UNREPEATABLE = """
import os, sys, torch
sys.path.append(os.path.abspath("../site-packages"))
import faults

model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for step in range(1, 51):
    optimizer.zero_grad()
    model(torch.ones(2)).backward()
    optimizer.step()
    faults.point("step", step)
with open("process.txt", "w") as file:
    file.write(str(os.getpid()))
"""
