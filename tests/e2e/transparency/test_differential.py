"""Healthy programs end the same way with lmres as under plain torchrun: exit code, steps, weights, files and warnings.

The policy is the default one. Each pause takes five times the short hang timeout, which is scaled down unless
``LMRES_REAL_LIMITS=1`` is set. The reference run under ``c10d`` has the same pauses, but short ones.
"""

import os
import re
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.device.kit import ON_DEVICE
from tests.e2e.kit.cluster import cluster, free_port
from tests.e2e.kit.forked import start_torchrun
from tests.e2e.kit.running import command_of, ends

IS_REAL = bool(os.environ.get("LMRES_REAL_LIMITS"))
PAUSE_S = 300 if IS_REAL else 7.5
KINDS = ("computing", "native", "child", "file", "socket", "retry", "compiler", "thread", "sleep")
PHASES = ("loader", "forward", "backward", "optimizer", "callback")
RANKS = ("one", "all")
ODD_NUMBERS = (
    "bias_in_setup infinite_buffer negative_loss",
    "bias_after_update nan_buffer zero_loss",
    "frozen_mask skipped_nan_batch huge_loss",
    "overflow",
    "tiny_loss",
)
PAUSE_NOTICE = re.compile(r"rank (\d) has made no training progress for \d+ s at (.*?)\. It ")
ORDINARY = re.compile(
    r"this agent is |the run is protected|the run has succeeded|long wait for other ranks|.* before its first step;"
    r"|.* received SIGUSR2|.* has been exiting for|.*straggler"
)
"""Everything else that lmres logs counts as a warning."""


@dataclass
class Outcome:
    exit_codes: set[int]
    steps: dict[str, list[str]]
    weights: dict[int, str]
    files: dict[str, bytes]
    python_warnings: list[str]


def outcome_of(folder: Path, exit_codes: set[int], log: str) -> Outcome:
    return Outcome(
        exit_codes=exit_codes,
        steps={rank: re.findall(rf"rank {rank} step (\d+)$", log, re.MULTILINE) for rank in "01"},
        weights=ends(folder / "final"),
        files={file.name: file.read_bytes() for file in (folder / "out").iterdir() if file.is_file()},
        python_warnings=sorted(re.findall(r"\S+:\d+: \w*Warning: .*", log)),
    )


def prepare(folder: Path, program: tuple[str, ...], pause_s: float) -> tuple[list[str], dict[str, str]]:
    """Return the command and the environment of a run that writes below this folder."""
    for name in ("out", "final"):
        (folder / name).mkdir(parents=True)
    env = {**ON_DEVICE, "FINAL_DIR": str(folder / "final"), "PAUSE_S": str(pause_s), "STEP_S": "0.02"}
    return command_of(program, str(folder / "out")), env


def under_c10d(folder: Path, program: tuple[str, ...]) -> Outcome:
    command, env = prepare(folder, program, 0.05)
    launch = ["--nproc-per-node=2", "--rdzv-backend=c10d", f"--rdzv-endpoint=127.0.0.1:{free_port()}", *command]
    with (folder / "log").open("ab") as log:
        exit_code = start_torchrun(launch, {**os.environ, **env}, log.fileno()).wait(300)
    assert exit_code == 0, (folder / "log").read_text()
    return outcome_of(folder, {exit_code}, (folder / "log").read_text())


def assert_unharmed(tmp_path: Path, *program: str, mode: str = "restart") -> list[tuple[str, str]]:
    """Compare a run under lmres with one under ``c10d``. Return the rank and the line of each notice of a pause."""
    expected = under_c10d(tmp_path / "c10d", program)
    folder = tmp_path / "lmres"
    command, env = prepare(folder, program, PAUSE_S)
    policy = folder / "policy.yaml"
    policy.write_text(f"schema_version: 1\nmode: {mode}\n")
    imported = () if IS_REAL else ("tests.e2e.kit.fixed_short_timeout",)
    with cluster(folder / "run", nnodes="2:2", program=command, env=env, policy=policy, imported=imported) as run:
        nodes = run.form("a", "b")
        exit_codes = {node.wait_exit(300 + 12 * PAUSE_S) for node in nodes}
        log = "".join(node.log for node in nodes)
        # A rank that pauses again and again is slower than the other one, and a report of that does no harm.
        faults = [fault for fault in run.all_events("fault_detected") if fault["failure_class"] != "straggler"]
        assert faults == []
        assert {plan["action"] for plan in run.all_events("plan_committed")} <= {"start", "stop"}
        assert not run.all_events("protection_off", adapter="scout")
    assert outcome_of(folder, exit_codes, log) == expected
    messages = re.findall(r"\[lmres [\d:]+\] (.*)", log)
    assert [each for each in messages if not PAUSE_NOTICE.match(each) and not ORDINARY.match(each)] == []
    return PAUSE_NOTICE.findall(log)


