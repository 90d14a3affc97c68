"""A run of ``program.py`` that gets one fault after the other, and then must end like a run without any.

The program trains until the story ends. So no fault comes too late, however busy the machine is.
"""

from __future__ import annotations

import os
import re
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

from lmres.gemini.files.layout import scan
from lmres.gemini.protocol.inventory import complete_checkpoints
from lmres.observer.client import Observer, RunAddress
from lmres.observer.status import build_status
from lmres.rendezvous.protocol.records import VaultSummary
from tests.device.kit import PORTING
from tests.device.tolerance import CLEAN_SEEDS, deviations, has_noise
from tests.e2e.kit.cluster import Cluster, Node, wait_until
from tests.e2e.kit.running import Run, clean_end, ends, running

PROGRAM = str(Path(__file__).with_name("program.py"))
PROMPT_STATUS = "tests.stories.prompt_status"
INTERNAL_WORD = re.compile(r"\b((vault|slot|generation|plan|lease|fence|reserve)s?|inventory|inventories)\b", re.I)


class Story(Run):
    """``now``: the generation that trains. ``safe_step``: a step that the next recovery must not go behind."""

    now = 1
    safe_step = 0

    def begin(self, *names: str) -> list[Node]:
        nodes = self.cluster.form(*names)
        self.trains()
        return nodes

    def wait(self, what: str, condition: Callable[[], Any]) -> Any:
        """Wait like ``wait_until``, but not for a run that has failed."""

        def holds() -> Any:
            found = condition()
            assert found or self.cluster.living(), f"all agents have ended before: {what}"
            return found

        return wait_until(what, holds)

    def trains(self, after: int = 0) -> None:
        """Wait until the status of the run shows a new safe step of this generation, ``after`` this one."""
        after = max(after, self.plan(self.now)["recovery_step"])
        with Observer(RunAddress(self.cluster.endpoint, self.cluster.run_id, self.cluster.conf)) as observer:

            def new_safe_step() -> int | None:
                time.sleep(0.1)  # each look costs the store more than a look at a file
                states = [node.state for node in build_status(observer.read(), {}).nodes if node.role == "active"]
                step = min(map(_safe_step, states), default=0)
                return step if step > after else None

            self.safe_step = self.wait(f"a safe step of generation {self.now}", new_safe_step)

    def plant(self, name: str) -> None:
        """Make the program misbehave. Its docstring has the names."""
        (self.folder / name).touch()

    def signal_worker(self, node: Node, number: signal.Signals = signal.SIGKILL) -> None:
        os.kill(node.worker_pids(self.now)[0], number)

    def recovers(self, failure_class: str, active: str, **more: Any) -> dict[str, Any]:
        """Wait as ``resumes`` does, and then until the run is ready for the next fault."""
        plan = self.resumes(failure_class, active, **more)
        self.trains()
        return plan

    def resumes(
        self, failure_class: str, active: str, *, level: str = "exact", may_go_back: bool = False
    ) -> dict[str, Any]:
        """Wait until the next generation has made its first step, and return its plan. ``active``: the names of its
        nodes, in the order of their slots. ``may_go_back``: it may restore a step before the safe one."""
        self.now += 1
        plan, *_ = self.wait(
            f"the plan of generation {self.now}",
            lambda: self.cluster.all_events("plan_committed", to_generation=self.now),
        )
        assert (plan["failure_class"], "".join(plan["active"].values())) == (failure_class, active), plan["reason"]
        assert plan["recovery_step"] >= (1 if may_go_back else max(self.safe_step, 1)), plan["reason"]
        self.wait(f"the recovery of generation {self.now}", lambda: len(self.recoveries()) == len(active))
        assert {each["level"] for each in self.recoveries()} == {level}, self.recoveries()
        resumed = self.cluster.all_events("training_resumed", generation=self.now)
        assert [each["step"] for each in resumed] == [plan["recovery_step"] + 1] * len(active)
        return plan

    def recoveries(self) -> list[dict[str, Any]]:
        """Return what each node has reported of its way into this generation."""
        return self.cluster.all_events("recovery_completed", generation=self.now)

    def cause(self) -> dict[str, Any]:
        """Return the fault that has ended the generation before this one."""
        failure_class = self.plan(self.now)["failure_class"]
        return self.cluster.all_events("fault_detected", generation=self.now - 1, failure_class=failure_class)[0]

    def in_files(self, directory: str) -> list[int]:
        """Return the steps that all ranks have in files."""
        return [key.step for key in complete_checkpoints(scan(directory, self.cluster.run_id).copies)]

    def end(self) -> None:
        """Let the program end. The agents that still live succeed, and the result is that of a run without faults."""
        living = self.cluster.living()
        self.plant("stop")
        assert [node.wait_exit() for node in living] == [0] * len(living)
        assert {node.wait_exit() for node in self.cluster.nodes.values()} <= {0, -signal.SIGKILL}
        assert self.generation() == self.now
        steps = ends(self.folder)[0].split()[4]
        program = (*self.reference, steps)
        if launcher():
            self._assert_within_noise(program)
        else:
            assert ends(self.folder) == clean_end(program, self.ranks, imported=self.cluster.imported)
        self.cluster.assert_nothing_left(within_s=15)

    def _assert_within_noise(self, program: tuple[str, ...]) -> None:
        clean_runs = []
        for seed in CLEAN_SEEDS:
            with mock.patch.dict(os.environ, FAKECUDA_SEED=seed):  # the cache of clean runs does not know the seed
                clean_runs.append(clean_end.__wrapped__(program, self.ranks, imported=self.cluster.imported))
        clean, control = clean_runs
        found = ends(self.folder)
        for rank in range(self.ranks):
            assert found[rank].startswith(f"FINAL rank {rank} <cuda:"), "the model is on the device"
            wrong = deviations(found[rank], clean[rank], control[rank], is_noisy=has_noise(os.environ))
            assert not wrong, wrong


def assert_no_internal_words(agents: Cluster, *outputs: str) -> None:
    """The normal log of the agents, and these outputs of commands, need no knowledge of how lmres works."""
    lines = [line for node in agents.nodes.values() for line in node.log_lines() if "[lmres " in line]
    assert lines
    lines += "\n".join(outputs).splitlines()
    assert [line for line in lines if INTERNAL_WORD.search(line)] == []


def launcher() -> tuple[str, ...]:
    """Return what precedes the program in its command: on the simulated GPU, the script that ports it."""
    return (PORTING,) if "FAKECUDA_SEED" in os.environ else ()


def _safe_step(state: VaultSummary | None) -> int:
    return (state.safe_step or 0) if state is not None and state.copies >= state.copies_wanted else 0


@contextmanager
def story(folder: Path, layout: str = "ddp", **settings: Any) -> Iterator[Story]:
    settings = {"max_restarts": 9, "imported": (PROMPT_STATUS,), **settings}
    with running(folder, *launcher(), PROGRAM, layout, **settings) as run:
        yield Story(run.cluster, run.reference, run.folder)
