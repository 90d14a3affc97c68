"""Unchanged programs of other training frameworks: a worker is killed, and they end bitwise as if nothing had happened.

The frameworks are in an environment of their own, ``.venv/frameworks``, which ``tests/run.sh`` makes."""

import csv
import os
import pickle
import random
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.contract.autoresume.job_chain_kit import chain
from tests.contract.resume_kit import Nursery, Trial
from tests.e2e.kit.frameworks import (
    COLD,
    IMPORTED,
    MEGATRON_CHECKPOINTS,
    PYTHON,
    TORCHRUN,
    assert_comes_back_exactly,
    assert_megatron_is_replayed,
    assert_megatron_skips_its_checkpoint,
    nursery_with,
    repeat_a_step,
    with_agents,
)
from tests.e2e.kit.running import running


@pytest.fixture(scope="module")
def nursery() -> Iterator[Nursery]:
    with nursery_with([module for modules in IMPORTED.values() for module in modules]) as found:
        yield found


@pytest.mark.parametrize(
    "words",
    [
        "with_megatron.py --tensor=2",
        "with_torchtitan.py --folder=FOLDER/outputs",
    ],
)
def test_comes_back_exactly(nursery: Nursery, tmp_path: Path, words: str) -> None:
    assert_comes_back_exactly(nursery, tmp_path, words)


@pytest.mark.parametrize(
    "program", [("with_deepspeed.py", "FOLDER", "--stage=3"), ("with_lightning.py", "FOLDER")], ids=" ".join
)
def test_comes_back_after_a_worker_and_a_node(nursery: Nursery, tmp_path: Path, program: tuple[str, ...]) -> None:
    chance = random.Random(str(program))
    with with_agents(nursery, tmp_path, program, env={"HOLD_AT": "6", "HOLD_AGAIN_AT": "12"}) as run:
        run.lose_both_before_the_holds(chance)


def test_replicas_go_on_without_the_first_one(tmp_path: Path) -> None:
    """Lightning asks rank 0 before each batch whether to go on."""
    program = ("with_lightning.py", "FOLDER")
    with running(tmp_path, *program, python=str(PYTHON), preload=False, policy=f"mode: quorum\n{COLD}") as run:
        run.cluster.form("a", "b")
        run.wait_steps(3)
        first = next(node for node in run.cluster.nodes.values() if "rank 0 step" in node.log)
        os.kill(first.worker_pids(1)[0], signal.SIGKILL)
        assert [node.wait_exit() for node in run.cluster.nodes.values()] == [0, 0], run.logs()
        assert [event["node_id"] for event in run.cluster.all_events("generation_started", generation=2)] == [
            first.name
        ]


def test_the_trainer_continues_after_its_evaluation_and_its_checkpoint(nursery: Nursery, tmp_path: Path) -> None:
    program, policy = ("with_transformers.py", "FOLDER", "--stock"), "workers: {warm: false}\n"
    with with_agents(nursery, tmp_path, program, policy=policy, env={"HOLD_AT": "14"}) as run:
        run.kill_when_held("a", "b")
        run.assert_bitwise()
        run.assert_lost_at_most(2)
        assert run.cluster.all_events("resume_degraded") == []


# -- without agents: all programs return to a step, and meet files that they wrote in a later one ----------------------


def test_fabric_repeats_a_step_and_its_layers_are_replayed(nursery: Nursery, tmp_path: Path) -> None:
    recorded = repeat_a_step(Trial(nursery, tmp_path, "with_fabric.py", ".", ranks=2, env=TORCHRUN), files=6)
    assert recorded.noted("replays") == [["replays", 5, 5, ""]] * 2


def test_a_throughput_monitor_does_not_count_the_warm_up_iteration(nursery: Nursery, tmp_path: Path) -> None:
    repeat_a_step(Trial(nursery, tmp_path, "with_throughput.py"), files=6)


@pytest.mark.parametrize("words", MEGATRON_CHECKPOINTS)
def test_megatron_skips_its_own_checkpoint(nursery: Nursery, tmp_path: Path, words: str) -> None:
    assert_megatron_skips_its_checkpoint(nursery, tmp_path, words)


def test_megatron_repeats_a_step_and_its_linear_layers_are_replayed(nursery: Nursery, tmp_path: Path) -> None:
    assert_megatron_is_replayed(nursery, tmp_path)


def test_torchtitan_does_not_read_what_the_restore_overwrites(nursery: Nursery, tmp_path: Path) -> None:
    arguments = (f"--folder={tmp_path}/own", "--steps=8", "--defer")
    trial = Trial(nursery, tmp_path, "with_torchtitan.py", *arguments, ranks=2, env=TORCHRUN)
    recorded = trial.recorded(6)
    shutil.rmtree(tmp_path / "own/checkpoint/step-8")
    older = tmp_path / "own/checkpoint/step-4"
    items = pickle.loads((older / ".metadata").read_bytes()).storage_data
    merged = ("wq.weight", "wk.weight", "wv.weight")  # it computes its fused weights from these
    large = [each for index, each in items.items() if each.length > 1 << 15 and not index.fqn.endswith(merged)]
    for each in large:  # a read of these would fail
        with (older / each.relative_path).open("r+b") as file:
            file.seek(each.offset)
            file.write(bytes(each.length))
    resumed = trial.resumed(6)
    assert large and resumed.codes == [0, 0], (resumed.noted("failure"), resumed.err)
    assert (resumed.level, resumed.last_words) == (("exact", ""), recorded.last_words)
    assert trial.live("clean", "plain").codes != [0, 0]


