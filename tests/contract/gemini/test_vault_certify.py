"""Several vaults that compare replicas: a key that differs is never safe, and keys certified by replay are kept."""

from contextlib import ExitStack
from pathlib import Path
from typing import Any

from lmres.gemini import vault_events
from lmres.gemini.client.worker import WorkerVault
from lmres.gemini.files import layout
from lmres.gemini.protocol.inventory import SnapshotInfo
from lmres.gemini.protocol.messages import Seal
from lmres.gemini.protocol.retention import Retention
from tests.contract.gemini.vault_kit import RUN, Group, group_of, own_bytes, restore, shared_bytes, wait_grant
from tests.support.waiting import until

SIZE = 1 << 20
PARTS = 2


def comparing(stack: ExitStack, folder: Path, count: int, **options: Any) -> Group:
    return group_of(stack, folder, count, **{"compare": "hold", **options})


def capture(worker: WorkerVault, step: int, *, flip: bool = False, all_finite: bool = True) -> None:
    """Capture a step with the same shared part on all ranks. ``flip``: change one bit of it."""
    grant = wait_grant(worker)
    shared = bytearray(shared_bytes(step, SIZE))
    shared[SIZE // 2] ^= flip
    grant.shared[:SIZE] = shared
    grant.own[:4096] = own_bytes(step, worker.rank, 4096)
    snapshot = Seal(
        step=step,
        shared_length=SIZE,
        own_length=4096,
        topology="t",
        layout="l",
        all_finite=all_finite,
    )
    worker.seal(grant, snapshot)


def step_of_all(workers: list[WorkerVault], step: int, *flipped: int, **more: Any) -> None:
    for worker in workers:
        capture(worker, step, flip=worker.rank in flipped, **more)


def replay_of_all(workers: list[WorkerVault], step: int, part: int, *wrong: int, steady: bool = True) -> None:
    for worker in workers:
        digest = "wrong" if worker.rank in wrong else "right"
        worker.report_replay(step=step, part=part, parts=PARTS, what=f"part {part}", digest=digest, steady=steady)


def trusts(copies: tuple[SnapshotInfo, ...], step: int) -> set[str]:
    return {copy.trust for copy in copies if copy.step == step}


def test_a_key_with_a_flipped_bit_is_reported_and_never_safe(stack: ExitStack, tmp_path: Path) -> None:
    group = comparing(stack, tmp_path, 3)
    group.assign(1)
    workers = group.workers(1, SIZE)
    for step in (1, 2):
        step_of_all(workers, step)
        group.until_safe(step)
    step_of_all(workers, 3, 1)
    (found,) = until(lambda: group.nodes[0].told(vault_events.CorruptionFound), "the finding")
    assert (found.check, found.step, found.origin) == ("state", 3, 1)
    assert found.groups == ((0, 2), (1,)) and found.trusted == (2, 1)
    step_of_all(workers, 4, 1)  # the buffers are free again, and the state stays wrong
    for copies in group.freeze(1):
        assert trusts(copies, 2) == {"verified"} and trusts(copies, 3) <= {"unverified"}
    assert group.nodes[0].safe_step() == 2 and group.nodes[0].status()["verified"] == [2, 1]
    assert len(group.nodes[0].told(vault_events.CorruptionFound)) == 1
    assert not any(node.told(vault_events.CorruptionFound) for node in group.nodes[1:])


def test_in_report_mode_a_key_that_differs_is_safe_but_not_verified(stack: ExitStack, tmp_path: Path) -> None:
    group = comparing(stack, tmp_path, 2, compare="report")
    group.assign(1)
    workers = group.workers(1, SIZE)
    step_of_all(workers, 1)
    group.until_safe(1)
    step_of_all(workers, 2, 1)
    group.until_safe(2)
    assert group.nodes[0].told(vault_events.CorruptionFound)
    assert all(trusts(copies, 2) == {"unverified"} for copies in group.freeze(1))


def test_a_state_that_is_not_finite_is_not_verified(stack: ExitStack, tmp_path: Path) -> None:
    group = comparing(stack, tmp_path, 2)
    group.assign(1)
    workers = group.workers(1, SIZE)
    step_of_all(workers, 1, all_finite=False)
    group.until_safe(1)
    assert group.nodes[0].status()["verified"] is None


def test_repeated_steps_show_who_was_wrong(stack: ExitStack, tmp_path: Path) -> None:
    group = comparing(stack, tmp_path, 2)
    group.assign(1)
    workers = group.workers(1, SIZE)
    step_of_all(workers, 1)
    group.until_safe(1)
    step_of_all(workers, 2, 0)
    until(lambda: group.nodes[0].told(vault_events.CorruptionFound), "the finding")
    for worker in workers:
        worker.close()
    copies = group.freeze(1)
    for n, node in enumerate(group.nodes):
        peers = (group.nodes[1 - n].peer,)
        coordinator = None if n == 0 else group.nodes[0].peer
        restore(
            node,
            2,
            copies[n],
            (1, 1),
            (n,),
            peers=peers,
            coordinator=coordinator,
            members=("n0", "n1") if n == 0 else (),
        )
    workers = group.workers(2, SIZE)
    step_of_all(workers, 2)
    group.until_safe(2)
    found = until(lambda: group.nodes[0].told(vault_events.CorruptionFound)[1:], "the answer")[0]
    assert found.check == "again" and found.ranks == (0,) and (found.origin, found.then) == (2, 1)


def until_anchor(group: Group) -> list[int]:
    """Wait until all vaults know the same anchor, and return it."""
    found = until(lambda: group.nodes[0].status()["anchor"], "an anchor")
    for node in group.nodes[: group.count]:
        until(lambda node=node: node.status()["anchor"] == found, f"{node.name} knows the anchor")
    return list(found)


def test_a_key_certified_by_replay_is_kept_by_every_vault(stack: ExitStack, tmp_path: Path) -> None:
    group = comparing(stack, tmp_path, 2, anchors=True)
    group.assign(1)
    workers = group.workers(1, SIZE)
    step = 0
    for part in (0, 1, 0, 1):
        step += 1
        replay_of_all(workers, step, part)
        step_of_all(workers, step)
        group.until_safe(step)
    anchor = until_anchor(group)
    assert anchor[0] < step
    for _ in range(5):
        step += 1
        step_of_all(workers, step)
        group.until_safe(step)
    for copies in group.freeze(1):
        held = {copy.rank: copy for copy in copies if [copy.step, copy.origin] == anchor}
        assert held.keys() == {0, 1}, copies
        assert all(copy.has == ("shared", "own") and copy.trust == "verified" for copy in held.values())


def test_a_wrong_replay_trusts_the_anchor(stack: ExitStack, tmp_path: Path) -> None:
    group = comparing(stack, tmp_path, 3, anchors=True)
    group.assign(1)
    workers = group.workers(1, SIZE)
    for step, part in enumerate((0, 1, 0, 1), start=1):
        replay_of_all(workers, step, part)
        step_of_all(workers, step)
        group.until_safe(step)
    anchor = until_anchor(group)
    replay_of_all(workers, 5, 0, 2)
    step_of_all(workers, 5)
    (found,) = until(lambda: group.nodes[0].told(vault_events.CorruptionFound), "the finding")
    assert found.check == "replay" and found.groups == ((0, 1), (2,)) and found.what == "part 0"
    assert found.trusted is not None and anchor <= list(found.trusted) <= [3, 1]


def test_a_certified_checkpoint_outlives_newer_ones_and_its_job(stack: ExitStack, tmp_path: Path) -> None:
    directory = tmp_path / "files"
    files = {"durable_directory": str(directory), "durable_every": 4, "retention": Retention(newest=1)}

    def train(group: Group, workers: list[WorkerVault], steps: range, *, replays: bool) -> None:
        for step in steps:
            if replays:
                replay_of_all(workers, step, step % PARTS)
            step_of_all(workers, step)
            group.until_safe(step)
            if step == 1 or step % 4 == 0:
                until(lambda step=step: group.nodes[0].status()["durable"]["newest"] == [step, origin], "its files")

    def kept() -> dict[int, bool]:
        return {copy.step: copy.is_certified for copy in layout.scan(directory, RUN).copies}

    first, origin = comparing(stack, tmp_path / "first", 2, anchors_in_files=True, **files), 1
    first.assign(origin, world_size=2)
    workers = first.workers(origin, SIZE)
    train(first, workers, range(1, 3), replays=True)
    assert until_anchor(first) == [1, 1], "it is written long before the interval is over"
    train(first, workers, range(3, 13), replays=False)
    until(lambda: kept() == {1: True, 4: False, 12: False}, "the anchor, its candidate and the newest step")
    assert (1, ["state", "replay"]) in [
        (each.step, each.checks) for each in first.nodes[0].told(vault_events.SnapshotCertified)
    ]
    assert first.nodes[0].status()["budget"]["buffers"] == 2
    first.close()

    second, origin = comparing(stack, tmp_path / "second", 2, anchors_in_files=True, **files), 2
    for n, (node, copies) in enumerate(zip(second.nodes, second.freeze(0), strict=True)):
        leader = {"coordinator": second.nodes[0].peer} if n else {"members": ("n0", "n1")}
        restore(node, origin, copies, (12, 1), (n,), world_size=2, **leader)
    workers = second.workers(origin, SIZE)
    train(second, workers, range(13, 17), replays=False)
    until(lambda: kept() == {1: True, 16: False}, "the anchor and the newest step")
    train(second, workers, range(17, 19), replays=True)
    until(lambda: kept() == {16: True}, "the next anchor")
    assert not any(node.told(vault_events.OperationFailed) for node in second.nodes)


def test_captures_continue_without_memory_for_kept_keys(stack: ExitStack, tmp_path: Path) -> None:
    group = comparing(stack, tmp_path, 1, anchors=True, copies=1, memory_limit_fraction=0.003)
    node = group.nodes[0]
    limit = node.status()["memory_limit_bytes"]
    group.assign(1)
    worker = node.reserving(0, 1, limit // 3)
    for step in (1, 2, 3):
        capture(worker, step)
        group.until_safe(step)
    (told,) = node.told(vault_events.NoMemoryForAnchors)
    assert "four snapshot buffers" in told.reason and not node.told(vault_events.NoMemoryForState)
    assert node.status()["anchor"] is None
