"""``lmres update`` in ``mode: quorum``: all replicas switch at the same step, or all return to the old code."""

import os
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest
import torch

from lmres.cli.main import main
from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.replicas import Run, training
from tests.e2e.kit.running import PROGRAMS
from tests.e2e.programs import quorum_updated as program

SYNC_EVERY = 4
POLICIES = {
    "ddp": "",
    "diloco": f"quorum: {{algorithm: diloco, sync_every: {SYNC_EVERY}}}\n",
    "manager": "quorum: {world: dynamic}\n",
}
CHANGE = {"RATE = 0.01": "RATE = 0.03", "SCALE = 1.0": "SCALE = 0.75"}
FAILS_IN_THIRD_STEP = (
    "    sys.calls = getattr(sys, 'calls', 0) + 1\n    assert (rank, sys.calls) != (1, 3), 'a new bug'"
)


def edit(folder: Path, replacements: dict[str, str]) -> None:
    """Write the original program with these replacements."""
    text = Path(program.__file__).read_text()
    for old, new in replacements.items():
        assert old in text
        text = text.replace(old, new)
    (folder / "code").mkdir(exist_ok=True)
    (folder / "code" / "train.py").write_text(text)


@contextmanager
def two_replicas(folder: Path, policy: str) -> Iterator[Run]:
    with training(folder, "a", "b", nnodes="2:2", program=str(folder / "code" / "train.py"), policy=policy) as run:
        yield run


def command(run: Run, *arguments: str) -> int:
    return main([*arguments, "--rdzv-endpoint", run.agents.endpoint, "--rdzv-id", run.agents.run_id, "--wait=180"])


def last_old_step(run: Run) -> int:
    """Return the step after which both replicas switched to ``CHANGE``."""
    (first,) = {next(note["step"] for note in run.notes(rank) if note["scale"] == 0.75) for rank in range(2)}
    return int(first) - 1


def expected_digests(steps: int, changed_after: int, *, is_diloco: bool) -> Iterator[list[str]]:
    """Train both replicas without lmres and without a restart, and yield their digests after each step."""
    models = [program.make_model() for _ in range(2)]
    optimizers = [torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9) for model in models]
    pairs = list(zip(models[0].parameters(), models[1].parameters(), strict=True))
    outer: dict[torch.Tensor, tuple[torch.Tensor, torch.Tensor]] = {}
    for step in range(1, steps + 1):
        rate, scale = (0.03, 0.75) if step > changed_after else (0.01, 1.0)
        for rank, model in enumerate(models):
            model.zero_grad()
            (scale * program.loss_of(model, rank, step)).backward()
        if not is_diloco:
            for first, second in pairs:
                first.grad = second.grad = (first.grad + second.grad) / 2
        for optimizer in optimizers:
            optimizer.param_groups[0]["lr"] = rate
            optimizer.step()
        yield [program.digest_of(model) for model in models]

        if is_diloco and step % SYNC_EVERY == 0:
            for first, second in pairs:
                mean = (first.data + second.data) / 2
                value, momentum = outer.setdefault(first, (mean, torch.zeros_like(mean)))
                change = value - mean
                momentum.mul_(0.9).add_(change)
                value.sub_(change.add_(momentum, alpha=0.9), alpha=0.7)
                first.data.copy_(value)
                second.data.copy_(value)


def check_bits(run: Run, *, is_diloco: bool = False) -> None:
    """Compare the last execution of every step with a training that makes ``CHANGE`` at the same step."""
    digests = [{note["step"]: note["digest"] for note in run.notes(rank)} for rank in range(2)]
    steps = min(run.notes(rank)[-1]["step"] for rank in range(2))
    steps = min(steps, *map(max, digests))
    for step, expected in enumerate(expected_digests(steps, last_old_step(run), is_diloco=is_diloco), start=1):
        assert [of_rank.get(step) for of_rank in digests] == expected, f"step {step}"


def check_together(run: Run, *lost: object) -> None:
    """End the run, in which both replicas must have the same state and run ``CHANGE``."""
    run.stop()
    assert all(node.wait_exit() == 0 for node in run.agents.nodes.values() if node not in lost)
    assert run.notes(0)[-1]["digest"] == run.notes(1)[-1]["digest"]
    assert [run.notes(rank)[-1]["scale"] for rank in range(2)] == [0.75, 0.75]


