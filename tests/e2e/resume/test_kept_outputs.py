"""After a recovery the program's output folder ends like that of a clean run, whatever its setup does to it."""

import contextlib
import shlex
import signal
import sqlite3
import uuid
from pathlib import Path

import pytest
import torch

from tests.e2e.kit.prefixed import WAIT_S, Shell
from tests.e2e.kit.running import PROGRAMS

PROGRAM = PROGRAMS / "fresh_outputs.py"
IN_PYTHON = "shutil.rmtree('out', ignore_errors=True)"
IN_SHELL = "os.system('rm -rf out')"
ONE_BY_ONE = "os.system('rm -f out/*.pt out/*/*.json out/*.db')"
WRAPPER = f'#!/bin/sh\nrm -rf out\nexec python {PROGRAM} "$@"\n'


def contents(path: Path) -> object:
    if path.is_symlink():
        return path.readlink()
    if path.is_dir():
        return "a folder"
    if path.suffix == ".pt":
        return {name: tensor.tolist() for name, tensor in torch.load(path).items()}
    if path.suffix == ".db":
        with contextlib.closing(sqlite3.connect(path)) as database:
            return database.execute("select * from epochs").fetchall()
    lines = path.read_text().splitlines()
    return list(dict.fromkeys(lines))  # the lines of lost steps may be there twice


def outputs(shell: Shell) -> dict[str, object]:
    found = {str(path.relative_to(shell.folder)): contents(path) for path in sorted(shell.folder.glob("out/**/*"))}
    assert found.pop("out/pid") == contents(shell.folder / "last_pid"), "a file that only the setup writes is new"
    assert not list(shell.folder.parent.rglob(".lmres-stash*"))
    return found


@pytest.fixture(scope="module")
def clean(tmp_path_factory: pytest.TempPathFactory) -> dict[str, object]:
    with Shell(tmp_path_factory.mktemp("clean") / "run", is_forked=True) as shell:
        assert shell.run(f"torchrun --standalone {PROGRAM} pass") == [0]
        found = outputs(shell)
    assert found["out/best.pt"] == Path("model-1.pt") and "out/model-0.pt" not in found
    return found


def prefixed(shell: Shell, command: str, policy: str = "", options: str = "") -> str:
    (shell.folder / "policy.yaml").write_text(f"schema_version: 1\ncheckpoint: {{interval_steps: 1}}\n{policy}")
    (shell.folder / "wrapper.sh").write_text(WRAPPER)
    (shell.folder / "wrapper.sh").chmod(0o755)
    return f"lmres run --policy policy.yaml {options} -- torchrun {command}"


@pytest.mark.parametrize(
    ("command", "policy", "env"),
    [
        pytest.param(f"{PROGRAM} {shlex.quote(IN_PYTHON)}", "", {"FAILS_IN": "2"}, id="python and a failed attempt"),
        pytest.param(f"{PROGRAM} {shlex.quote(ONE_BY_ONE)}", "", {}, id="one by one"),
        pytest.param("--no-python ./wrapper.sh pass", "", {"JOURNAL": "wal"}, id="wrapper"),
        pytest.param(
            f"{PROGRAM} {shlex.quote(IN_PYTHON)}", "workers: {resume: declared}", {"DECLARED": "1"}, id="declared"
        ),
    ],
)
def test_a_setup_that_clears_its_folder_loses_nothing(tmp_path, clean, command, policy, env):
    with Shell(tmp_path / "run", is_forked=True) as shell:
        assert shell.run(prefixed(shell, command, policy), KILLS="25 45", **env) == [0]
        assert len(shell.events("recovery_completed")) == 2
        assert outputs(shell) == clean


def test_each_rank_gets_its_open_files_back_after_a_shell_has_cleared_the_folder(tmp_path, clean):
    with Shell(tmp_path / "run", is_forked=True) as shell:
        line = prefixed(shell, f"--nproc-per-node=2 {PROGRAM} {shlex.quote(IN_SHELL)}")
        assert shell.run(line, KILLS="35") == [0]
        assert outputs(shell) == clean | {"out/rank1.log": clean["out/rank0.log"]}


def test_the_next_job_gets_the_outputs_that_its_wrapper_deletes(tmp_path, clean):
    with Shell(tmp_path / "run", is_forked=True) as shell:
        line = prefixed(shell, "--no-python ./wrapper.sh pass", options="--checkpoints states --id again")
        first = shell.start(line, CRAWLS_FROM="32")
        shell.wait_for("crawling")
        first.send_signal(signal.SIGTERM)
        assert first.wait(WAIT_S) != 0
        assert shell.run(line) == [0]
        assert shell.events("checkpoint_restored")[-1]["step"] >= 32
        assert outputs(shell) == clean


