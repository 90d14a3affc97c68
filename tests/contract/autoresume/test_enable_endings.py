"""However a program with ``lmres.enable`` ends, its last step is saved, and the next start continues it exactly."""

import contextlib
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from lmres.drill.cluster import free_port
from lmres.enabled.reading import RUN_ID, complete_keys
from lmres.gemini.files.layout import scan
from tests.e2e.kit.forked import ForkedProcess, start_python
from tests.support.waiting import until

PROGRAM = """
import os, sys, time
import torch
import torch.distributed as dist
import lmres

END, TOTAL = int(sys.argv[2]), 60
ranks = int(os.environ["WORLD_SIZE"])
torch.manual_seed(int(os.environ["RANK"]))
model = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.BatchNorm1d(8))
if ranks > 1:
    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
session = lmres.enable(model, optimizer, directory=sys.argv[1])
session.add_state("schedule", schedule)
lmres.enabled.files.checkpoint_interval = lambda **_: 16  # however fast this disk is


def update(step, fails=False):
    x = torch.randn(4, 8)
    optimizer.zero_grad()
    (model(x) - x.flip(1)).pow(2).mean().backward()
    if fails:
        raise RuntimeError("a bad batch")
    optimizer.step()
    print("STEP", step + 1, flush=True)
    time.sleep(0.05 if END == -1 and step > 20 else 0)


step = session.resume_step
{loop}
print("FINAL", [tensor.double().sum().item() for tensor in model.state_dict().values()], flush=True)
with torch.no_grad():
    for parameter in model.parameters():
        parameter.zero_()
"""
FOR = "for step in range(step, TOTAL):\n    update(step)\n    schedule.step()\n"
LOOPS = {
    "for": "for step in range(step, END):\n    update(step)\n    schedule.step()",
    "while": "while step < END:\n    update(step)\n    schedule.step()\n    step += 1",
    "break": FOR + "    if step + 1 == END: break",
    "break at the top": FOR.replace("    update", "    if step == END:\n        break\n    update"),
    "epochs": """
for epoch in range(step // 3, END // 3):
    for step in range(3 * epoch, 3 * epoch + 3):
        update(step)
    schedule.step()""",
    "exception before the step": FOR.replace("update(step)", "update(step, fails=step == END < TOTAL)"),
    "exception after the step": FOR + "    if step + 1 == END < TOTAL:\n        raise RuntimeError('a full disk')",
    "one line": "for step in range(step, END): update(step); schedule.step()",
    "generator": """
def steps(first):
    for step in range(first, END):
        update(step)
        if step % 2:
            yield
        schedule.step()
for _ in steps(step):
    pass""",
    "generator without a consumer's loop": """
def steps(first):
    for step in range(first, END):
        update(step)
        schedule.step()
        yield
list(steps(step))""",
    "exit": FOR + "    if step + 1 == END < TOTAL:\n        sys.exit(0)",
}


@contextlib.contextmanager
def started(folder: Path, name: str, end: int, ranks: int = 1) -> Iterator[list[ForkedProcess]]:
    env = {**os.environ, "WORLD_SIZE": str(ranks), "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
    with contextlib.ExitStack() as stack:
        processes = []
        for rank in range(ranks):
            with (folder / f"{name}-{rank}.log").open("wb") as log:
                command = [str(folder / "train.py"), str(folder / name), str(end)]
                process = start_python(command, env | {"RANK": str(rank)}, log.fileno(), log.fileno())
            stack.callback(process.wait, 10)
            stack.callback(process.kill)
            processes.append(process)
        yield processes


def run(folder: Path, name: str, end: int, ranks: int = 1) -> str:
    with started(folder, name, end, ranks) as processes:
        for process in processes:
            process.wait(120)
    return (folder / f"{name}-0.log").read_text()


def final(log: str) -> str:
    (line,) = (line for line in log.splitlines() if line.startswith("FINAL"))
    return line


def newest(place: Path) -> int:
    return complete_keys(scan(place, RUN_ID).copies)[0].step


@pytest.mark.parametrize("loop", LOOPS)
def test_the_last_step_is_saved(tmp_path: Path, loop: str) -> None:
    (tmp_path / "train.py").write_text(PROGRAM.format(loop=LOOPS[loop]))
    clean = final(run(tmp_path, "clean", 60))
    for end in (32, 39) if loop == "for" else (39,):
        log = run(tmp_path, "files", end)
        assert newest(tmp_path / "files") == end, log
        assert f"step {end} is in {tmp_path / 'files'}" in log.splitlines()[-1]
    assert final(run(tmp_path, "files", 60)) == clean


def test_an_iteration_that_fails_before_its_scheduler_is_not_saved(tmp_path: Path) -> None:
    loop = FOR.replace("    schedule", "    assert step + 1 != END or END == TOTAL\n    schedule")
    (tmp_path / "train.py").write_text(PROGRAM.format(loop=loop))
    assert "AssertionError" in run(tmp_path, "files", 39)
    assert final(run(tmp_path, "files", 60)) == final(run(tmp_path, "clean", 60))


@pytest.mark.parametrize(("loop", "ranks"), [("for", 1), ("for", 2), ("one line", 1), ("generator", 1)])
def test_sigterm_ends_all_ranks_after_one_saved_step(tmp_path: Path, loop: str, ranks: int) -> None:
    (tmp_path / "train.py").write_text(PROGRAM.format(loop=LOOPS[loop].replace("END", "TOTAL")))
    log = tmp_path / "files-0.log"
    with started(tmp_path, "files", -1, ranks) as processes:
        for rank, process in enumerate(processes):
            until(lambda: f"STEP {33 + 3 * rank}\n" in log.read_text(), "the step for the signal")  # noqa: B023
            os.kill(process.pid, signal.SIGTERM)
        assert [process.wait(120) for process in processes] == [-signal.SIGTERM] * ranks, log.read_text()
    assert newest(tmp_path / "files") == log.read_text().count("STEP") < 60
    assert final(run(tmp_path, "files", 60, ranks)) == final(run(tmp_path, "clean", 60, ranks))
