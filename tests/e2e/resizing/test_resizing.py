"""An unchanged program continues on another number of ranks: new jobs from files, and many layouts without agents."""

import math
import re
from pathlib import Path
from typing import Any

import pytest

from lmres.errors import ExitCode
from lmres.gemini.files import layout
from lmres.gemini.protocol.inventory import complete_checkpoints
from tests.contract.autoresume.resize_kit import Job, draws, lines
from tests.contract.resume_kit import COMMON, Nursery
from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.frameworks import IMPORTED, TORCHRUN, nursery_with
from tests.e2e.kit.running import Run, running


@pytest.fixture
def job(nursery: Nursery, tmp_path: Path) -> Job:
    return Job(nursery, tmp_path)


@pytest.mark.parametrize(
    "chain",
    [
        [(4, "hsdp"), (3, "hsdp --replicas 1"), (4, "hsdp --replicas 4")],
        [(3, "fsdp2"), (1, "plain"), (2, "fsdp2")],
        [(2, "ddp"), (1, "plain"), (3, "ddp")],
        [(2, "tp"), (3, "tp"), (2, "fsdp2")],
        [(4, "fsdp2+tp"), (2, "fsdp2+tp"), (4, "fsdp2+tp")],
    ],
    ids=lambda chain: " to ".join(f"{layout} {ranks}" for ranks, layout in chain),
)
def test_the_state_is_equal_to_the_bit_at_each_change(job: Job, chain: list[tuple[int, str]]) -> None:
    (ranks, layout), *later = chain
    life = job.trained(ranks, *layout.split(), "--steps", "7", keep=2)
    for step, (ranks, layout) in zip((2, 4), later, strict=True):
        life = job.resized(life, ranks, *layout.split(), "--steps", "7", step=step, keep=step + 2)
        assert ";" not in life.level[1]


@pytest.mark.parametrize("workers", ["0", "1"])
def test_epochs_get_the_length_of_the_new_ranks(job: Job, workers: str) -> None:
    """Step 28 is the fourth of 8 in the last epoch, which now has 12."""
    arguments = ("ddp", "--epochs", "4", "--workers", workers)
    clean = [line.split()[1] for line in lines(job.trained(2, *arguments), "BATCH").values()]
    three = job.trained(3, *arguments, keep=27)
    two = job.resized(three, 2, *arguments, step=27, keep=31)
    assert [line.split()[1] for line in lines(two, "BATCH").values()] == clean[40:]
    assert float(lines(two, "RATE")[27]) == pytest.approx(0.005 * (1 + math.cos(math.pi * 40 / 48)))
    again = job.trained(2, *arguments, step=31)
    assert again.level == ("exact", "") and again.last_words == two.last_words


def test_a_loop_ends_with_its_epochs_also_if_these_have_fewer_steps_than_are_done(job: Job) -> None:
    job.trained(2, "ddp", "--epochs", "1", keep=10)
    assert list(lines(job.trained(3, "ddp", "--epochs", "1", step=10), "BATCH")) == [10, 11]


def test_a_program_that_ends_early_on_fewer_ranks_is_not_taken_for_a_refusal(job: Job) -> None:
    """A refusal would give the state up at once, and for good."""
    job.trained(2, "ddp", "--epochs", "2", keep=15)
    assert [note[2] for note in job.life(1, "ddp", "--epochs", "1", step=15).noted("failure")] == ["ResumeError"]


def test_ranks_with_one_seed_keep_drawing_the_same_numbers(job: Job) -> None:
    two = job.trained(2, "ddp", "--one-seed", keep=6)
    three = job.resized(two, 3, "ddp", "--one-seed", step=6)
    assert draws(three, 7) == draws(two, 7) and len(draws(three, 6)[0]) == 1


def test_an_added_module_with_shards_is_resharded(job: Job) -> None:
    three = job.trained(3, "fsdp2", "--added", "--steps", "4", keep=3)
    assert ";" not in job.resized(three, 2, "fsdp2", "--added", "--steps", "4", step=3).level[1]


def test_plain_copies_of_shards_are_named(job: Job) -> None:
    four = job.trained(4, "fsdp2", "--local-averages", "--steps", "4", keep=3)
    assert "means" in job.resized(four, 3, "fsdp2", "--local-averages", "--steps", "4", step=3).level[1]


@pytest.mark.parametrize(
    ("layout", "word"),
    [("zero", "ZeroRedundancyOptimizer"), ("experts", "up."), ("fsdp1", "FSDP1"), ("fsdp1_inside", "DTensor")],
)
def test_other_layouts_are_refused(job: Job, layout: str, word: str) -> None:
    job.trained(2, layout, "--steps", "3", keep=2)
    assert word in job.refused(1, "--no-such-option", step=2)[0]


def test_an_optimizer_that_is_sharded_only_now_is_refused(job: Job) -> None:
    job.trained(1, "ddp", "--steps", "3", keep=2)
    assert "optimizer" in job.refused(2, "zero", "--steps", "3", step=2)[0]


def test_a_policy_that_wants_exactness_refuses(job: Job) -> None:
    job.trained(1, "ddp", "--steps", "3", keep=2)
    assert "recovery.accept" in job.refused(2, "ddp", step=2, settings={"accept": "exact"})[0]