def test_torchtitans_data_loader_resumes_twice(nursery: Nursery, tmp_path: Path) -> None:
    numbers = list(range(6))
    assert Trial(nursery, tmp_path, "stateful_loader.py").recorded().last_words == [f"FINAL {numbers} {numbers}"]


@pytest.mark.parametrize("program", ["with_transformers.py . --wide --no-workers", "with_lightning.py . --wide"])
def test_a_restored_process_is_restored_again(nursery: Nursery, tmp_path: Path, program: str) -> None:
    trial = Trial(nursery, tmp_path, *program.split(), ranks=2, env=TORCHRUN)
    recorded = trial.recorded(13)
    for step, keep in ((13, [18]), (18, [])):
        resumed = trial.resumed(step, keep=keep)
        assert resumed.codes == [0, 0], (resumed.noted("failure"), resumed.err)
        assert (resumed.level, resumed.last_words) == (("exact", ""), recorded.last_words)


def test_tensorboard_is_purged_only_where_no_other_event_is_hidden(nursery: Nursery, tmp_path: Path) -> None:
    trial = Trial(nursery, tmp_path, "shared_boards.py")
    assert trial.recorded(5, 8).last_words[0].endswith("[]")
    resumed = trial.resumed(5, files=8)
    assert resumed.last_words[0].endswith("['alone', 'silent', 'earlier']"), (resumed.last_words, resumed.err)


def test_returns_to_the_step_of_its_own_checkpoint(nursery: Nursery, tmp_path: Path) -> None:
    program = ("with_deepspeed.py", ".", "--stage=3", "--load")  # it saves after step 6
    repeat_a_step(Trial(nursery, tmp_path, *program, env=TORCHRUN), step=6, files=6)


@pytest.mark.parametrize(
    "options",
    [
        "--flush=4",  # a row waits in memory at the restored step
        "--flush=8",  # only lost steps have written
        "--flush=8 --save=3",  # they also wrote rows that are not repeated
        "--no-steps",
        "--no-steps --save=9",  # the program's checkpoint is newer, so no row is repeated
    ],
)
def test_lightnings_table_has_each_row_once(nursery: Nursery, tmp_path: Path, options: str) -> None:
    trial = Trial(nursery, tmp_path, "lightning_table.py", *options.split())
    recorded = trial.recorded(5, 9)
    resumed = trial.resumed(5, files=9)
    assert resumed.codes == [0], (resumed.noted("failure"), resumed.err)
    assert resumed.last_words == recorded.last_words


def test_lightnings_table_loses_no_row_if_its_steps_are_counted_anew(nursery: Nursery, tmp_path: Path) -> None:
    trial = Trial(nursery, tmp_path, "lightning_table.py", "--no-steps", "--flush=8", "--save=3")
    lives = trial.recorded(5, 9), trial.resumed(5, files=9)
    tables = [life.files[0]["logs/lightning_logs/version_0/metrics.csv"].decode().splitlines() for life in lives]
    before, after = ({row["loss"] for row in csv.DictReader(table)} for table in tables)
    assert after == before


def test_tensorboard_shows_each_step_once_in_a_new_folder(nursery: Nursery, tmp_path: Path) -> None:
    trial = Trial(nursery, tmp_path, "new_board.py")
    trial.recorded(5, 8, env={"OUT": "first"})
    resumed = trial.resumed(5, files=8, env={"OUT": "second"})
    assert resumed.last_words == [f"FINAL {list(range(1, 11))}"], resumed.err


@pytest.mark.parametrize("shape", ["transformers", "transformers saves", "lightning"])
def test_a_chain_of_trainers_that_stop_themselves_by_the_clock_ends_like_one_job(nursery, tmp_path, shape):
    chain(nursery, tmp_path, shape.split()[0], saves="saves" in shape, env=TORCHRUN)


@pytest.mark.parametrize("words", ["with_deepspeed.py . --precision=fp16", "with_megatron.py --half=fp16"])
def test_the_loss_is_read_without_the_scale_of_a_framework(nursery: Nursery, tmp_path: Path, words: str) -> None:
    (_, first, *_), *_ = Trial(nursery, tmp_path, *words.split(), env=TORCHRUN).recorded().noted("losses")
    assert 0.1 < first < 20


def test_one_nan_in_a_trainer_is_undone(nursery: Nursery, tmp_path: Path) -> None:
    """The Trainer is about to save when it is found."""
    program = ("with_transformers.py", "FOLDER", "--subclass", "--no-workers")
    with with_agents(nursery, tmp_path, program, is_forked=True, nnodes="2:2", env={"NAN": "1"}) as run:
        a, _ = run.cluster.form("a", "b")
        run.assert_bitwise()
        assert [plan["failure_class"] for plan in a.events("plan_committed")] == ["none", "bad_numbers"], run.logs()
