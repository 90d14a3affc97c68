"""Real vaults with several ranks each and a tight limit. The memory is measured as the kernel counts it."""

import contextlib
import itertools
import random
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from lmres.gemini import vault_events
from lmres.gemini.client.worker import WorkerVault
from lmres.gemini.memory import compute_digest
from lmres.gemini.protocol.budget import memory_factor
from lmres.gemini.protocol.messages import RestoreRequest, Seal
from lmres.gemini.protocol.restore import RestoreChoice, choose_restore_step
from tests.contract.gemini import steady_vault
from tests.contract.gemini.vault_kit import (
    Node,
    kernel_bytes,
    kill,
    own_bytes,
    replace_vault,
    shared_bytes,
    start_writer,
    wait_grant,
)
from tests.support.waiting import BOUND_S, until

SIZE = 2 << 20
OWN = 4096
ALLOWANCE = SIZE // 4
"""For own parts and logs."""
ROOM = 1.4
"""A limit of so many times the shared parts has room for all else, but not for twice as many."""


class Hosts:
    """Vaults with ``local`` ranks each, which may hold ``limit`` shared parts. ``shard``: a rank's shared part."""

    def __init__(
        self, folder: Path, count: int, local: int, limit: float, shard: Callable[[int], int], **options: Any
    ) -> None:
        self.folder, self.local, self.limit, self.shard = folder, local, limit, shard
        self.options = {"compare": "hold", "anchors": True, **options}
        self.nodes = [self.start(f"n{n}") for n in range(count)]
        self.workers: list[WorkerVault] = []
        self.generation = 0
        self.peers = 1

    def start(self, name: str) -> Node:
        fraction = self.limit * SIZE / steady_vault.HOST_BYTES
        return Node(self.folder, name, memory_limit_fraction=fraction, **self.options)

    def ranks(self, n: int) -> tuple[int, ...]:
        return tuple(range(n * self.local, (n + 1) * self.local))

    def begin(self, safe: tuple[int, int] | None = None, *, layout: Callable[[int], str] | None = None) -> None:
        """Begin a generation. ``layout``: what a worker says of itself, by default its shard."""
        self.generation += 1
        count = len(self.nodes)
        for n, node in enumerate(self.nodes):
            node.assign(
                self.generation,
                *self.ranks(n),
                world_size=count * self.local,
                safe=safe,
                peers=tuple(self.nodes[(n + k) % count].peer for k in range(1, min(count, self.peers + 1))),
                coordinator=None if n == 0 else self.nodes[0].peer,
                members=tuple(each.name for each in self.nodes),
            )
        self.workers = [
            node.connect(rank, self.generation) for n, node in enumerate(self.nodes) for rank in self.ranks(n)
        ]
        for worker in self.workers if safe is not None else ():
            found = worker.await_restore(BOUND_S)
            assert found is not None and safe is not None
            assert compute_digest(found.shared) == compute_digest(memoryview(self.state(safe[0], worker.rank)))
            assert bytes(found.own) == own_bytes(safe[0], worker.rank, OWN)
        for worker in self.workers:
            text = "restored" if safe else layout(worker.rank) if layout else f"shard {self.shard(worker.rank)}"
            worker.reserve(shared_bytes=SIZE, own_bytes=OWN, layout=text)

    def state(self, step: int, rank: int) -> bytearray:
        return bytearray(shared_bytes(step, SIZE, self.shard(rank)))

    def capture(self, worker: WorkerVault, step: int, *, flip: bool = False) -> None:
        grant, state = wait_grant(worker), self.state(step, worker.rank)
        state[SIZE // 2] ^= flip
        if grant.stores_shared:
            grant.shared[:SIZE] = state
        grant.own[:OWN] = own_bytes(step, worker.rank, OWN)
        checksum = (
            f"sum {compute_digest(memoryview(state))}" if grant.wants_checksum else ""
        )  # as on a GPU: not the digest
        lengths = {"shared_length": SIZE, "own_length": OWN}
        worker.seal(grant, Seal(step=step, **lengths, layout="l", topology="t", checksum=checksum))

    def step(self, step: int, *flipped: int) -> None:
        for worker in reversed(self.workers):  # the rank that stores is last
            self.capture(worker, step, flip=worker.rank in flipped)

    def train(self, first: int, last: int) -> None:
        for step in range(first, last + 1):
            self.step(step)
            for node in self.nodes:
                until(lambda node=node, step=step: node.safe_step() == step, f"step {step} is safe at {node.name}")

    def restart(self, *, lose: int | None = None) -> int:
        """End the workers, and restore what the agents would choose. Return its step. ``lose``: replace this host."""
        for worker in self.workers:
            worker.close()
        if lose is not None:
            self.nodes[lose].close()
            self.nodes[lose] = self.start(f"new{self.generation}")
        holdings = [node.holdings(self.generation) for node in self.nodes]
        slots = {n: node.name for n, node in enumerate(self.nodes)}
        found = choose_restore_step(holdings, slots=slots, local_world_size=self.local, topology="t")
        assert isinstance(found, RestoreChoice), found
        for n, node in enumerate(self.nodes):
            node.vault.prepare(
                RestoreRequest(
                    generation=self.generation + 1,
                    step=found.step,
                    origin=found.origin,
                    ranks=self.ranks(n),
                    sources=tuple(each.peer for each in self.nodes),
                    manifests=tuple(copy for held in holdings for copy in held.copies),
                )
            )
        self.begin((found.step, found.origin))
        return found.step

    def holds(self, parts: int) -> None:
        """Wait until each vault holds so many shared parts, and little else."""
        for node in self.nodes:
            what = f"{node.name} holds {parts} shared parts"
            until(lambda node=node: 0 <= kernel_bytes(node) - parts * SIZE <= ALLOWANCE, what)

    def status(self, name: str) -> list[Any]:
        return [node.status()[name] for node in self.nodes]

    def close(self) -> None:
        for each in (*self.workers, *self.nodes):
            each.close()


@pytest.fixture
def hosts_of(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., Hosts]]:
    replace_vault(monkeypatch, steady_vault.__name__)
    with contextlib.ExitStack() as stack:
        yield lambda *given, **options: stack.enter_context(contextlib.closing(Hosts(tmp_path, *given, **options)))