def test_a_run_that_ends_in_its_setup_leaves_the_outputs_of_the_loop(tmp_path, clean):
    with Shell(tmp_path / "run", is_forked=True) as shell:
        line = prefixed(shell, f"{PROGRAM} {shlex.quote(IN_SHELL)}")
        assert shell.run(line, KILLS="45", FAILS_IN="2 3 4 5 6") != [0]
        for name in ("out/best.pt", "out/model-3.pt", "out/epoch0/eval.json"):
            assert contents(shell.folder / name) == clean[name]
        assert contents(shell.folder / "out/metrics.db") == clean["out/metrics.db"][:-1]
        assert not list(tmp_path.rglob(".lmres-stash*"))


def test_a_retried_setup_does_not_reset_the_link_to_the_best_model(tmp_path, clean):
    """The second attempt fails on the folder. The third does not see it, and creates the link again."""
    setup = "os.mkdir('out'); os.system('rm -f out/metrics.db')"
    with Shell(tmp_path / "run", is_forked=True) as shell:
        assert shell.run(prefixed(shell, f"{PROGRAM} {shlex.quote(setup)}"), KILLS="25 45") == [0]
        assert [each["generation"] for each in shell.events("recovery_completed")] == [3, 4]
        assert outputs(shell) == clean


SHARED_MEMORY = """
from multiprocessing import resource_tracker, shared_memory
os.system('rm -rf out; stat -c "the segment has %h links" /dev/shm/$SEGMENT; rm -f /dev/shm/$SEGMENT')
segment = shared_memory.SharedMemory(os.environ["SEGMENT"], create=True, size=8)
resource_tracker.unregister(segment._name, "shared_memory")
"""


def test_a_segment_of_shared_memory_is_no_output(tmp_path, clean):
    name = f"lmres-test-{uuid.uuid4().hex}"
    segment = Path("/dev/shm", name)
    try:
        with Shell(tmp_path / "run", is_forked=True) as shell:
            assert shell.run(prefixed(shell, f"{PROGRAM} {shlex.quote(SHARED_MEMORY)}"), KILLS="25", SEGMENT=name) == [
                0
            ]
            assert "the segment has 1 links" in shell.log, "a stash would have a second link"
            assert list(segment.parent.glob(f"{name}*")) == [segment]
            assert outputs(shell) == clean
    finally:
        segment.unlink(missing_ok=True)


SCHEDULED = """
import os, select, sys, torch
torch.distributed.init_process_group("gloo")
data = torch.utils.data.TensorDataset(torch.ones(40, 4))
loader = torch.utils.data.DataLoader(data, 2, sampler=torch.utils.data.DistributedSampler(data))
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
os.makedirs("out", exist_ok=True)
ranks = torch.distributed.get_world_size()
total_steps = 3 * len(loader)
step = 0
for epoch in range(3):
    for (x,) in loader:
        optimizer.param_groups[0]["lr"] = 0.1 * (1 - step / total_steps)
        model(x).sum().backward()
        optimizer.step()
        step += 1
        if step % 5 == 0 and torch.distributed.get_rank() == 0:
            torch.save([ranks, step], f"out/model-{step}.pt")
            torch.save([ranks, step], "out/last.pt")
            with open("out/draft", "w") as file:
                file.write(str([ranks, step]))
            os.replace("out/draft", f"out/eval-{step}.txt")
        if ranks == 1 and step >= 31:
            print("crawling", flush=True)
        select.select([], [], [], 1 if ranks == 1 and step >= 31 else 0.02)
torch.distributed.destroy_process_group()
"""


def test_more_ranks_overwrite_no_numbered_file(tmp_path):
    with Shell(tmp_path / "run", is_forked=True) as shell:
        (shell.folder / "train.py").write_text(SCHEDULED)
        line = "lmres run --checkpoints states --id grows -- torchrun --nproc-per-node={} train.py"
        first = shell.start(line.format(1))
        shell.wait_for("crawling")
        first.send_signal(signal.SIGTERM)
        assert first.wait(WAIT_S) != 0
        earlier = [torch.load(path) for path in shell.folder.glob("out/model-*")]
        assert shell.run(line.format(2)) == [0]

        models = [torch.load(path) for path in shell.folder.glob("out/model-*")]
        assert [1, 30] in earlier and [2, 30] in models
        assert sorted(each for each in models if each[0] == 1) == sorted(earlier)
        assert sorted(path.read_text() for path in shell.folder.glob("out/eval-*")) == sorted(map(str, models))
        assert [torch.load(path) for path in shell.folder.glob("out/last*")] == [[2, 30]]


def test_a_program_that_runs_alone_loses_nothing_either(tmp_path, clean):
    with Shell(tmp_path / "run", is_forked=True) as shell:
        line = prefixed(shell, f"{PROGRAM} {shlex.quote(IN_SHELL)}", options="--alone").replace("torchrun", "python")
        assert shell.run(line, KILLS="25") == [0]
        assert outputs(shell) == clean and "failed to keep" not in shell.log
