"""What goes wrong in quorum mode: most faults of the other seeds, and those that need replicas."""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from tests.sim import faults
from tests.sim.faults import THEME_FACTOR, Fault

if TYPE_CHECKING:
    from tests.sim.process import Process
    from tests.sim.quorum.replicas import Replica
    from tests.sim.quorum.world import QuorumWorld


STALLS_EVERY = 4
"""In each so many seeds hand-overs stall."""


def crash_host(world: QuorumWorld) -> None:
    """The agent, its workers and its vault at once."""
    if living := world.living():
        process = world.rng.choice(living)
        kill_vault(world, process)
        process.kill()


def kill_vault(world: QuorumWorld, process: Process | None = None) -> None:
    if world.living() and world.states.on:
        process = process or world.rng.choice(world.living())
        world.log(f"FAULT the vault of {process.name} is killed")
        process.states.lose(process.states.vault(process))
        process.vault_lost()


def corrupt_and_crash_all(world: QuorumWorld) -> None:
    """A snapshot is damaged just before all replicas need their stored states."""
    group: Any = world.rng.choice(world.groups)
    faults.corrupt_copy(group)
    crash_all(world)


def crash_all(world: QuorumWorld) -> None:
    """All replicas fail within a second or two."""
    for process, workers in world.program.members():
        if workers.slot == 0:
            process.later(world.rng.choice((0, 100, 2_000)), partial(process.worker_failed, workers, exit_status=-9))


def freeze_worker(world: QuorumWorld) -> None:
    """SIGSTOP. If that lasts for the timeout, its agent ends it."""
    if not (members := world.program.members()):
        return
    process, workers = world.rng.choice(members)
    replica, timeout_ms = world.program.of(workers), world.scenario.timeout_ms
    assert replica is not None
    for_ms = world.rng.choice((500, timeout_ms - 200, timeout_ms + 200, 20_000))
    world.log(f"FAULT replica {replica.life} is stopped for {for_ms} ms")
    _stop(world, replica, for_ms)
    process.later(
        timeout_ms + 300, lambda: process.worker_failed(workers, exit_status=-9) if replica.is_stopped else None
    )


def _stop(world: QuorumWorld, replica: Replica, for_ms: int) -> None:
    replica.is_stopped = True
    world.after(for_ms, lambda: setattr(replica, "is_stopped", False))


def stall_hand_overs(world: QuorumWorld) -> None:
    """Every other sender is stopped, or its program blocks. Its agent does not end it."""
    chance = random.Random(f"hand-overs of {world.seed}")

    def stalls(sender: Replica) -> bool:
        if world.calm or chance.random() < 0.5:
            return False
        how, for_ms = chance.choice(("is_stopped", "is_blocked")), chance.choice((1_000, 12_000, 55_000))
        world.log(f"FAULT replica {sender.life} {how} for {for_ms} ms while it hands its state over")
        setattr(sender, how, True)
        world.after(for_ms, lambda: setattr(sender, how, False))
        return True

    world.program.at_hand_over = stalls


def suspend(world: QuorumWorld, durations_ms: tuple[int, ...] = (2_000, 8_000, 15_000)) -> None:
    """A scheduler stops all processes of the job, within a moment of each other. The store may be one of them."""
    rng, for_ms = world.rng, world.rng.choice(durations_ms)
    world.log(f"FAULT the job is suspended for {for_ms} ms")

    def stop(process: Process) -> None:
        if process.alive and not process.paused and not world.calm:
            process.paused, process.paused_ms = True, world.now_ms
            world.after(for_ms + rng.randint(0, 400), process.resume)

    for process in world.living():
        world.after(rng.randint(0, 400), partial(stop, process))
    for replica in world.program.all.values():
        world.after(rng.randint(0, 400), partial(_stop, world, replica, for_ms + rng.randint(0, 400)))
    if rng.random() < 0.5:
        world.freeze(for_ms)


def drain_active(world: QuorumWorld) -> None:
    if members := world.program.members():
        node_id = world.rng.choice(members)[0].node_id
        faults.operator(world, "drain", node_id)
        if world.rng.random() < 0.5:
            world.after(world.rng.choice((50, 400, 3_000, 8_000)), lambda: faults.operator(world, "readmit", node_id))