def ddp(_: int) -> int:
    return 0


def fsdp(rank: int) -> int:
    return rank


@pytest.mark.parametrize(
    ("shard", "distinct", "copies"),
    [(ddp, 1, 0), (fsdp, 4, 4), (lambda rank: rank % 2, 2, 0), (lambda rank: rank // 2, 2, 2)],
    ids=["ddp", "fsdp", "hsdp on a host", "hsdp across hosts"],
)
def test_twice_the_distinct_state_and_twice_the_copies_protect_a_host(hosts_of, shard, distinct, copies) -> None:
    parts = 2 * (distinct + copies)
    hosts = hosts_of(2, 4, ROOM * parts, shard)
    hosts.begin()
    hosts.train(1, 2)
    hosts.holds(parts)
    for found in hosts.status("budget"):
        assert (found["buffers"], found["lacks"]) == (2, "replay")
        assert (found["state_bytes"] // SIZE, found["copies_bytes"] // SIZE) == (distinct, copies)
    allocated = hosts.status("allocated_bytes")
    hosts.train(3, 5)
    assert hosts.status("allocated_bytes") == allocated
    assert hosts.restart() == 5
    hosts.train(6, 8)
    # The slot of a worker that has only disconnected is replaced: its process may still write.
    assert all(
        now - then <= distinct * SIZE + ALLOWANCE
        for now, then in zip(hosts.status("allocated_bytes"), allocated, strict=True)
    )
    assert hosts.restart(lose=1) == 8
    hosts.train(9, 11)
    hosts.holds(parts)
    assert [found["held"] for found in hosts.status("copies")] == [2, 2]
    assert not any(
        node.told(vault_events.NoMemoryForState) or node.told(vault_events.CorruptionFound) for node in hosts.nodes
    )


def test_replay_gets_its_buffers_when_the_copies_turn_out_to_be_small(hosts_of) -> None:
    hosts = hosts_of(2, 4, ROOM * 4, ddp)
    hosts.begin()
    hosts.train(1, 1)
    hosts.holds(4)
    for step in range(2, 8):
        for worker in hosts.workers:
            worker.report_replay(step=step, part=0, parts=1, what="part", digest="right", steady=True)
        hosts.train(step, step)
    assert hosts.status("anchor")[0] is not None
    assert not any(node.told(vault_events.NoMemoryForAnchors) for node in hosts.nodes)


@pytest.mark.parametrize(
    ("shard", "shards", "replicas", "replay"),
    [(ddp, 1, 2, True), (fsdp, 3, 2, True), (fsdp, 3, 2, False), (fsdp, 3, 3, False)],
)
def test_with_plenty_of_memory_a_vault_takes_what_the_formula_says(hosts_of, shard, shards, replicas, replay) -> None:
    hosts = hosts_of(3, 1, 100, shard, anchors=replay)
    hosts.peers = replicas - 1
    hosts.begin()
    hosts.train(1, 5)
    parts = memory_factor(shards=shards, replicas=replicas, replay=replay, files=False)
    hosts.holds(parts)
    assert max(hosts.status("allocated_bytes")) <= parts * SIZE + ALLOWANCE, "it has never held more"


def test_a_program_that_can_not_be_replayed_gets_no_buffers_for_it(hosts_of) -> None:
    hosts = hosts_of(2, 1, 100, fsdp)
    hosts.begin()
    hosts.train(1, 1)
    for first, replays, parts in ((2, False, 4), (7, True, 8), (12, False, 4)):
        for worker in hosts.workers:
            worker.set_can_replay(replays)
        hosts.train(first, first + 4)
        hosts.holds(parts)
    assert hosts.restart() == 16
    hosts.train(17, 18)
    hosts.holds(4)
    assert not any(node.told(vault_events.NoMemoryForAnchors) for node in hosts.nodes)


def test_with_plenty_of_memory_no_worker_computes_a_checksum(hosts_of) -> None:
    hosts = hosts_of(1, 2, 100, ddp)
    hosts.begin()
    assert all(grant.stores_shared and not grant.wants_checksum for grant in map(wait_grant, hosts.workers))


def test_the_ranks_come_before_the_copies(hosts_of) -> None:
    hosts = hosts_of(2, 2, ROOM * 4, fsdp)
    hosts.begin()
    hosts.train(1, 3)
    hosts.holds(4)
    assert [found["lacks"] for found in hosts.status("budget")] == ["copies", "copies"]
    assert "checkpoint.replicas" in hosts.nodes[0].told(vault_events.CopyCountChanged)[0].reason


def test_with_room_for_the_copies_of_one_host_of_two_every_host_has_a_copy(hosts_of) -> None:
    hosts = hosts_of(3, 2, 10, fsdp)
    hosts.peers = 2
    hosts.begin()
    for rank in (0, 1, 4, 5):
        hosts.capture(hosts.workers[rank], 1)
    until(lambda: len(hosts.status("replicas")[0]) == 2, "n0 holds the copies of n2, which must then give way to n1")
    for rank in (2, 3):
        hosts.capture(hosts.workers[rank], 1)
    until(lambda: hosts.status("safe") == [[1, 1]] * 3, "step 1 is safe")
    hosts.train(2, 3)
    hosts.holds(8)
    assert [(found["held"], found["wanted"]) for found in hosts.status("copies")] == [(2, 3)] * 3


def test_if_not_every_rank_fits_none_gets_memory_and_one_message_says_why(hosts_of) -> None:
    hosts = hosts_of(1, 4, 5, fsdp)
    hosts.begin()
    (node,) = hosts.nodes
    reason = until(lambda: node.told(vault_events.NoMemoryForState), "the agent gets the event")[0].reason
    assert "need 16.0 MiB" in reason and "memory_limit_fraction" in reason
    hosts.holds(0)
    assert len(node.told(vault_events.NoMemoryForState)) == 1 and all(
        worker.poll_grant() is None for worker in hosts.workers
    )


@pytest.mark.parametrize("count", [1, 2])
@pytest.mark.parametrize("flipped", [0, 2], ids=["the rank that stores", "another rank"])
def test_a_flipped_bit_is_named_and_never_restored(hosts_of, count: int, flipped: int) -> None:
    hosts = hosts_of(count, 3, ROOM * 2, ddp)
    hosts.begin()
    hosts.train(1, 2)
    hosts.step(3, flipped)
    (found,) = until(lambda: hosts.nodes[0].told(vault_events.CorruptionFound), "the finding")
    assert found.groups == (tuple(rank for rank in range(3 * count) if rank != flipped), (flipped,))
    assert found.trusted == (2, 1)
    assert hosts.restart() == 2
    hosts.train(3, 4)
    assert not any(node.told(vault_events.NoMemoryForState) for node in hosts.nodes)


@pytest.mark.parametrize("flipped", [0, 1])
def test_of_two_ranks_the_repeated_step_shows_the_wrong_one(hosts_of, flipped: int) -> None:
    hosts = hosts_of(1, 2, ROOM * 2, ddp)
    hosts.begin()
    hosts.train(1, 1)
    hosts.step(2, flipped)
    until(lambda: hosts.nodes[0].told(vault_events.CorruptionFound), "the finding")
    assert hosts.restart() == 1
    hosts.train(2, 2)
    (again,) = until(lambda: hosts.nodes[0].told(vault_events.CorruptionFound)[1:], "the answer")
    assert (again.check, again.ranks) == ("again", (flipped,))


@pytest.mark.parametrize("compare", ["hold", "off"])
def test_ranks_that_only_look_alike_get_buffers_of_their_own(hosts_of, compare: str) -> None:
    """As with tensor parallelism without DTensor."""
    hosts = hosts_of(2, 4, ROOM * 4, lambda rank: rank % 2, compare=compare)
    hosts.begin(layout=lambda _: "the same")
    hosts.step(1)
    hosts.holds(4)
    hosts.step(2)  # with a grant from before
    hosts.train(10, 11)
    assert hosts.restart() == 11
    assert not any(node.told(vault_events.CorruptionFound) for node in hosts.nodes)


def test_replicas_that_part_later_get_buffers_of_their_own(hosts_of) -> None:
    """As with local SGD after its warm-up."""
    hosts = hosts_of(1, 3, ROOM * 6, ddp)
    hosts.begin()
    hosts.train(1, 2)
    hosts.shard = fsdp
    hosts.step(3)
    until(lambda: hosts.status("budget")[0]["state_bytes"] > 3 * SIZE, "the ranks count as different")
    hosts.step(4)  # with a grant from before
    hosts.train(5, 7)
    hosts.holds(6)
    assert hosts.restart() == 7
    assert not hosts.nodes[0].told(vault_events.CorruptionFound)


def test_a_step_that_the_storing_rank_has_not_finished_is_not_restored(hosts_of) -> None:
    hosts = hosts_of(1, 3, ROOM * 2, ddp)
    hosts.begin()
    hosts.train(1, 2)
    for worker in hosts.workers[1:]:
        hosts.capture(worker, 3)
    wait_grant(hosts.workers[0]).shared[: SIZE // 2] = shared_bytes(3, SIZE // 2)
    assert hosts.restart() == 2
    hosts.train(3, 4)


def test_a_step_that_the_storing_rank_skips_does_not_block_the_next(hosts_of) -> None:
    hosts = hosts_of(1, 2, ROOM * 2, ddp)
    hosts.begin()
    hosts.train(1, 1)
    hosts.capture(hosts.workers[1], 2)
    hosts.capture(hosts.workers[0], 3)
    hosts.capture(hosts.workers[1], 3)
    hosts.train(4, 5)


@pytest.mark.parametrize(("shard", "parts"), [(ddp, 2), (ddp, 4), (fsdp, 8)])
def test_ranks_that_never_wait_and_skip_steps_at_random_stay_protected(hosts_of, shard, parts: int) -> None:
    hosts = hosts_of(2, 2, ROOM * parts, shard)
    hosts.begin()
    chance, steps, safe = random.Random(parts), itertools.count(1), set()

    def train() -> bool:
        step = next(steps)
        for worker in chance.sample(hosts.workers, len(hosts.workers)):
            skips = step < 30 and chance.random() < 0.1  # not for ever: each miss doubles the gate's distance
            if not skips and worker.poll_grant(step) is not None:
                hosts.capture(worker, step)
        safe.add(hosts.nodes[0].safe_step())
        return len(safe) > 4 and max(safe) > 30

    until(train, "steps become safe again and again", 3 * BOUND_S)
    assert hosts.restart() >= max(safe)
    assert not any(
        node.told(vault_events.CorruptionFound) or node.told(vault_events.NoMemoryForState) for node in hosts.nodes
    )


def test_a_killed_worker_leaves_its_buffers_to_the_next(hosts_of) -> None:
    (node,) = hosts_of(1, 1, ROOM * 2, ddp).nodes
    for generation in (1, 2, 3):
        node.assign(generation, 0)
        writer = start_writer(node, rank=0, generation=generation, first=1, size=SIZE)
        try:
            until(lambda: node.safe_step() > 2, "some steps are safe")
        finally:
            kill(writer)
        assert node.status()["allocated_bytes"] == 2 * (SIZE + OWN)


def test_files_hold_the_shared_part_once_and_restore_every_rank(hosts_of, tmp_path: Path) -> None:
    files = tmp_path / "files"
    hosts = hosts_of(1, 3, ROOM * 2, ddp, durable_directory=str(files), durable_every=2)
    hosts.begin()
    hosts.train(1, 2)
    until(lambda: hosts.nodes[0].told(vault_events.CheckpointWritten), "step 2 is in files")
    assert SIZE < sum(file.stat().st_size for file in files.rglob("*") if file.is_file()) < SIZE + ALLOWANCE
    assert hosts.restart(lose=0) == 2
    hosts.train(3, 3)
