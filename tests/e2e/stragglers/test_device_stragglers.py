"""On GPUs a slow device, host or input is named, and never a healthy rank, whichever ranks wait for their loss."""

import itertools
import json
import time
from pathlib import Path

import pytest

from lmres.observer.client import Observer, RunAddress
from lmres.scout.hangs.report import RankTiming
from lmres.scout.straggler import WINDOW_STEPS, StragglerDetector, StragglerVerdict
from tests.device import kit
from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.running import PROGRAMS, Run

PROGRAM = PROGRAMS / "device" / "uneven.py"
WINDOWS = 2
POLICY = (
    f"detection: {{record_collectives: always, straggler: {{windows: {WINDOWS}}}}}\ncheckpoint: {{interval_steps: 10}}"
)
ENV = {"FAKECUDA_DEPTH": "256"}  # a host that runs ahead is soon held by the launch queue
WORDS = {"device": "on its GPU", "host": "on its host", "input": "for its data"}


class Trials:
    """Make one rank after the other slow. The agents report a rank only once a minute, so each trial also has a new
    judge, which gets the same paces from the leases."""

    def __init__(self, run: Run, observer: Observer, orders: Path) -> None:
        self._run, self._observer, self._orders = run, observer, orders

    def judge(self, rank: int | None, part: str, log: list[int]) -> list[StragglerVerdict]:
        """Return the first verdicts; none if there are none for twice as many steps as it takes."""
        give(self._orders, rank, part, log)
        first, found = self._run.steps() + 1, list[StragglerVerdict]()
        judge = StragglerDetector(ranks=self._run.ranks, slowdown=1.5, windows=WINDOWS)
        last = first + WINDOW_STEPS * WINDOWS * (2 if rank is None else 6)

        def is_over() -> bool:
            paces = self._paces()
            reached = min((pace.steps for of_node in paces.values() for pace in of_node), default=0)
            if reached >= first:
                found.extend(judge.observe(paces, time.monotonic_ns() // 1_000_000))
            return bool(found) or reached >= last

        wait_until(f"a verdict on rank {rank} or step {last}", is_over)
        return found

    def _paces(self) -> dict[str, tuple[RankTiming, ...]]:
        return {node: entry.lease.paces for node, entry in self._observer.read().leases.items()}


def give(orders: Path, rank: int | None, part: str, log: list[int]) -> None:
    new = orders.with_suffix(".new")
    new.write_text(json.dumps({"rank": rank, "part": part, "log": log}))
    new.replace(orders)


def reports(run: Run) -> set[tuple[int, str]]:
    """Return each rank that the agents have reported, with its cause."""
    return {
        (suspect["rank"], next((part for part, words in WORDS.items() if words in event["detail"]), event["detail"]))
        for event in run.cluster.all_events("fault_detected")
        for suspect in event["suspects"]
    }


@pytest.mark.parametrize(
    ("kind", "nodes", "nproc"),
    [
        pytest.param("ddp", "abc", 1, id="ddp", marks=pytest.mark.gpus(3)),
        pytest.param("fsdp2", "abc", 1, id="fsdp2", marks=pytest.mark.gpus(3)),
        pytest.param("hsdp", "ab", 2, id="hsdp", marks=pytest.mark.gpus(4)),
    ],
)
def test_the_slow_rank_is_named_with_its_cause(tmp_path: Path, kind: str, nodes: str, nproc: int) -> None:
    orders, ranks = tmp_path / "orders.json", len(nodes) * nproc
    loggers = [list(range(ranks)), [0], []]
    give(orders, None, "", loggers[0])
    size = {"nnodes": f"{len(nodes)}:{len(nodes)}", "nproc": nproc}
    with kit.running(tmp_path, PROGRAM, kind, str(orders), env=ENV, policy=POLICY, **size) as run:
        run.cluster.form(*nodes)
        run.wait_step(3)
        with Observer(RunAddress(run.cluster.endpoint, run.cluster.run_id)) as observer:
            trials, planted = Trials(run, observer, orders), set()
            for log in loggers[1:]:
                assert trials.judge(None, "", log) == [], f"all are healthy, and {log} log"
            assert reports(run) == set()
            cases = [*itertools.product(loggers, ("device", "host")), (loggers[0], "input")]
            cases += [(log, "host") for log in loggers]
            for number, (log, part) in enumerate(cases, 1):
                rank = number % ranks
                found = trials.judge(rank, part, log)
                assert [(f.rank, f.cause) for f in found] == [(rank, part)], f"trial {number}, {log} log: {found}"
                planted.add((rank, part))
                if number <= ranks:
                    wait_until(f"the report of rank {rank}", lambda: planted <= reports(run))
        assert reports(run) <= planted
        assert run.generation() == 1


@pytest.mark.gpus(3)
@pytest.mark.parametrize("part", ["device", "host"])
def test_a_rank_that_becomes_slow_in_a_healthy_run_is_named(tmp_path: Path, part: str) -> None:
    orders = tmp_path / "orders.json"
    give(orders, None, "", [0, 1, 2])
    policy = "detection: {straggler: {windows: 1}}"
    with kit.running(tmp_path, PROGRAM, "fsdp2", str(orders), env=ENV, policy=policy, nnodes="3:3") as run:
        run.cluster.form("a", "b", "c")
        run.wait_step(70)
        assert reports(run) == set()
        give(orders, 1, part, [0, 1, 2])
        assert wait_until("a report", lambda: reports(run)) == {(1, part)}