@pytest.mark.parametrize("kind", POLICIES)
def test_replicas_change_their_code_together(tmp_path: Path, kind: str, capsys: pytest.CaptureFixture[str]) -> None:
    edit(tmp_path, {})
    with two_replicas(tmp_path, POLICIES[kind]) as run:
        run.pid(1)
        edit(tmp_path, {"SCALE = 1.0": "SCALE = 3.0", "    pass": FAILS_IN_THIRD_STEP})
        assert command(run, "update") == 1
        assert "a new bug" in capsys.readouterr().out
        edit(tmp_path, {"rows.sin()": "rows.cos()"})
        assert command(run, "update", "--same") == 1
        assert "does not repeat" in capsys.readouterr().out
        edit(tmp_path, {"rows.sin()": "torch.sin(rows)"})
        assert command(run, "update", "--same") == 0

        edit(tmp_path, CHANGE)
        old_pid = run.pid(0)
        assert command(run, "update") == 0
        assert "lr of optimizer 0" in capsys.readouterr().out
        run.wait_steps(1, 2 * SYNC_EVERY)
        assert last_old_step(run) == max(note["step"] for note in run.notes(0) if note["pid"] == old_pid)
        check_bits(run, is_diloco=kind == "diloco")

        edit(tmp_path, {"SCALE = 1.0": "SCALE = ("})
        survivor, victim = run.pid(0), run.pid(1)
        os.kill(victim, signal.SIGKILL)
        wait_until("the new worker", lambda: run.pid(1) != victim)
        if kind == "ddp":
            assert command(run, "rehearse") == 0
        run.wait_steps(1, SYNC_EVERY)
        assert run.pid(0) == survivor and run.notes(1)[-1]["scale"] == 0.75
        if kind != "diloco":  # whose replicas differ between two averages
            check_together(run)


def test_shards_that_do_not_fit_the_new_code_are_kept_for_the_old(tmp_path: Path) -> None:
    script = tmp_path / "code" / "train.py"
    script.parent.mkdir()
    script.write_text((PROGRAMS / "quorum_managed.py").read_text())
    with two_replicas(tmp_path, POLICIES["manager"]) as run:
        pids = run.pid(0), run.pid(1)
        script.write_text(script.read_text().replace('"256"', '"128"'))
        assert command(run, "update") == 1
        run.wait_back(0, *pids)
        steps = [note["step"] for note in run.notes(0)]
        assert steps == list(range(steps[0], steps[-1] + 1))


@pytest.mark.parametrize("lost_replica", [0, 1])
def test_a_host_is_lost_during_an_update(tmp_path: Path, lost_replica: int) -> None:
    """The other replica continues with the old code. It can be updated alone only if it has rank 0."""
    edit(tmp_path, {})
    with ThreadPoolExecutor() as pool, two_replicas(tmp_path, "") as run:
        other = 1 - lost_replica
        old_pid = run.pid(lost_replica)
        lost = run.holder(old_pid)
        edit(tmp_path, CHANGE)
        (tmp_path / "notes" / "hold").touch()
        update = pool.submit(command, run, "update")
        lost.wait_event("generation_started", generation=2)
        lost.kill_node()
        (tmp_path / "notes" / "hold").unlink()
        assert update.result() == 1
        wait_until("the old code", lambda: len({note["pid"] for note in run.notes(other) if note["scale"] == 1}) > 1)
        steps = [note["step"] for note in run.notes(other) if note["scale"] == 1]
        assert steps == list(range(1, len(steps) + 1))

        if lost_replica == 0:
            assert command(run, "update") == 1
            run.agents.start("c").wait_event("generation_started")
            assert command(run, "update") == 0  # while replica 0 is healing
        else:
            assert command(run, "update") == 0
            edit(tmp_path, {"SCALE = 1.0": "SCALE = 5.0"})
            run.agents.start("c")
        run.wait_back(lost_replica, old_pid)
        check_together(run, lost)


@pytest.mark.parametrize("kind", ["ddp", "manager"])
def test_failed_replicas_wait_for_an_update(tmp_path: Path, kind: str) -> None:
    """One host is replaced during the wait, so its replica starts the new code from the other's snapshot."""
    bug = {"    pass": "    assert step != 25, 'an old bug'"}
    edit(tmp_path, bug)
    policy = "recovery: {wait_for_update_s: 600, no_progress_limit: 1}\ncheckpoint: {interval_steps: 10}\n"
    with two_replicas(tmp_path, POLICIES[kind] + policy) as run:
        lost = run.holder(run.pid(1))
        lost.wait_event("waiting_for_update")
        edit(tmp_path, {**bug, "rows.sin()": "torch.sin(rows)"})
        assert command(run, "update") == 1

        lost.kill_node()
        wait_until("the loss", lambda: run.agents.all_events("fault_detected", failure_class="node_lost"))
        run.agents.start("c").wait_event("agent_joined")
        edit(tmp_path, CHANGE)
        assert command(run, "update") == 0
        assert last_old_step(run) > 0
        check_bits(run)
        check_together(run, lost)
