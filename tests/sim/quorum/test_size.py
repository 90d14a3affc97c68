"""Runs beyond the sizes at which the shipped rules change: more agents than all observe, more plans than are kept."""

from dataclasses import replace

import pytest

from lmres.policy.schema import Quorum, Recovery
from lmres.rendezvous.protocol.records import MAX_SMALL_RUN_AGENTS, RemovedKeys
from lmres.rendezvous.protocol.removal import KEPT_GENERATIONS
from tests.sim import faults as known
from tests.sim.quorum import faults
from tests.sim.quorum.run import play
from tests.sim.quorum.scenario import scenario_of, undisturbed
from tests.sim.quorum.world import QuorumWorld


def world_of(seed: int, *, nodes: int, standbys: int, size: int, steps: int) -> QuorumWorld:
    scenario = replace(
        undisturbed(scenario_of(seed), "size"),
        quorum=Quorum(replica_nodes=size, sync_every=1),
        agents=nodes + standbys,
        min_nodes=nodes,
        max_nodes=nodes + standbys,
        max_restarts=100,
        recovery=Recovery(node_strikes=100),
        total_steps=steps,
        safety_ms=steps * 250,
        missed_wakes=0.0,
    )
    return QuorumWorld(seed, scenario)


@pytest.mark.parametrize(("seed", "size"), [(0, 1), (1, 2)])
def test_a_large_run_loses_all_deciders_and_drains_a_node(seed: int, size: int) -> None:
    world = world_of(seed, nodes=MAX_SMALL_RUN_AGENTS + 2, standbys=9, size=size, steps=100)
    world.after(10_000, lambda: known.kill_observers(world))
    world.after(12_000, lambda: faults.drain_active(world))
    play(world)
    (finished,) = world.oracle.finished
    assert finished.outcome == "succeeded" and finished.generation > 8 // size
    assert sum(replica.result is not None for replica in world.program.all.values()) == len(world.groups)


@pytest.mark.parametrize(("seed", "size"), [(0, 1), (1, 2)])
def test_old_records_are_removed_while_a_group_runs_by_the_first_plan(seed: int, size: int) -> None:
    world, plans = world_of(seed, nodes=3 * size, standbys=0, size=size, steps=600), KEPT_GENERATIONS + 6
    removed: list[RemovedKeys] = []

    def crash_the_first() -> None:
        """It must still recover, by the records of plan 1."""
        removed.extend(world.oracle.of_kind(RemovedKeys))
        process, workers = world.program.all["0g1"].nodes[0]
        process.worker_failed(workers, exit_status=-9)

    faults.crash_again(world, plans, then=crash_the_first)
    play(world)
    assert removed and removed[0].generation > 1
    (finished,) = world.oracle.finished
    assert (finished.outcome, finished.generation) == ("succeeded", plans + 1)
    assert {r.life for r in world.program.all.values() if r.result} == {f"0g{plans + 1}", "1g1", f"2g{plans}"}
