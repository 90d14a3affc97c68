"""One seed from beginning to end: the safety phase, in which anything may fail, then the liveness phase, in which
nothing does and a healthy rest must come to an end."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import Any
from unittest import mock

from lmres.rendezvous.protocol import records, store_cache
from tests.sim import faults
from tests.sim.scenario import Scenario, large_scenario_of, resizing_scenario_of, scenario_of, survivable_scenario_of
from tests.sim.world import World

REST_MS = 25_000
KEPT_GENERATIONS = 2
"""Fewer than the shipped agents keep, so that old records are dropped here too."""


def run_seed(
    seed: int, *, scenario: Scenario | None = None, trace: bool = False, everything: bool = False, evicted: str = ""
) -> World:
    """Raises Violation. The world that is returned has come to its end. ``everything``: with each kind of fault, of
    which a seed usually has about half. ``evicted``: the store ends with this node, which is preempted."""
    world = World(seed, scenario=scenario, trace=trace)
    if evicted:
        faults.evict_store_host(world, evicted)
    if everything:
        for part in (world.states, world.links, world.hangs, world.findings, world.cluster):
            part.on = True
    with mock.patch("lmres.rendezvous.protocol.removal.KEPT_GENERATIONS", KEPT_GENERATIONS):
        play(world, faults.schedule)
    return world


def play(world: World, schedule: Callable[[Any], None]) -> None:
    s = world.scenario
    for number in range(s.agents):
        delay_ms = world.rng.choice((0, world.rng.randint(0, 5_000)))
        world.after(delay_ms, lambda n=number: world.launch(f"n{n}"))  # type: ignore[misc]
    schedule(world)
    world.run(s.safety_ms, lambda: False)
    settle(world)
    world.run(world.now_ms + s.patience_ms, lambda: not world.living())
    world.oracle.at_end()
    world.log(f"end: {sorted((p.name, p.exit_code) for p in world.processes)} at step {world.program.step}")


def run_large(seed: int, *, trace: bool = False) -> World:
    """A run with more members than all of whom are deciders; those are killed at once."""
    return run_seed(seed, scenario=large_scenario_of(random.Random(seed)), trace=trace)


def run_replay(seed: int, *, trace: bool = False) -> World:
    """A run that writes checkpoints often, and has replay certify them."""
    return run_seed(seed, scenario=replace(scenario_of(random.Random(seed)), theme="replay"), trace=trace)


def run_resizing(seed: int, *, trace: bool = False) -> World:
    """A run that keeps states, shrinks when it loses hosts, and grows when they return."""
    return run_seed(seed, scenario=resizing_scenario_of(random.Random(seed)), trace=trace)


def run_survivable(seed: int, *, trace: bool = False) -> World:
    """A run whose faults plain torchrun would survive, or after which a saved state must not be given up."""
    return run_seed(seed, scenario=survivable_scenario_of(random.Random(seed)), trace=trace, everything=True)


def run_updates(seed: int, *, trace: bool = False) -> World:
    """A longer run that keeps states, and whose operator updates its code again and again."""
    drawn = scenario_of(random.Random(seed))
    scenario = replace(
        drawn, theme="updates", total_steps=drawn.total_steps + 40, safety_ms=drawn.safety_ms + 20_000, faults=seed % 4
    )
    return run_seed(seed, scenario=scenario, trace=trace)


def run_as_large(seed: int, *, trace: bool = False) -> World:
    """An ordinary seed, with its faults, under the rules of a large run: two agents decide, and read in tiny pages."""
    with as_large():
        return run_seed(seed, trace=trace)


@contextmanager
def as_large(*, is_large: bool = True) -> Iterator[None]:
    with ExitStack() as patches:
        if is_large:
            patches.enter_context(mock.patch.object(records, "MAX_SMALL_RUN_AGENTS", 2))
            patches.enter_context(
                mock.patch.multiple(store_cache, MAX_SMALL_RUN_AGENTS=2, NUM_DECIDERS=2, REPORT_PAGE_SIZE=2)
            )
        yield


def settle(world: World) -> None:
    """Faults stop. What was stopped goes on; where too few are left that may be used, the scheduler brings more."""
    world.log("-- faults stop --")
    world.calm = True
    world.thaw()
    world.links.calm()
    world.hangs.calm()
    for process in world.living():
        process.resume()
    world.after(REST_MS, world.oracle.at_rest)
    if not world.oracle.finished and world.scenario.has_spares:
        for number in range(world.scenario.min_nodes):
            world.after(2_000 * number, lambda n=number: bring(world, n))  # type: ignore[misc]


def bring(world: World, number: int) -> None:
    """One more node if the run can not go on with those that it has."""
    if not world.living() or world.oracle.finished:
        return
    head = world.oracle.newest_plan()
    aside = {q.node_id for q in head.quarantined} if head is not None else set()
    active = {n.node_id for n in head.active} if head is not None else set()
    unfit = {p.node_id for p in world.living() if world.findings.is_unfit(p)} - active  # who has a slot keeps it
    usable = [p for p in world.living() if p.node_id not in aside | unfit and p.leave is None and p.notice is None]
    if len({p.node_id for p in usable}) < world.scenario.min_nodes:
        world.launch(f"spare{number}")
