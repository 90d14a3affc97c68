"""What one seed chooses before the clock starts."""

from __future__ import annotations

import random
from dataclasses import dataclass, replace

from lmres.policy.schema import Quorum, Recovery
from lmres.rendezvous.protocol.records import ElasticRange

THEMES = ("workers", "pauses", "store", "comings", "ends", "success", "garbage")


@dataclass(frozen=True, slots=True, kw_only=True)
class Scenario:
    """Times in milliseconds of the simulation's own clock; shares are probabilities.

    ``poison_step``: at this step one rank raises the same exception each time. ``theme``: the kind of fault that this
    seed has more of. ``has_spares``: in the end the scheduler brings more nodes, if too few are left.
    ``setup_ms``: how long the program's setup takes. If it is set, nodes ask for a longer timeout until their first
    snapshot. ``poison_attempts``: the number of attempts that fail at ``poison_step``, if not all do.
    """

    agents: int
    min_nodes: int
    max_nodes: int
    interval_ms: int
    timeout_ms: int
    join_timeout_ms: int
    form_timeout_ms: int
    max_restarts: int
    recovery: Recovery
    safety_ms: int
    faults: int
    total_steps: int
    lost_requests: float
    lost_answers: float
    late_requests: float
    slow_requests: float
    missed_wakes: float
    slow_stops: float
    theme: str = "mixed"
    poison_step: int | None = None
    patience_ms: int = 180_000
    rack_size: int | None = None
    quorum: Quorum | None = None
    has_spares: bool = True
    setup_ms: int = 0
    poison_attempts: int | None = None
    elastic: ElasticRange | None = None

    @property
    def client_timeout_ms(self) -> int:
        """As the real agent has it."""
        return max(500, min(2_000, self.timeout_ms * 2 // 5))

    @property
    def clean_network(self) -> bool:
        return not (self.lost_requests or self.lost_answers or self.late_requests or self.slow_requests)


def scenario_of(rng: random.Random) -> Scenario:
    min_nodes = rng.randint(2, 4)
    agents = rng.randint(max(3, min_nodes), 7)
    theme = rng.choice(("mixed", "mixed", "mixed", *THEMES))
    trouble = rng.choice((0.0, 0.01, 0.04))
    interval_ms, timeout_ms = rng.choice(((500, 3000), (1000, 5000), (1000, 3000)))
    recovery = Recovery(
        node_strikes=rng.choice((1, 2, 3)),
        no_progress_limit=rng.choice((2, 3)),
        on_no_standby=rng.choices(("wait", "shrink", "fail"), weights=(4, 1, 1))[0],
        quarantined=rng.choices(("park", "exit"), weights=(4, 1))[0],
        evidence_window_s=rng.choice((0.2, 0.5)),
        grow_after_s=interval_ms / 500,
    )
    return Scenario(
        agents=agents,
        min_nodes=min_nodes,
        max_nodes=rng.choice((agents, agents, agents + 2, max(min_nodes, agents - 1))),
        interval_ms=interval_ms,
        timeout_ms=timeout_ms,
        join_timeout_ms=rng.choice((20_000, 40_000)),
        form_timeout_ms=rng.choice((8_000, 12_000)),
        max_restarts=rng.choice((0, 1, 3, 10)),
        recovery=recovery,
        safety_ms=rng.randint(15_000, 35_000),
        faults=1 if theme == "success" else rng.randint(2, 9),
        total_steps=rng.randint(30, 80),
        lost_requests=trouble,
        lost_answers=trouble,
        late_requests=trouble / 2,
        slow_requests=0.5 if theme == "success" else rng.choice((0.0, 0.05)),
        missed_wakes=1.0 if theme == "success" else rng.choice((0.0, 0.3, 1.0)),
        slow_stops=rng.choice((0.0, 0.0, 0.2)),
        theme=theme,
        poison_step=rng.choice((None, None, None, None, None, 12)),
    )


def resizing_scenario_of(rng: random.Random) -> Scenario:
    """No standby at first, hosts that go and come, and a program that is long enough for both."""
    drawn = scenario_of(rng)
    return replace(
        drawn,
        agents=drawn.min_nodes,
        max_nodes=drawn.min_nodes + rng.choice((0, 2, 4)),
        recovery=replace(drawn.recovery, on_no_standby="shrink"),
        total_steps=drawn.total_steps + 40,
        safety_ms=drawn.safety_ms + 10_000,
        faults=rng.choice((0, 1, 3)),
        theme="resizing",
        poison_step=drawn.poison_step and rng.randint(30, 60),
    )


def survivable_scenario_of(rng: random.Random) -> Scenario:
    """A long setup in which hosts stand still, an error that passes at the last attempt, and perhaps an elastic run."""
    drawn = rng.choice((scenario_of, scenario_of, resizing_scenario_of))(rng)
    is_resizing = drawn.theme == "resizing"
    return replace(
        drawn,
        recovery=replace(drawn.recovery, no_progress_limit=3),
        setup_ms=rng.choice((3_000, 12_000)),
        poison_step=None if is_resizing else 12,
        poison_attempts=2,
        max_restarts=10,
        total_steps=drawn.total_steps + 20,
        faults=rng.randint(0, 3),
        theme=drawn.theme if is_resizing else "pauses",
        elastic=ElasticRange(min_nodes=1, standbys=0) if is_resizing else None,
        patience_ms=300_000,
    )


def large_scenario_of(rng: random.Random) -> Scenario:
    """More members than all of whom are deciders, more agents than MAX, and no faults but those of the test."""
    drawn = scenario_of(rng)
    return replace(
        drawn,
        agents=54,
        min_nodes=36,
        max_nodes=50,
        interval_ms=1000,
        timeout_ms=5000,
        join_timeout_ms=60_000,
        form_timeout_ms=12_000,
        max_restarts=10,
        recovery=replace(drawn.recovery, on_no_standby="wait", node_strikes=3, no_progress_limit=3),
        total_steps=40,
        safety_ms=20_000,
        faults=0,
        slow_stops=0.0,
        missed_wakes=0.0,
        theme="large",
        poison_step=None,
    )
