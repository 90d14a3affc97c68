"""What goes wrong, when and to whom: drawn from the seed."""

from __future__ import annotations

import json
import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from lmres.rendezvous.protocol.codec import encode
from lmres.rendezvous.protocol.peer_loss import DisconnectKind, ReconnectResult
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.records import (
    Done,
    Evidence,
    Formed,
    Member,
    NodeOverride,
    Ready,
    Rehearsal,
    Rollback,
    RunConfig,
    StopRequest,
)
from lmres.store.api import Get, Put, Txn
from tests.sim.cluster import MEMBERS
from tests.sim.hangs import FOR_EVER_MS, Desync

if TYPE_CHECKING:
    from tests.sim.process import Process, Workers
    from tests.sim.world import World

THEME_FACTOR = 8
_EXITS = (-9, -9, -11, -6, 1)
_EXCEPTIONS = (
    ("ValueError", "loss is nan"),
    ("torch.OutOfMemoryError", "CUDA out of memory. Tried to allocate 2.00 GiB"),
    ("RuntimeError", "CUDA error: an illegal memory access was encountered"),
    ("torch.distributed.DistBackendError", "Connection closed by peer [10.0.0.7]:4711"),
)


def _someone(world: World) -> Process | None:
    living = world.living()
    return world.rng.choice(living) if living else None


def kill_agent(world: World) -> None:
    process = _someone(world)
    if process is not None:
        process.kill()


def kill_observers(world: World) -> None:
    """All that watch everybody at once, in a run so large that not everybody does."""
    for process in world.living():
        if process.agent.cache.decider_index() is not None:
            process.kill()


def lose_rack(world: World, domain: str) -> None:
    for process in world.living():
        if world.racks.domain(process.node_id) == domain:
            process.kill()


def restart_agent(world: World) -> None:
    """Killed with its workers, and started anew on the same host a moment later, with the same node id."""
    process = _someone(world)
    if process is not None:
        process.kill()
        delay_ms = world.rng.choice((10, 300, 3_000, 8_000))
        world.after(delay_ms, lambda: _launch(world, process.node_id, process.host.name))


def _launch(world: World, node_id: str, host: str | None = None) -> None:
    if not world.calm:
        world.launch(node_id, host)


