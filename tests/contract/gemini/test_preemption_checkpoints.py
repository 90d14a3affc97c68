"""A vault saves its snapshots at the agent's request, because the host is about to go."""

from contextlib import ExitStack
from pathlib import Path

from lmres.gemini import vault_events
from lmres.gemini.protocol.inventory import SnapshotKey
from lmres.gemini.protocol.messages import SaveSnapshots
from tests.contract.gemini.disk_kit import small_disk
from tests.contract.gemini.saving_kit import on_disk, saved, training, writing
from tests.contract.gemini.vault_kit import SIZE, capture, group_of, restore, restored_whole
from tests.support.messages import mentions
from tests.support.waiting import until


def test_own_snapshots_and_copies_of_a_lost_host_are_written_to_files(stack: ExitStack, tmp_path: Path) -> None:
    files = tmp_path / "files"
    group = training(stack, tmp_path, 2, durable_directory=str(files))
    group.until_safe(1)
    first, second = group.nodes
    second.close()
    first.vault.freeze(1)
    first.vault.save(SaveSnapshots(SnapshotKey(1, 1), (0, 1)))
    assert saved(first) == ""
    assert on_disk(files) == [(1, 0), (1, 1)]


def test_a_part_that_replicas_share_is_written_once_and_restored_for_all(stack: ExitStack, tmp_path: Path) -> None:
    files = {"durable_directory": str(tmp_path / "files")}
    group = training(stack, tmp_path / "one", 2, alike=True, **files)
    group.until_safe(1)
    for rank, node in enumerate(group.nodes):
        node.vault.save(SaveSnapshots(SnapshotKey(1, 1), (rank,), sharing=(1,)))
        assert saved(node) == ""
    assert SIZE < sum(path.stat().st_size for path in (tmp_path / "files").rglob("*") if path.is_file()) < 1.5 * SIZE
    group.close()
    again = group_of(stack, tmp_path / "two", 2, copies=1, **files)
    copies = sum(again.freeze(0), ())
    for rank, node in enumerate(again.nodes):
        restore(
            node,
            5,
            copies,
            (1, 1),
            (rank,),
            coordinator=None if rank == 0 else again.nodes[0].peer,
            members=("n0", "n1"),
        )
        worker = node.connect(rank, 5)
        assert restored_whole(worker, alike=True).source == "durable"


def test_a_missing_snapshot_is_named(stack: ExitStack, tmp_path: Path) -> None:
    group = training(stack, tmp_path, 1, copies=1, durable_directory=str(tmp_path / "files"))
    group.nodes[0].vault.save(SaveSnapshots(SnapshotKey(7, 1), (0,)))
    assert mentions(saved(group.nodes[0]), "no snapshot", "step 7", "generation 1", "rank 0")


def test_without_files_the_vault_waits_for_copies_on_other_hosts(stack: ExitStack, tmp_path: Path) -> None:
    group = training(stack, tmp_path, 2)
    group.nodes[0].vault.save(SaveSnapshots(SnapshotKey(1, 1), (0,)))
    assert saved(group.nodes[0]) == ""
    assert {(c.rank, c.step) for c in group.nodes[1].vault.freeze(1)} >= {(0, 1)}


def test_on_a_full_disk_older_steps_are_removed_except_the_newest_complete_one(
    stack: ExitStack, tmp_path: Path
) -> None:
    with small_disk(tmp_path, 11) as place:  # room for two steps of four MiB
        node, worker = writing(stack, tmp_path, place, steps=2)
        capture(worker, 3, size=SIZE)
        until(lambda: node.told(vault_events.OperationFailed), "there is no room for a third one")
        node.vault.freeze(1)
        node.vault.save(SaveSnapshots(SnapshotKey(3, 1), (0,)))
        assert saved(node) == ""
        assert on_disk(place) == [(2, 0), (3, 0)]
        stack.close()


def test_a_disk_that_is_too_small_is_reported_and_nothing_is_lost(stack: ExitStack, tmp_path: Path) -> None:
    with small_disk(tmp_path, 2) as place:
        group = training(stack, tmp_path, 1, copies=1, durable_directory=str(place))
        group.nodes[0].vault.save(SaveSnapshots(SnapshotKey(1, 1), (0,)))
        assert mentions(saved(group.nodes[0]), "free", "another directory")
        assert on_disk(place) == []
        stack.close()


def test_a_final_save_falls_back_to_the_next_directory_that_works(stack: ExitStack, tmp_path: Path) -> None:
    files, blocked, spare = (tmp_path / name for name in ("files", "blocked", "spare"))
    files.touch()
    blocked.touch()
    group = training(stack, tmp_path, 2, alike=True, durable_directory=str(files))
    group.until_safe(1)
    second = group.nodes[1]
    fallbacks = (str(blocked), str(spare))
    second.vault.save(SaveSnapshots(SnapshotKey(1, 1), (1,), sharing=(1,), fallback_directories=fallbacks))
    assert mentions(saved(second), str(files), "set aside", str(spare))
    assert on_disk(spare) == [(1, 1)], "the shared part is included, because its writer may not fall back"


def test_files_of_rejected_steps_are_removed(stack: ExitStack, tmp_path: Path) -> None:
    node, _ = writing(stack, tmp_path, tmp_path / "files", steps=2)
    node.vault.freeze(1)
    node.vault.save(SaveSnapshots(SnapshotKey(1, 1), (0,)))
    assert saved(node) == ""
    assert on_disk(tmp_path / "files") == [(1, 0)]
