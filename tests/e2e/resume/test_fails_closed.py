"""A restored worker trains only after its checks have passed, whatever fails and whatever the program catches."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import psutil
import pytest

from tests.e2e.kit.cluster import Node, wait_until
from tests.e2e.kit.commands import lmres
from tests.e2e.kit.own_faults import (
    AUTOMATIC_PHASES,
    OWN_FAULTS,
    REFUSAL_PHASES,
    RESUME_PHASES,
    STALL_POLICY,
    Kind,
    OwnFaults,
)
from tests.e2e.kit.running import Run, ends, running
from tests.stories.story import PROMPT_STATUS, Story
from tests.support.messages import mentions

IMPORTED = (*OWN_FAULTS, PROMPT_STATUS, "tests.e2e.kit.short_limits")
FORMS = {"automatic": (), "declared": ("declared",)}
LIMITED_PHASES = ("attach", "fetch", "metadata", "loops", "graph", "batch", "comparison", "vote", "report")
"""The worker ends a stall in these phases itself. In the others, the agent detects a hang."""


def phases_of(form: str) -> list[str]:
    """The phases of the warm-up come last, because a run does without it after a failure there."""
    phases = [phase for phase in RESUME_PHASES if form == "automatic" or phase not in AUTOMATIC_PHASES]
    return sorted(phases, key=lambda phase: {"warm-up": 1, "loops": 2}.get(phase, 0))


def escapes(run: Run) -> list[str]:
    return [path.name for path in run.folder.glob("escaped-*")]


@contextmanager
def job(folder: Path, *arguments: str, files: Path, more: str = "", **settings: Any) -> Iterator[tuple[Run, OwnFaults]]:
    faults = OwnFaults(folder / "faults")
    interval = settings.pop("interval", 1)
    policy = f"checkpoint: {{interval_steps: {interval}, durable: {{directory: {files}}}}}\n{more}"
    settings = {"nnodes": "1:1", **settings, "env": {**faults.env, **settings.get("env", {})}}
    with running(folder, "persistent.py", *arguments, policy=policy, imported=IMPORTED, run_id="id", **settings) as run:
        yield run, faults


def recovered_after(node: Node, generation: int) -> int:
    """Return the first later generation in which the node has completed a recovery, or 0."""
    generations = (each["generation"] for each in node.events("recovery_completed"))
    return next((later for later in generations if later > generation), 0)


def survives(folder: Path, form: str, kind: Kind, phases: Sequence[str]) -> None:
    """Plant the fault into one phase after the other, each time on one rank and in the first attempt of a recovery."""
    more = "recovery: {node_strikes: 99}\n"
    if kind == "stalls" and phases[0] not in LIMITED_PHASES:
        more += STALL_POLICY
    with job(folder, *FORMS[form], files=folder / "files", more=more, nnodes="2:2", max_restarts=99) as (run, faults):
        story = Story(run.cluster, run.reference, run.folder)
        nodes = story.begin("a", "b")
        for number, phase in enumerate(phases):
            rank = number % 2
            node = run.first_node_of(rank)
            faults.plant(phase, kind, rank=rank)
            story.signal_worker(nodes[0])
            story.now = story.wait(f"the recovery from a fault in {phase}", partial(recovered_after, node, story.now))
            strike = faults.strikes()[-1]
            assert strike["phase"] == phase and strike["generation"] < story.now
            assert not run.cluster.all_events("training_resumed", generation=strike["generation"], rank=rank)
            story.trains()
        story.end()
        assert escapes(run) == []


@pytest.mark.parametrize("form", FORMS)
def test_an_exception_in_each_phase_costs_one_attempt(tmp_path: Path, form: str) -> None:
    survives(tmp_path, form, "raises", phases_of(form))


@pytest.mark.parametrize("form", FORMS)
def test_the_time_limit_fails_the_attempt(tmp_path: Path, form: str) -> None:
    survives(tmp_path, form, "stalls", [phase for phase in phases_of(form) if phase in LIMITED_PHASES])


@pytest.mark.parametrize(
    ("form", "phase"), [(form, phase) for form in FORMS for phase in phases_of(form) if phase not in LIMITED_PHASES]
)
def test_the_agent_ends_any_other_stall(tmp_path: Path, form: str, phase: str) -> None:
    survives(tmp_path, form, "stalls", [phase])


@pytest.mark.parametrize(
    ("form", "phase"), [(form, phase) for form in FORMS for phase in phases_of(form) if phase != "warm-up"]
)
def test_a_fault_in_every_attempt_ends_the_run_and_the_next_job_continues(
    tmp_path: Path, form: str, phase: str
) -> None:
    """The warm-up is missing here, because a later attempt does without it."""
    arguments = (*FORMS[form], "12")
    with job(tmp_path / "first", *arguments, files=tmp_path / "files", env={"HOLD_AT": "8"}) as (run, faults):
        faults.plant(phase, "raises", always=True)
        (node,) = run.kill_when_held("a")
        assert node.wait_exit() == 75 and faults.strikes(), node.log
        assert max(run.printed()) == 8 and not ends(run.folder) and escapes(run) == []
        assert "continues from them" not in node.log

    with job(tmp_path / "second", *arguments, files=tmp_path / "files") as (run, _):
        run.cluster.form("a")
        run.assert_bitwise()
        assert run.printed()[0] >= 7


@pytest.mark.parametrize("kind", ["raises", "stalls"])
@pytest.mark.parametrize("phase", REFUSAL_PHASES)
def test_a_fault_in_a_refusal_does_not_lift_it(tmp_path: Path, phase: str, kind: Kind) -> None:
    env = {"HOLD_AT": "8", "SHORT": "2", "ENDS_AT": "1"}
    with job(tmp_path, "12", files=tmp_path / "files", more=STALL_POLICY, env=env) as (run, faults):
        faults.plant(phase, kind)
        run.kill_when_held("a")
        run.assert_bitwise()
        assert faults.strikes() and not set(escapes(run)) - {"escaped-thread"}  # the stall comes before its halt


def test_a_refused_host_does_nothing_while_the_run_waits_for_a_standby(tmp_path: Path) -> None:
    with job(tmp_path, "20", files=tmp_path / "files", nnodes="2:4", env={"HOLD_AT": "8"}) as (run, _):
        kept, lost, bad = run.cluster.form("a", "b", "bad")
        run.wait_held()
        lost.kill_node()
        wait_until("the wait for another host", lambda: "lmres readmit bad" in kept.log)
        (refused,) = bad.worker_pids(2)
        wait_until("the end of the refused worker", lambda: not is_running(refused), timeout_s=30)
        (waiting,) = kept.worker_pids(2)
        assert is_running(waiting), "the agent has ended the refused worker, and not the timeout of both"
        with pytest.raises(psutil.TimeoutExpired):  # long enough for its thread, which must stand still
            psutil.Process(waiting).wait(4)

        run.cluster.start("good")
        run.assert_bitwise()
        assert "rank 1 step" not in bad.log and escapes(run) == []


def is_running(pid: int) -> bool:
    try:
        return bool(psutil.Process(pid).status() != psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return False


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("ends_at", ["1", "13"], ids=["no step", "too few steps"])
def test_a_loop_that_ends_early_is_a_failed_resume(tmp_path: Path, form: str, ends_at: str) -> None:
    arguments = (*FORMS[form], "20")
    env = {"HOLD_AT": "18", "SHORT": "2,3,4", "ENDS_AT": ends_at}
    with job(tmp_path / "first", *arguments, files=tmp_path / "files", interval=10, env=env) as (run, _):
        (node,) = run.kill_when_held("a")
        assert node.wait_exit() == 75, node.log
        last_step = max(10, int(ends_at))
        assert mentions(node.events("run_finished")[0]["reason"], f"after step {last_step}", "step 18"), node.log
        assert form == "declared" or not ends(run.folder), "the code after the loop has not run"

    with job(tmp_path / "second", *arguments, files=tmp_path / "files") as (run, _):
        run.cluster.form("a")
        run.assert_bitwise()


def test_a_new_job_that_makes_no_step_has_not_succeeded(tmp_path: Path) -> None:
    with job(tmp_path / "first", "500", files=tmp_path / "files") as (run, _):
        (node,) = run.cluster.form("a")
        run.wait_step(8)
        psutil.Process(node.process.pid).terminate()
        assert node.wait_exit() == 143

    env = {"SHORT": "1,2,3", "ENDS_AT": "1"}
    with job(tmp_path / "second", "500", files=tmp_path / "files", env=env) as (run, _):
        node = run.cluster.start("a")
        assert node.wait_exit() == 64 and not ends(run.folder), node.log


def test_a_program_may_stop_by_its_clock_before_the_step_that_it_had_reached(tmp_path: Path) -> None:
    env = {"HOLD_AT": "18", "DEADLINE": str(tmp_path / "deadline")}
    with job(tmp_path, "20", files=tmp_path / "files", interval=10, env=env) as (run, _):
        (node,) = run.cluster.form("a")
        run.wait_held()
        (tmp_path / "deadline").touch()
        psutil.Process(node.worker_pids(1)[0]).kill()
        assert node.wait_exit() == 0 and run.generation() == 2, node.log
        assert run.printed()[-1] < 18


def test_no_message_promises_a_resume_from_an_incomplete_snapshot(tmp_path: Path) -> None:
    policy = f"checkpoint: {{interval_steps: 1, durable: {{directory: {tmp_path / 'files'}}}}}\n"
    settings = {"nnodes": "1:1", "policy": policy, "env": {"CRAWL_AT": "5"}}
    with running(tmp_path, "incomplete.py", "FOLDER", **settings) as run:
        (node,) = run.cluster.form("a")
        run.wait_step(5)
        assert mentions(lmres(run.cluster, "save"), "refuse", "running")
        psutil.Process(node.process.pid).terminate()
        assert node.wait_exit() == 143
        assert mentions(node.log.splitlines()[-1], "refuse", "running"), node.log
        assert "continues from them" not in node.log