def test_a_damaged_shard_is_not_restored(job: Job) -> None:
    job.trained(2, "fsdp2", "--steps", "3", keep=2)
    data = bytearray((job.images / "2-shared1").read_bytes())
    data[5] ^= 1
    (job.images / "2-shared1.damaged").write_bytes(data)
    life = job.life(1, "fsdp2", "--steps", "3", step=2)
    assert [note[2] for note in life.noted("failure")] == ["StateError"] and not life.noted("restored")


def test_a_variable_is_not_left_out_because_its_shards_are_out_of_reach(job: Job) -> None:
    arguments = ("ddp", "--sharded-sums", "--steps", "3")
    job.trained(2, *arguments, keep=2)
    (job.images / "2-own1.away").touch()
    life = job.life(1, *arguments, step=2)
    assert [note[2] for note in life.noted("failure")] == ["ResumeError"] and not life.noted("restored")


def test_a_direct_restore_is_resharded_too(job: Job) -> None:
    three = job.trained(3, "fsdp2", "--steps", "4", keep=3)
    job.resized(three, 2, "fsdp2", "--steps", "4", step=3, settings={"direct": True})


# -- with agents -------------------------------------------------------------------------------------------------------


def with_files(folder: Path, ranks: int) -> dict[str, Any]:
    policy = f"checkpoint: {{interval_steps: 1, durable: {{directory: {folder / 'files'}, interval_steps: 4}}}}\n"
    return {"nnodes": "1:1", "nproc": ranks, "policy": policy, "run_id": "resized"}


def states(run: Run) -> dict[int, str]:
    found = (re.findall(r"^STATE (\d+) (\w+)$", node.log, re.MULTILINE) for node in run.cluster.nodes.values())
    return {int(step): digest for each in found for step, digest in each}


def lose_after_files(run: Run, folder: Path, step: int) -> None:
    """Kill the whole job, once it has written a step after this one."""

    def is_written() -> bool:
        found = complete_checkpoints(layout.scan(folder / "files", "resized").copies)
        return any(key.step > step for key in found)

    wait_until(f"the files of a step after {step}", is_written)
    run.wait_steps(2)
    run.active()[0].kill_node()


def test_new_jobs_continue_from_files_with_4_ranks_then_3_then_4(tmp_path: Path) -> None:
    before: dict[int, str] = {}
    for number, ranks in enumerate((4, 3, 4)):
        program = ("resized.py", "fsdp2", "--steps", "100000")
        with running(tmp_path / str(number), *program, **with_files(tmp_path, ranks)) as run:
            (node,) = run.cluster.form("a")
            step = run.cluster.all_events("plan_committed")[0]["recovery_step"]
            lose_after_files(run, tmp_path, step)
            if before:
                assert step > 0 and min(states(run).items()) == (step, before[step])
                (lowered,) = run.cluster.all_events("resume_degraded")
                assert (lowered["to"], lowered["step"], lowered["steps_lost"]) == ("state", step, None)
                assert node.log.count("Samples of this epoch") == 1
            before = states(run)


def test_a_new_job_with_a_layout_that_cannot_be_resharded_is_refused(tmp_path: Path) -> None:
    program = ("resized.py", "zero", "--steps", "100000")
    with running(tmp_path / "two", *program, **with_files(tmp_path, 2)) as run:
        run.cluster.form("a")
        lose_after_files(run, tmp_path, 0)
    files = layout.scan(tmp_path / "files", "resized").copies
    with running(tmp_path / "one", *program, **with_files(tmp_path, 1)) as run:
        node = run.cluster.start("a")
        assert node.wait_exit() == ExitCode.BAD_CONFIGURATION, run.logs()
        assert "ZeroRedundancyOptimizer" in node.log and not run.steps()
    assert {each.key for each in layout.scan(tmp_path / "files", "resized").copies} >= set(complete_checkpoints(files))


# -- frameworks --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("program", "modules", "steps"),
    [
        (("with_transformers.py", "--wide", "--stock", "--no-workers"), IMPORTED["with_transformers.py"], 26),
        (("with_lightning.py", "--wide"), IMPORTED["with_lightning.py"], 26),
    ],
    ids=["transformers", "lightning"],
)
def test_a_trainer_continues_on_fewer_ranks(
    tmp_path: Path, program: tuple[str, ...], modules: tuple[str, ...], steps: int
) -> None:
    """The two ranks are in their second epoch. One rank continues in that epoch."""
    with nursery_with(modules) as nursery:
        job, arguments = Job(nursery, tmp_path, COMMON / program[0], **TORCHRUN), (str(tmp_path / "out"), *program[1:])
        job.trained(2, *arguments, keep=18)
        one = job.trained(1, *arguments, step=18, keep=22)
        assert one.level[0] == "state" and ";" not in one.level[1]
        again = job.trained(1, *arguments, step=22)
        assert again.level == ("exact", "")
        assert again.last_words[0].split()[:5] == one.last_words[0].split()[:5]
        assert int(one.last_words[0].split()[4]) == steps