@pytest.mark.timeout(600 + 12 * PAUSE_S)
@pytest.mark.parametrize("kind", KINDS)
def test_a_pause_of_one_kind_in_each_phase(tmp_path, kind):
    pauses = [f"{kind}:{phase}:{ranks}" for phase in PHASES for ranks in RANKS]
    notices = assert_unharmed(tmp_path, "healthy/pauses.py", "FOLDER", "cpu", *pauses)
    line = next(line for rank, line in notices if rank == "1")
    assert kind == "native" or re.search(r"pauses\.py:\d+ ", line)


@pytest.mark.timeout(600 + 12 * PAUSE_S)
@pytest.mark.parametrize(("mode", "device"), [("restart", "cpu"), ("quorum", "cpu"), ("restart", "cuda")])
def test_a_pause_of_each_kind(tmp_path, mode, device):
    pauses = [f"{kind}:{PHASES[at % len(PHASES)]}:{RANKS[at % 3 // 2]}" for at, kind in enumerate(reversed(KINDS))]
    assert assert_unharmed(tmp_path, "healthy/pauses.py", "FOLDER", device, *pauses, mode=mode)


@pytest.mark.timeout(600 + 12 * PAUSE_S)
@pytest.mark.parametrize("mode", ["restart", "quorum"])
def test_a_loader_worker_retries_and_a_callback_uploads(tmp_path, mode):
    pauses = ("retry:loader_worker:one", "child:callback:one")
    assert assert_unharmed(tmp_path, "healthy/pauses.py", "FOLDER", "cpu", *pauses, mode=mode)


@pytest.mark.timeout(600 + 12 * PAUSE_S)
@pytest.mark.parametrize("mode", ["restart", "quorum"])
def test_a_new_shape_is_compiled_inside_the_backward(tmp_path, mode):
    ((rank, line), *_) = assert_unharmed(tmp_path, "healthy/recompiles.py", mode=mode)
    assert rank == "1"
    assert line.endswith(" compile_backward")


@pytest.mark.parametrize("mode", ["restart", "quorum"])
@pytest.mark.parametrize("oddities", ODD_NUMBERS)
def test_odd_but_valid_numbers(tmp_path, oddities, mode):
    assert_unharmed(tmp_path, "healthy/odd_numbers.py", "FOLDER", *oddities.split(), mode=mode)


@pytest.mark.parametrize(
    ("name", "mode"),
    [
        ("uneven_inputs", "restart"),
        ("renormalized_embedding", "restart"),
        ("renormalized_embedding", "quorum"),
        ("unfrozen_below_ddp", "restart"),
        ("unfrozen_below_ddp", "quorum"),
        ("swapped_on_one_rank", "restart"),
        ("swapped_on_one_rank", "quorum"),
        ("reset_from_the_batch", "restart"),
        ("reset_from_the_batch", "quorum"),
        ("rate_of_each_rank", "restart"),
        ("rate_of_each_rank", "quorum"),
        ("epoch_ended_by_timeout", "quorum"),
        ("averaged_through_data", "restart"),
        ("averaged_through_data", "quorum"),
        ("bypassed_ddp", "restart"),
        ("other_default_device", "quorum"),
        ("clipped_first", "restart"),
        ("checkpoint_on_demand", "restart"),
        ("early_stop_after_a_signal", "restart"),
    ],
)
def test_an_unusual_program(tmp_path, name, mode):
    assert_unharmed(tmp_path, "healthy/unusual.py", "FOLDER", name, mode=mode)


def test_a_write_that_looks_like_corruption_costs_only_one_restart(tmp_path):
    program = ("healthy/unusual.py", "FOLDER", "one_parameter_on_one_rank")
    expected = under_c10d(tmp_path / "c10d", program)
    folder = tmp_path / "lmres"
    command, env = prepare(folder, program, PAUSE_S)
    policy = folder / "policy.yaml"
    policy.write_text("schema_version: 1\n")
    with cluster(folder / "run", nnodes="2:2", program=command, env=env, policy=policy) as run:
        assert {node.wait_exit(300) for node in run.form("a", "b")} == {0}
        assert {event["generation"] for event in run.all_events("generation_started")} == {1, 2}
    assert ends(folder / "final") == expected.weights
