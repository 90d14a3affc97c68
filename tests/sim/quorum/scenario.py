"""What one seed of quorum mode chooses before the clock starts."""

from __future__ import annotations

import random
from dataclasses import replace

from lmres.policy.schema import Quorum
from tests.sim import scenario
from tests.sim.scenario import Scenario

THEMES = ("mixed", "mixed", "mixed", "workers", "drains", "drains", "comings", "pauses", "store", "ends", "the end")
CALM = {"lost_requests": 0.0, "lost_answers": 0.0, "late_requests": 0.0, "slow_requests": 0.0, "slow_stops": 0.0}


def scenario_of(seed: int) -> Scenario:
    """Each tenth seed has no fault but that the whole job is suspended. Each seventh has local steps."""
    rng = random.Random(f"replicas of {seed}")
    drawn, size = scenario.scenario_of(rng), rng.choice((1, 1, 2))
    replicas = rng.choice((1, 2, 2, 2, 3, 3, 4) if size == 1 else (2, 2, 3))
    quorum = Quorum(
        replica_nodes=size,
        min_replicas=min(replicas, rng.choice((1, 1, 2))),
        world=rng.choice(("fixed", "fixed", "dynamic")),
        sync_every=1,
    )
    if seed % 7 == 6:
        quorum = replace(quorum, world="fixed", algorithm="diloco", sync_every=rng.choice((4, 10, 16)))
    agents = replicas * size + rng.choice((0, 0, 1, 1, 2))
    drawn = replace(
        drawn,
        quorum=quorum,
        agents=agents,
        min_nodes=replicas * size,
        max_nodes=agents + rng.choice((0, 1, 2)),
        recovery=replace(drawn.recovery, on_no_standby=rng.choices(("wait", "fail"), weights=(8, 1))[0]),
        max_restarts=rng.choice((0, 1, 3, 10, 10)),
        total_steps=rng.randint(40, 100) + 4 * (quorum.sync_every - 1),  # enough periods for a return
        faults=rng.randint(1, 8),
        poison_step=12 if rng.random() < 0.06 else None,
        theme=rng.choice(THEMES),
        has_spares=rng.random() < 0.5,
    )
    return undisturbed(drawn, "suspended") if seed % 10 == 9 else drawn


def undisturbed(drawn: Scenario, theme: str) -> Scenario:
    """With no faults but those of the theme."""
    return replace(drawn, theme=theme, faults=0, poison_step=None, interval_ms=1000, timeout_ms=5000, **CALM)  # type: ignore[arg-type]