def drain_all(world: QuorumWorld) -> None:
    for process, _ in world.program.members():
        world.after(world.rng.choice((0, 0, 300)), partial(faults.operator, world, "drain", process.node_id))


def drain_and_crash(world: QuorumWorld) -> None:
    """The other replicas die just when one is asked to leave."""
    trained, delay_ms = world.program.with_state(), world.rng.randint(0, 300)
    for replica in trained:
        process, workers = replica.nodes[0]
        if replica is trained[0]:
            faults.operator(world, "drain", process.node_id)
        else:
            process.later(delay_ms, partial(process.worker_failed, workers, exit_status=-9))


def corruption(world: QuorumWorld) -> None:
    """A replica finds that the state of another differs from that of the majority."""
    trained = [pair for replica in world.program.with_state() for pair in replica.nodes.values()]
    if trained:
        by, suspect = world.rng.choice(trained)[0], world.rng.choice(trained)
        world.findings.find(by, suspect, "silent_corruption", reaction="recover", evict=world.rng.random() < 0.5)


def at_the_end(world: QuorumWorld) -> None:
    """Something fails between the last step and the exits."""
    fault: Callable[[Any], None] = world.rng.choice((faults.crash_worker, faults.kill_agent, crash_host, drain_active))

    def happen() -> None:
        world.program.at_the_end = None
        world.after(world.rng.choice((0, 300, 800, 2_200)), lambda: None if world.calm else fault(world))

    world.program.at_the_end = happen


def near_the_end(world: QuorumWorld) -> None:
    """A replica fails so late that the others finish before it is back."""
    if world.calm:
        return
    if world.program.step < world.scenario.total_steps - world.rng.randint(1, 6):
        world.after(200, lambda: near_the_end(world))
    else:
        world.rng.choice((faults.crash_worker, faults.crash_worker, faults.restart_agent, crash_all))(world)
        if world.rng.random() < 0.3:
            world.after(world.rng.choice((500, 2_000)), lambda: drain_all(world))


OWN: tuple[tuple[int, str, Any], ...] = (
    (3, "comings", crash_host),
    (1, "comings", kill_vault),
    (2, "workers", crash_all),
    (1, "workers", corrupt_and_crash_all),
    (2, "workers", corruption),
    (3, "pauses", freeze_worker),
    (2, "pauses", suspend),
    (4, "drains", drain_active),
    (1, "drains", drain_all),
    (2, "drains", drain_and_crash),
    (2, "drains", faults.unhealthy),
    (2, "drains", faults.straggler_and_standby),
    (1, "drains", faults.sigterm),
    (1, "drains", faults.operator_rehearse),
    (2, "ends", faults.preempted),
    (2, "the end", at_the_end),
    (3, "the end", near_the_end),
)
ALL = (*faults.ALL, *(Fault(*each) for each in OWN))


def crash_again(world: QuorumWorld, plans: int, then: Callable[[], None]) -> None:
    """The last group fails each time that it trains, until there are so many plans."""
    for replica in (r for r in world.program.with_state() if r.group == len(world.groups) - 1):
        if replica.name[1] >= plans:
            then()
            return
        process, workers = replica.nodes[0]
        process.worker_failed(workers, exception=("ValueError", "loss is nan"))
    world.after(500, lambda: crash_again(world, plans, then))


def schedule(world: QuorumWorld) -> None:
    """Draws the faults of the safety phase."""
    s, rng = world.scenario, world.rng
    if s.theme == "suspended":
        world.after(rng.randint(6_000, 12_000), lambda: suspend(world, (4_000, 8_000, 70_000)))
    if s.faults and world.seed % STALLS_EVERY == 0:
        stall_hand_overs(world)
    weights = [f.weight * (THEME_FACTOR if f.theme == s.theme else 1) for f in ALL]
    for _ in range(s.faults):
        fault = rng.choices(ALL, weights=weights)[0]
        world.after(rng.randint(2_000, s.safety_ms), partial(fault.happen, world))
    for is_on, kind in ((world.cluster.on, faults.CLUSTER_FAULTS), (world.links.on, faults.LINK_FAULTS)):
        if s.faults and is_on and rng.random() < 0.5:
            world.after(rng.randint(2_000, s.safety_ms), partial(rng.choice(kind), world))