def pause_agent(world: World) -> None:
    process = _someone(world)
    if process is not None and not process.paused:
        timeout_ms = world.scenario.timeout_ms
        about_the_timeout_ms = timeout_ms + world.rng.randint(-timeout_ms // 5, timeout_ms // 10)
        process.pause(world.rng.choice((200, 2_000, about_the_timeout_ms, about_the_timeout_ms, 9_000, 15_000)))


def pause_everybody(world: World) -> None:
    for process in world.living():
        if not process.paused:
            process.pause(world.rng.randint(4_000, 9_000))


def sigterm(world: World) -> None:
    process = _someone(world)
    if process is not None:
        process.sigterm()
        if world.rng.random() < 0.5:
            delay_ms = world.rng.randint(500, 8_000)
            world.after(delay_ms, lambda: _launch(world, process.node_id, process.host.name))


def crash_worker(world: World) -> None:
    members = world.program.members()
    if members:
        process, workers = world.rng.choice(members)
        if world.rng.random() < 0.5:
            process.worker_failed(workers, exit_status=world.rng.choice(_EXITS))
        else:
            process.worker_failed(workers, exception=world.rng.choice(_EXCEPTIONS))


def crash_two(world: World) -> None:
    crash_worker(world)
    world.after(world.rng.randint(0, 200), lambda: crash_worker(world))


def freeze_store(world: World) -> None:
    world.freeze(world.rng.choice((300, 2_000, 6_000, 14_000)))


def freeze_while_forming(world: World) -> None:
    """The store stops answering when a new group is about to form, for longer than that may take."""
    crash_worker(world)
    world.after(world.rng.randint(200, 600), lambda: world.freeze(14_000))


def duplicate(world: World) -> None:
    """A second launcher with a node id that is in use, on the same host or on another."""
    process = _someone(world)
    if process is not None:
        world.log(f"FAULT a second agent with the id {process.node_id}")
        _launch(world, process.node_id, world.rng.choice((process.host.name, f"other-{process.node_id}")))


def replace_the_stopped(world: World) -> None:
    """An agent is stopped, its scheduler gives it up and starts another with its name elsewhere; then it goes on."""
    process = _someone(world)
    if process is not None and not process.paused:
        process.pause(15_000)
        world.after(1_000, lambda: _launch(world, process.node_id, f"other-{process.node_id}"))


def late_joiner(world: World) -> None:
    _launch(world, f"late{len(world.processes)}")


def crowd(world: World) -> None:
    """More agents than MAX."""
    for _ in range(world.scenario.max_nodes):
        _launch(world, f"extra{len(world.processes)}")


def operator_drain(world: World) -> None:
    process = _someone(world)
    if process is not None:
        operator(world, "drain", process.node_id)


def operator_readmit(world: World) -> None:
    process = _someone(world)
    if process is not None:
        operator(world, "readmit", process.node_id)


def operator(world: World, kind: str, node_id: str) -> None:
    if world.keys.key(RunConfig) not in world.oracle.records:
        return  # no such run
    head = world.oracle.newest_plan()
    generation = head.generation if head is not None else 0
    world.log(f"FAULT operator: {kind} {node_id}")
    hold = NodeOverride(node_id=node_id, kind=kind, generation=generation, reason="maintenance")  # type: ignore[arg-type]
    world.apply(Txn(success=(Put(key=world.keys.key(NodeOverride, node_id), value=encode(hold)),)), None)


def operator_rehearse(world: World) -> None:
    head = world.oracle.newest_plan()
    if head is not None:
        world.log("FAULT operator: rehearse")
        request = Rehearsal(
            number=world.now_ms, generation=head.generation, reason="a try", from_disk=world.scenario.quorum is None
        )
        if not any(r.generation == head.generation for r in world.oracle.of_kind(Rehearsal)):
            world.apply(Txn(success=(Put(key=world.keys.key(Rehearsal), value=encode(request)),)), None)


def operator_roll_back(world: World, chance: random.Random) -> None:
    """Ask for a step that is in files or in memory now. It may be incomplete, or gone when the vaults freeze."""
    head, states = world.oracle.newest_plan(), world.states
    steps = sorted({key.step for key in states.keys(states.vaults.values())})
    if head is not None and steps:
        step = chance.choice(steps)
        world.log(f"FAULT operator: rollback to step {step}")
        request = Rollback(number=1, generation=head.generation, step=step, reason="a spike")
        world.apply(Txn(success=(Put(key=world.keys.key(Rollback), value=encode(request)),)), None)


def operator_stop(world: World) -> None:
    if world.rng.random() < 0.3:
        _stop(world)


def _stop(world: World) -> None:
    if world.living() and world.keys.key(RunConfig) in world.oracle.records:
        world.log("FAULT operator: stop")
        put = Put(key=world.keys.key(StopRequest), value=encode(StopRequest(reason="enough")))
        world.apply(Txn(success=(put,)), None)


def garbage(world: World) -> None:
    """Something that is not a record of ours, or not of this place, under one of the keys.

    A plan of a generation that is already committed is spared only if nobody has read it: no protocol survives a
    store that forgets what it has confirmed.
    """
    if not world.oracle.records or not world.processes:
        return
    process = world.rng.choice(world.processes)  # a dead one's records too
    head, keys, node_id = world.oracle.newest_plan(), world.keys, process.node_id
    generation = head.generation if head is not None else 0
    key = world.rng.choice(
        (
            keys.key(Plan, generation + 1),
            keys.key(Plan, generation + 1),
            keys.key(Ready, generation, node_id),
            keys.key(Ready, generation + 1, node_id),
            keys.key(Done, generation, node_id),
            keys.key(Formed, generation + 1),
            keys.key(Evidence, generation, node_id, 0),
            keys.lease(node_id),
            keys.lease(node_id),
            keys.key(Member, node_id),
            keys.key(NodeOverride, node_id),
            f"{keys.reg}unknown/thing",
        )
    )
    world.log(f"FAULT garbage in {key.removeprefix(keys.base)}")
    world.apply(Txn(success=(Put(key=key, value=_garbage(world, key)),)), None)


def foreign_record(world: World) -> None:
    """A whole record of ours under the key of another node."""
    keys, nodes = world.keys, sorted({p.node_id for p in world.processes})
    if len(nodes) > 1:
        one, other = world.rng.sample(nodes, 2)
        record = world.oracle.records.get(keys.key(Member, one))
        if record is not None:
            world.apply(Txn(success=(Put(key=keys.key(Member, other), value=encode(record)),)), None)


def slow_beat(world: World) -> None:
    """An agent is stopped for about the timeout while requests are slow: it beats while it is being given up."""
    process = _someone(world)
    if process is not None and not process.paused:
        process.pause(world.scenario.timeout_ms - world.rng.randint(0, 2 * world.scenario.interval_ms))
        world.slow_until_ms = world.now_ms + 2 * world.scenario.timeout_ms


def kill_and_tear(world: World) -> None:
    """An agent dies, and the last heartbeat of it is torn."""
    process = _someone(world)
    if process is not None:
        process.kill()
        key = world.keys.lease(process.node_id)
        world.after(1_000, lambda: world.apply(Txn(success=(Put(key=key, value="{"),)), None))


def _garbage(world: World, key: str) -> str:
    reads = world.engine.apply(Txn(success=(Get(key=key),))).reads[0]
    if reads and reads[0].value and world.rng.random() < 0.4:
        return reads[0].value[: world.rng.randint(0, len(reads[0].value) - 1)]  # torn
    others = sorted(k for k in world.oracle.records if not k.startswith(world.keys.leases) and k != key)
    if others and world.rng.random() < 0.4:
        return encode(world.oracle.records[world.rng.choice(others)])  # a whole record of another key
    return world.rng.choice(
        ("", "null", "[]", "{}", json.dumps({"record": "Plan"}), '{"record":"Lease"}', "\x00\x01", "7")
    )


def stop_at_the_end(world: World) -> None:
    """The operator stops the run in the moment in which it succeeds."""
    world.at_success = lambda: world.after(world.rng.randint(0, 600), lambda: _stop(world))


def changing_of_the_guard(world: World) -> None:
    """All are told to leave while a new one comes in."""
    for process in world.living():
        process.sigterm()
    for _ in range(world.rng.randint(1, 3)):
        world.after(world.rng.randint(0, 600), lambda: late_joiner(world))


@dataclass(frozen=True, slots=True)
class Fault:
    """``weight``: how often in a mixed seed; ``theme``: the seeds that have more of it."""

    weight: int
    theme: str
    happen: Callable[[World], None]


ALL = (
    Fault(4, "comings", kill_agent),
    Fault(4, "comings", restart_agent),
    Fault(4, "pauses", pause_agent),
    Fault(1, "pauses", pause_everybody),
    Fault(1, "pauses", slow_beat),
    Fault(2, "comings", sigterm),
    Fault(6, "workers", crash_worker),
    Fault(3, "workers", crash_two),
    Fault(3, "store", freeze_store),
    Fault(1, "store", freeze_while_forming),
    Fault(2, "comings", duplicate),
    Fault(1, "comings", replace_the_stopped),
    Fault(3, "comings", late_joiner),
    Fault(1, "comings", crowd),
    Fault(2, "workers", operator_drain),
    Fault(2, "workers", operator_readmit),
    Fault(1, "ends", operator_stop),
    Fault(1, "success", stop_at_the_end),
    Fault(1, "ends", changing_of_the_guard),
    Fault(4, "garbage", garbage),
    Fault(1, "garbage", kill_and_tear),
    Fault(1, "garbage", foreign_record),
)


# -- faults of runs that keep states; drawn by their own chance -------------------------------------------------------


def crash_host(world: World) -> None:
    """The agent, its workers and its vault at once."""
    living = world.living()
    if living:
        process = world.states.chance.choice(living)
        world.log(f"FAULT host {process.host.name} crashes")
        for (host, _), vault in sorted(world.states.vaults.items()):
            if host == process.host.name:
                world.states.lose(vault)
        for other in living:
            if other.host is process.host:
                other.kill()
        world.cluster.host_crashed(process.host.name)


def kill_vault(world: World) -> None:
    living = world.living()
    if living:
        process = world.states.chance.choice(living)
        world.log(f"FAULT the vault of {process.name} is killed")
        world.states.lose(world.states.vault(process))
        process.vault_lost()


def corrupt_copy(world: World) -> None:
    """A byte flips in one snapshot; whoever is to use it finds out by its digest."""
    found = [(v, r, i) for _, v in sorted(world.states.vaults.items()) if v.alive for r, i in v.snapshots()]
    if found:
        vault, rank, snapshot = world.states.chance.choice(found)
        world.log(f"FAULT rank {rank} of {snapshot.key} is corrupted in the vault of {vault.name}")
        snapshot.corrupt = True
        world.states.corrupted.add(snapshot.key)


def slow_to_tell(world: World) -> None:
    living = world.living()
    if living:
        process = world.states.chance.choice(living)
        world.log(f"FAULT the vault of {process.name} answers late")
        process.deaf_until_ms = world.now_ms + world.states.chance.choice((2_000, 6_000, 15_000))


def crash_while_all_are_slow_to_tell(world: World) -> None:
    world.log("FAULT all vaults answer late")
    for process in world.living():
        process.deaf_until_ms = world.now_ms + 15_000
    crash_worker(world)


def corrupt_and_crash(world: World) -> None:
    """The newest snapshot in a vault is corrupted, and a moment later a host crashes: the copy is needed."""
    found = [v for _, v in sorted(world.states.vaults.items()) if v.alive and any(v.snapshots())]
    if found:
        vault = world.states.chance.choice(found)
        newest = max(i.key for _, i in vault.snapshots())
        for _, snapshot in vault.snapshots():
            if snapshot.key == newest:
                snapshot.corrupt = True
        world.states.corrupted.add(newest)
        world.log(f"FAULT {newest} is corrupted in the vault of {vault.name}")
        world.after(world.states.chance.randint(1, 300), lambda: crash_host(world))


def crash_two_hosts(world: World) -> None:
    """Often both that have copies of one state."""
    crash_host(world)
    world.after(world.states.chance.randint(0, 400), lambda: crash_host(world))


def preempted(world: World) -> None:
    """Preempt the job, then start it again.

    All agents get the signal within a second or two, possibly twice, and possibly along with all other processes.
    """
    chance, living = world.states.disk, world.living()
    name, all_processes = chance.choice(("SIGTERM", "SIGTERM", "SIGUSR1")), chance.random() < 0.3
    for process in living:
        delay_ms = chance.choice((0, 5, 300, 1_900))
        world.after(delay_ms, lambda p=process: _signalled(p, name, workers=all_processes))  # type: ignore[misc]
        if chance.random() < 0.15:
            again_ms = delay_ms + chance.choice((100, 1_500, 9_000))
            world.after(again_ms, lambda p=process: _signalled(p, "SIGTERM", workers=False))  # type: ignore[misc]
    requeue(world, [(p.node_id, p.host.name) for p in living])


def evict_store_host(world: World, node_id: str) -> None:
    """Before the run begins: let the store end with this node, and tell only its agent to end at some moment."""

    def evict() -> None:
        for process in world.living():
            if process.node_id == node_id:
                process.sigterm()

    world.store_host = node_id
    world.after(random.Random(f"eviction of {world.seed}").randint(2_000, 15_000), evict)


def _signalled(process: Process, name: str, *, workers: bool) -> None:
    if process.alive:
        process.sigterm(name)
        if workers and process.workers is not None and name == "SIGTERM":  # the other one is ignored by workers
            process.worker_failed(process.workers, exit_status=-15)


def requeue(world: World, nodes: list[tuple[str, str]]) -> None:
    """The same nodes again, once the last agent has gone."""
    if world.calm:
        return
    if world.living():
        world.after(500, lambda: requeue(world, nodes))
        return
    world.log("the job is started again")
    for node_id, host in nodes:
        _launch(world, node_id, host)


STATE_FAULTS = (
    crash_host,
    crash_host,
    crash_two_hosts,
    kill_vault,
    corrupt_copy,
    corrupt_and_crash,
    corrupt_and_crash,
    slow_to_tell,
)


# -- faults of an etcd cluster; drawn by its own chance ---------------------------------------------------------------


def lose_member(world: World) -> None:
    world.cluster.lose(world.cluster.chance.randrange(MEMBERS))


def lose_leader_in_a_commit(world: World) -> None:
    """The next record that an agent writes is in the new leader's log, or is not; the agent does not know."""
    world.cluster.trap = world.cluster.on


def stop_member(world: World) -> None:
    cluster = world.cluster
    cluster.lose(cluster.chance.randrange(MEMBERS), stopped_ms=cluster.chance.choice((500, 3_000, 10_000)))


def crash_worker_in_an_election(world: World) -> None:
    """So that the plan, or what leads to it, meets the loss."""
    lose_leader_in_a_commit(world)
    crash_worker(world)


CLUSTER_FAULTS = (
    lose_member,
    lose_leader_in_a_commit,
    lose_leader_in_a_commit,
    crash_worker_in_an_election,
    stop_member,
)


# -- faults of connections between agents; drawn by their own chance -------------------------------------------------


def break_link(world: World) -> None:
    """One connection breaks, for both or for one of its ends, and can be made again at once."""
    links = world.links
    if links.open:
        pair = links.chance.choice(sorted(links.open))
        sides = links.chance.choice(((0, 1), (0,), (1,)))
        world.log(f"FAULT the connection of {pair} breaks for {len(sides)}")
        links.broke(pair, links.chance.choice(tuple(DisconnectKind)), sides=sides)


def cut_hosts(world: World) -> None:
    """Two hosts do not reach each other for a while; sometimes a firewall says so, sometimes nobody does."""
    links, names = world.links, sorted({p.host.name for p in world.living()})
    if len(names) > 1:
        one, other = links.chance.sample(names, 2)
        answer = links.chance.choice((ReconnectResult.REFUSED, ReconnectResult.NO_RESPONSE))
        world.log(f"FAULT no way between {one} and {other}")
        links.cut(
            one, other, links.chance.choice((300, 2_000, 10_000)), answer, links.chance.choice(tuple(DisconnectKind))
        )


def isolate(world: World) -> None:
    """An agent loses all its connections, and lives; sometimes it is stopped too, for less than the timeout."""
    living, chance = world.living(), world.links.chance
    if living:
        process = chance.choice(living)
        world.log(f"FAULT {process.name} has no connections")
        world.links.isolate(process, chance.choice((300, 3_000, 20_000)))
        pause_ms = chance.choice((0, 0, world.scenario.interval_ms, 2 * world.scenario.interval_ms))
        if pause_ms:
            delay_ms = chance.choice((0, 100, world.scenario.interval_ms, 2_000))
            world.after(delay_ms, lambda: None if process.paused or not process.alive else process.pause(pause_ms))


def kill_a_linked_one(world: World) -> None:
    """An agent dies whose connections stand."""
    living, chance = [p for p in world.living() if not p.paused], world.links.chance
    if living:
        chance.choice(living).kill()


LINK_FAULTS = (break_link, cut_hosts, isolate, isolate, kill_a_linked_one)


# -- workers that stand still; drawn by their own chance --------------------------------------------------------------


def _runner(world: World, chance: random.Random) -> tuple[Process, Workers] | None:
    """A worker that runs, and is not on its way out."""
    members = [pair for pair in world.program.members() if not pair[0].paused or chance.random() < 0.3]
    ending = world.program.step >= world.scenario.total_steps
    return chance.choice(members) if members and not ending else None


def stop_worker(world: World) -> None:
    found = _runner(world, world.hangs.chance)
    if found is not None:
        world.log(f"FAULT the worker of {found[0].name} stops")
        world.hangs.stop(*found)


def slow_worker(world: World) -> None:
    """A worker is slow: it goes on 10 to 600 ms after the first alarm."""
    found = _runner(world, world.hangs.chance)
    if found is not None and world.program.has_trained(found[1].group):
        world.log(f"FAULT the worker of {found[0].name} is slow")
        world.hangs.stop(*found, long=False)


def stop_two(world: World) -> None:
    stop_worker(world)
    world.after(world.hangs.chance.choice((50, 1_000, 2_000)), lambda: stop_worker(world))


def deaf_watcher(world: World) -> None:
    """An agent does not look, for a while or for ever; at most one of all for ever."""
    living, hangs = world.living(), world.hangs
    if living:
        process = hangs.chance.choice(living)
        for_ms = hangs.chance.choice((800, 3_000, 10_000, 0))
        for_ever = not for_ms and max(hangs.deaf.values(), default=0) < FOR_EVER_MS
        hangs.deaf[process.name] = FOR_EVER_MS if for_ever else world.now_ms + (for_ms or 10_000)
        world.log(f"FAULT {process.name} does not look until {hangs.deaf[process.name]}")


def deaf_and_stopped(world: World) -> None:
    deaf_watcher(world)
    world.after(world.hangs.chance.randint(0, 1_000), lambda: stop_worker(world))


def desync(world: World) -> None:
    """A rank enters another operation than the others; it is another one that dies of it, if any does."""
    hangs, chance = world.hangs, world.hangs.chance
    found = _runner(world, chance)
    if found is None or not world.program.moves(found[1].group) or not world.program.has_trained(found[1].group):
        return
    process, workers = found
    group = workers.group
    hangs.stop(process, workers, place="all inside")
    number = hangs.stand(group)
    how = chance.choice(("op", "shape", "left out", "one too many", "step"))
    hangs.desyncs[group] = Desync(slot=workers.slot, number=number, how=how)  # type: ignore[arg-type]
    world.log(f"FAULT the worker of {process.name} enters another operation number {number}: {how}")
    others = [pair for pair in world.program.group(group) if pair[1] is not workers]
    victim, its_workers = chance.choice(others) if others else found
    if chance.random() < 0.25 or not others:
        return  # nobody dies: they just wait

    def dies() -> None:
        if its_workers.state in ("running", "stuck"):
            if chance.random() < 0.5:
                victim.worker_failed(its_workers, exit_status=-6)
            else:
                lost = ("torch.distributed.DistBackendError", "Connection closed by peer [10.0.0.7]:4711")
                victim.worker_failed(its_workers, exception=lost)

    victim.later(chance.choice((20, 500, 1_500, 3_000)), dies)


HANG_FAULTS = (
    stop_worker,
    stop_worker,
    stop_worker,
    stop_two,
    slow_worker,
    slow_worker,
    slow_worker,
    slow_worker,
    deaf_watcher,
    deaf_and_stopped,
    desync,
    desync,
    desync,
)


# -- what is wrong though nothing has failed; drawn by its own chance -------------------------------------------------


def unhealthy(world: World) -> None:
    living, findings = world.living(), world.findings
    if living:
        process = findings.chance.choice(living)
        findings.sicken(process)
        heals_ms = findings.chance.choice((None, 300, 2_000, 8_000))
        if heals_ms is not None:
            world.after(heals_ms, lambda: findings.heal(process))


def sick_newcomer(world: World) -> None:
    """A late joiner on a host that is unfit."""
    name = f"sick{len(world.processes)}"
    world.findings.sick_hosts.add(name)
    _launch(world, name)


def straggler(world: World) -> None:
    """A rank is slow, though not stuck. Told, or to be replaced."""
    chance = world.findings.chance
    found = _training(world)
    if found:
        reaction, attributed = chance.choice(("replace", "report")), chance.random() < 0.8
        world.findings.find(
            chance.choice(found)[0],
            chance.choice(found),
            "straggler",
            reaction=reaction,  # type: ignore[arg-type]
            attributed=attributed,
        )


def corruption(world: World) -> None:
    """A rank computes wrongly; states since an older one, that is there, are not to be trusted."""
    chance, found = world.findings.chance, _training(world)
    if not found:
        return
    trusted = None
    if world.states.on:
        keys = sorted(world.states.keys(v for _, v in sorted(world.states.vaults.items())))
        trusted = chance.choice([None, *keys[-4:], *keys[-4:]]) if chance.random() < 0.9 else None
        trusted = world.states.trusted_by_replay() if world.states.replays else trusted
    suspect, attributed = chance.choice(found), chance.random() < 0.6
    others = [pair for pair in found if pair is not suspect]
    world.findings.find(
        chance.choice(found)[0],
        suspect,
        "silent_corruption",
        reaction="recover",
        evict=chance.random() < 0.5,
        trusted=trusted,
        attributed=attributed,
        or_else=chance.choice(others) if others and not attributed else None,
    )


def _training(world: World) -> list[tuple[Process, Workers]]:
    return [pair for pair in world.program.members() if world.program.has_trained(pair[1].group)]


def straggler_and_standby(world: World) -> None:
    straggler(world)
    world.after(world.findings.chance.choice((100, 2_000)), lambda: late_joiner(world))


FINDING_FAULTS = (
    unhealthy,
    unhealthy,
    unhealthy,
    sick_newcomer,
    straggler,
    straggler_and_standby,
    straggler_and_standby,
    corruption,
    corruption,
    corruption,
)


def _schedule_own(world: World, chance: random.Random, faults: tuple[Callable[[World], None], ...]) -> None:
    """Faults of one kind, drawn by its own chance, while most runs still train."""
    for _ in range(chance.choice((1, 2, 4))):
        fault, at_ms = chance.choice(faults), chance.randint(2_000, min(20_000, world.scenario.safety_ms))
        world.after(at_ms, lambda f=fault: f(world))  # type: ignore[misc]


def _schedule_link_faults(world: World) -> None:
    chance = world.links.chance
    for _ in range(chance.choice((0, 1, 2, 4)) if world.links.on else 0):
        fault, at_ms = chance.choice(LINK_FAULTS), chance.randint(2_000, world.scenario.safety_ms)
        world.after(at_ms, lambda f=fault: f(world))  # type: ignore[misc]


def _schedule_state_faults(world: World) -> None:
    chance = world.states.chance
    for _ in range(chance.choice((0, 1, 2, 4)) if world.states.on else 0):
        fault, at_ms = chance.choice(STATE_FAULTS), chance.randint(2_000, world.scenario.safety_ms)
        world.after(at_ms, lambda f=fault: f(world))  # type: ignore[misc]
    if world.states.on and world.states.disk.random() < 0.3:
        world.after(world.states.disk.randint(4_000, 12_000), lambda: preempted(world))
    silence = random.Random(f"silence of {world.seed}")
    if world.states.on and silence.random() < 0.05:
        world.after(silence.randint(6_000, 12_000), lambda: crash_while_all_are_slow_to_tell(world))
    rehearsals = random.Random(f"rehearsals of {world.seed}")
    if world.states.on and rehearsals.random() < 0.2:
        world.after(rehearsals.randint(4_000, 15_000), lambda: operator_rehearse(world))
    rollbacks = random.Random(f"rollbacks of {world.seed}")
    if world.states.on and rollbacks.random() < 0.2:
        world.after(rollbacks.randint(4_000, 15_000), lambda: operator_roll_back(world, rollbacks))


def _schedule_resizing(world: World) -> None:
    """Lose one or two hosts at a time, and add new ones. A new host may die at any point while it joins."""
    chance, at_ms = random.Random(f"resizing of {world.seed}"), 5_000

    def lose(names: list[str]) -> None:
        living = world.living()
        for process in [p for p in living if p.node_id in names] if names else chance.sample(living, len(living) > 1):
            process.kill()

    for turn in range(chance.choice((1, 2))):
        at_ms += chance.randint(1_000, 8_000)
        for number in range(chance.choice((1, 1, 2))):
            name, back_ms = chance.choice((f"new{number}", f"new{turn}-{number}")), at_ms + chance.randint(5_000, 9_000)
            world.after(at_ms, lambda: lose([]))
            world.after(back_ms, lambda n=name: _launch(world, n))  # type: ignore[misc]
            if chance.random() < 0.3:
                world.after(back_ms + chance.randint(500, 6_000), lambda n=name: lose([n]))  # type: ignore[misc]
        at_ms += 10_000


def _schedule_updates(world: World) -> None:
    """Request updates every few seconds. A host crashes during some of them."""
    chance = world.updates.chance
    for at_ms in range(chance.randint(4_000, 8_000), world.scenario.safety_ms - 5_000, 5_000):
        world.after(at_ms, world.updates.request)
        if chance.random() < 0.2:
            world.after(at_ms + chance.randint(0, 5_000), lambda: crash_host(world))


def schedule(world: World) -> None:
    """Draws the faults of the safety phase."""
    s = world.scenario
    if s.theme == "rack":
        world.after(s.safety_ms * 3 // 4, lambda: lose_rack(world, "rack0"))
    elif s.theme != "large":
        _schedule_state_faults(world)
        _schedule_link_faults(world)
        if world.cluster.on:
            _schedule_own(world, world.cluster.chance, CLUSTER_FAULTS)
        if world.hangs.on:
            _schedule_own(world, world.hangs.chance, HANG_FAULTS)
        if world.findings.on:
            _schedule_own(world, world.findings.chance, FINDING_FAULTS)
    if s.theme == "resizing":
        _schedule_resizing(world)
    if s.theme == "updates":
        _schedule_updates(world)
    if s.theme == "success":
        stop_at_the_end(world)
    if s.theme == "large":
        world.after(s.safety_ms // 2, lambda: kill_observers(world))
    weights = [f.weight * (THEME_FACTOR if f.theme == s.theme else 1) for f in ALL]
    for _ in range(s.faults):
        fault = world.rng.choices(ALL, weights=weights)[0]
        at_ms = world.rng.randint(200, s.safety_ms)
        world.after(at_ms, lambda f=fault: f.happen(world))  # type: ignore[misc]
