"""No state in files is overlooked or removed by mistake, and a state that is given up is written first."""

import errno
import json
import os
import shutil
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from lmres.gemini import vault_events
from lmres.gemini.client.worker import WorkerVault
from lmres.gemini.files import layout
from lmres.gemini.files.write import write_marker
from lmres.gemini.protocol.inventory import MAX_COPIES, SnapshotInventory, SnapshotKey, select_for_report
from lmres.gemini.protocol.messages import SaveSnapshots, SetAside, StepNotFinite
from lmres.gemini.protocol.restore import RestoreChoice, choose_restore_step
from lmres.gemini.protocol.retention import Retention
from lmres.policy.schema import parse_policy
from lmres.rendezvous.agent.event_log import EventLog
from lmres.rendezvous.protocol.vault_commands import VaultPlan, build_set_aside
from tests.contract.gemini.durable_kit import TOPOLOGY, make, part
from tests.contract.gemini.files_kit import clone, rewrite, tree, unanswered
from tests.contract.gemini.vault_kit import RUN, Node, capture, group_of, node_of, restore, restored_whole
from tests.contract.rendezvous.controller_kit import FIRST, SECOND, Agent
from tests.support.waiting import BOUND_S, until

SIZE = 1 << 20


def write(files: Path, step: int, origin: int = 1, *, history: int = 0, ranks: tuple[int, ...] = (0, 1)) -> Path:
    for rank in ranks:
        made = make(step=step, origin=origin, rank=rank, length=64)
        replace(made, image=replace(made.image, history=history)).write(files, run_id=RUN)
    return layout.step_folder(layout.run_folder(files, RUN), SnapshotKey(step, origin))


def keys(files: Path) -> set[tuple[int, int]]:
    folders = [folder.name.split("-") for folder in layout.run_folder(files, RUN).glob("step-*")]
    return {(int(step), int(origin[1:])) for _, step, origin in folders}


def chosen(held: SnapshotInventory, ranks: int = 2, topology: str = TOPOLOGY) -> tuple[int, int]:
    found = choose_restore_step([held], slots=dict.fromkeys(range(ranks), "n0"), local_world_size=1, topology=topology)
    assert isinstance(found, RestoreChoice), found
    assert set(found.source.values()) == {"durable"}
    return found.step, found.origin


def agent_of(stack: ExitStack, folder: Path, files: Path | None) -> Agent:
    text = f"schema_version: 1\ncheckpoint: {{durable: {{directory: {files or 'null'}}}}}\n"
    agent = Agent(folder / "n0", parse_policy(text, source="test"))
    events = EventLog(folder / "events.jsonl", run_id=RUN, node_id="n0")
    agent.safe._context = replace(agent.safe._context, events=events)
    stack.callback(events.close)
    stack.callback(agent.safe.close)
    return agent


def report(agent: Agent, generation: int = 0) -> SnapshotInventory:
    agent.safe.freeze(generation)
    agent.settle()
    assert agent.safe.inventory is not None
    return agent.safe.inventory


def listed(agent: Agent) -> SnapshotInventory:
    report(agent)
    return until(lambda: (held := agent.safe.inventory) and not held.unlisted and held, "the files are listed")


def writing_node(stack: ExitStack, folder: Path, files: Path, **options: Any) -> Node:
    return node_of(
        stack,
        folder,
        **{"durable_directory": str(files), "durable_every": 1, "retention": Retention(newest=2), **options},
    )


def train(node: Node, worker: WorkerVault, *steps: int) -> None:
    """Capture these steps, and wait until each is in files."""
    for step in steps:
        before = len(node.told(vault_events.CheckpointWritten))
        capture(worker, step)
        until(lambda before=before: len(node.told(vault_events.CheckpointWritten)) > before, f"step {step} is written")


# -- listing


def test_a_slow_directory_is_reported_as_unlisted_and_then_with_its_files(stack: ExitStack, tmp_path: Path) -> None:
    folder = write(tmp_path / "files", 10)
    agent = agent_of(stack, tmp_path, tmp_path / "files")
    with unanswered(folder / "rank-000000.json"):
        held = report(agent)
        assert str(tmp_path / "files") in held.unlisted
        assert held.port
        assert agent.vault().status()["frozen"], "the vault answers meanwhile"
    assert chosen(listed(agent)) == (10, 1)


def test_memory_is_reported_and_captures_go_on_while_the_directory_is_silent(stack: ExitStack, tmp_path: Path) -> None:
    folder = write(tmp_path / "files", 10)
    node = writing_node(stack, tmp_path, tmp_path / "files", durable_every=None)
    with unanswered(folder / "rank-000000.json"):
        for generation in (2, 3, 4):
            node.assign(generation, 0)
            capture(node.reserving(0, generation, SIZE), 1)
            until(lambda: node.safe_step() == 1, "step 1 is safe")
            assert [copy.key for copy in node.vault.freeze(generation)] == [(1, generation)]
            assert node.vault.last_inventory.unlisted


@pytest.mark.parametrize(
    ("number", "field"), [(errno.EIO, "unlisted"), (errno.ESTALE, "unlisted"), (errno.EACCES, "unreadable")]
)
@pytest.mark.parametrize("call", ["iterdir", "lstat", "read_bytes"])
def test_an_error_is_not_taken_for_an_empty_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str, number: int, field: str
) -> None:
    write(tmp_path, 10)
    write(tmp_path, 20)

    def fail(path: Path) -> None:
        raise OSError(number, os.strerror(number), str(path))

    with monkeypatch.context() as patch:
        patch.setattr(Path, call, fail)
        found = layout.scan(tmp_path, RUN)
        assert layout.prune(tmp_path, RUN, {(20, 1)}).removed == ()
    assert str(tmp_path) in getattr(found, field)
    assert bool(found.unlisted) != bool(found.unreadable)


def test_the_newest_complete_step_is_found_among_thousands(stack: ExitStack, tmp_path: Path) -> None:
    folder = write(tmp_path / "files", 1)
    for step in range(2, 1003):
        clone(folder, step=step)
    for step in range(1003, 1003 + MAX_COPIES):
        clone(folder, step=step, ranks="000000")
    assert chosen(listed(agent_of(stack, tmp_path, tmp_path / "files"))) == (1002, 1)


def test_a_vault_of_a_large_run_opens_only_the_files_that_it_needs(stack: ExitStack, tmp_path: Path) -> None:
    files, topology = tmp_path / "files", "24 ranks as 24 nodes of 1"
    made = [make(step=10, rank=rank, length=64) for rank in range(24)]
    for each in made:  # replicas: only rank 0 has written the shared part
        has = ("own",) if each.image.rank else each.image.has
        image = replace(each.image, shared=made[0].image.shared, has=has, topology=topology)
        replace(each, image=image, shared=made[0].shared).write(files, run_id=RUN)
    folder = layout.step_folder(layout.run_folder(files, RUN), SnapshotKey(10, 1))
    node = writing_node(stack, tmp_path, files)
    with unanswered(*(folder / layout.manifest_name(rank) for rank in range(8, 23))):
        assert node.vault.freeze(0, lists_all=False) == ()
        restore(node, 2, (), (10, 1), (23,))
        until(lambda: node.told(vault_events.SnapshotRestored), "rank 23 is restored")
        assert node.told(vault_events.SnapshotRestored)[0].source == "durable"
        node.vault.freeze(2, lists_all=False)
        own = until(lambda: [c for c in node.vault.snapshots() if c.place == "durable"], "its own file is listed")
        assert [(copy.rank, copy.for_all) for copy in own] == [(23, False)]
        assert layout.prune(files, RUN, [(20, 1)], ranks=(23,)) == layout.Pruned(removed=(), problems=())
    node.vault.freeze(2)
    until(lambda: any(copy.for_all for copy in node.vault.snapshots()), "the whole directory is listed")


def test_a_report_is_completed_when_the_files_of_all_ranks_are_wanted(stack: ExitStack, tmp_path: Path) -> None:
    write(tmp_path / "files", 10)
    agent = agent_of(stack, tmp_path, tmp_path / "files")
    agent.safe.freeze(0, list_all_ranks=False)
    agent.settle()
    assert agent.safe.inventory is not None and agent.safe.inventory.is_partial and not agent.safe.inventory.copies
    held = listed(agent)
    assert not held.is_partial and chosen(held) == (10, 1)


def test_a_step_of_more_ranks_than_a_report_can_name_is_found() -> None:
    count, image = 2 * MAX_COPIES, make(length=64).image
    topology = f"{count} ranks as {count} nodes of 1"
    files = [replace(image, step=step, rank=rank, topology=topology) for step in (10, 20) for rank in range(count)]
    held = SnapshotInventory(
        node_id="n0", incarnation="i", generation=0, address="a", port=1, copies=select_for_report([], files[:-1])
    )
    assert chosen(held, count, topology) == (10, 1)


def test_a_step_whose_shared_part_is_in_no_file_is_not_complete() -> None:
    files = [make(rank=rank, length=64).image for rank in (0, 1)]
    assert [copy.for_all for copy in select_for_report([], files)] == [True]
    assert [copy.for_all for copy in select_for_report([], [files[0], replace(files[1], has=("own",))])] == [
        False,
        False,
    ]


@pytest.mark.parametrize("with_check_sum", [True, False])
def test_a_manifest_from_the_future_is_reported(stack: ExitStack, tmp_path: Path, with_check_sum: bool) -> None:
    manifest = write(tmp_path / "files", 10) / "rank-000001.json"
    if with_check_sum:
        rewrite(manifest, version=6)
    else:
        manifest.write_text('{"version": 6}')
    held = listed(agent_of(stack, tmp_path, tmp_path / "files"))
    assert str(manifest.parent) in held.unreadable
    assert "version 6" in held.unreadable


@pytest.mark.parametrize("has_older", [True, False])
def test_a_damaged_step_is_passed_over_only_for_another(stack: ExitStack, tmp_path: Path, has_older: bool) -> None:
    (write(tmp_path / "files", 10) / "rank-000001.json").write_text("{")
    if has_older:
        write(tmp_path / "files", 5)
    held = listed(agent_of(stack, tmp_path, tmp_path / "files"))
    assert held.problem
    assert bool(held.unreadable) != has_older


def test_a_new_job_takes_the_history_that_was_continued_last(stack: ExitStack, tmp_path: Path) -> None:
    write(tmp_path / "files", 500, 1, history=1)
    write(tmp_path / "files", 20, 2, history=2)
    write(tmp_path / "files", 5, 3, history=3, ranks=(0,))
    assert chosen(listed(agent_of(stack, tmp_path, tmp_path / "files"))) == (20, 2)


def test_manifests_of_the_versions_1_and_2_are_read(stack: ExitStack, tmp_path: Path) -> None:
    """Names and check sums are those that the releases f634b89 (version 1) and c543680 (both) wrote."""
    folder = tmp_path / "files" / "run-1-4e65d3fbe8ad6535681b021b" / "step-000000000007-g000001"
    folder.mkdir(parents=True)
    parts = {name: {"xxh3_128": part(name.encode()).digest, "length": len(name)} for name in ("shared", "own", "log")}
    same = {"format": "lmres-image", "run_id": RUN, "step": 7, "origin": 1, "topology": TOPOLOGY, "parts": parts}
    for rank, check, name, data in (
        (0, "8b91585bfe60a8e6", "safetensors", "ownshared"),
        (1, "b6bf90575feefad9", "own", "own"),
    ):
        fields = {**same, "version": rank + 1, "rank": rank, "finite": True, "trust": "unverified", "check": check}
        (folder / f"rank-00000{rank}.json").write_text(json.dumps(fields))
        (folder / f"rank-00000{rank}.{name}").write_text(data)
        (folder / f"rank-00000{rank}.log").write_text("log")
    node = writing_node(stack, tmp_path, tmp_path / "files")
    copies = node.vault.freeze(0)
    assert [(copy.key, copy.for_all) for copy in copies] == [((7, 1), True)]
    restore(node, 2, copies, (7, 1), (1,))
    found = node.reserving(1, 2, SIZE).await_restore(BOUND_S)
    assert found is not None
    assert (bytes(found.shared), bytes(found.own)) == (b"shared", b"own")


# -- pruning


def test_files_of_other_histories_are_not_touched_and_displace_none(stack: ExitStack, tmp_path: Path) -> None:
    files = tmp_path / "files"
    for step, origin, history in ((1, 1, 0), (2, 2, 2), (500, 2, 2), (600, 2, 2)):
        write(files, step, origin, history=history)
    before = tree(files)
    node = writing_node(stack, tmp_path, files)
    node.vault.freeze(0)
    node.assign(3, 0)
    train(node, node.reserving(0, 3, SIZE), 1, 2, 3, 4)
    until(lambda: {key for key in keys(files) if key[1] == 3} == {(3, 3), (4, 3)}, "its own old steps are removed")
    node.vault.freeze(3)
    node.vault.save(SaveSnapshots(SnapshotKey(4, 3), (0,)))
    assert until(lambda: node.told(vault_events.SaveFinished), "it is saved")[0].problem == ""
    assert tree(files).items() >= before.items()


def test_a_history_is_pruned_across_jobs(stack: ExitStack, tmp_path: Path) -> None:
    files = tmp_path / "files"
    for job in range(1, 5):
        node = writing_node(stack, tmp_path / str(job), files)
        copies = node.vault.freeze(0)
        if job == 1:
            node.assign(job, 0)
        else:
            restore(node, job, copies, (job - 1, job - 1), (0,))
            until(lambda node=node: node.told(vault_events.SnapshotRestored), "it is restored")
        train(node, node.reserving(0, job, SIZE), job)
        until(lambda: len(keys(files)) <= 2, "old steps are removed")
        node.close()
    assert keys(files) == {(3, 3), (4, 4)}


def test_steps_that_were_rolled_back_displace_none(stack: ExitStack, tmp_path: Path) -> None:
    files = tmp_path / "files"
    node = writing_node(stack, tmp_path, files, retention=Retention(newest=3))
    node.assign(1, 0)
    train(node, node.reserving(0, 1, SIZE), 1, 20, 21)
    restore(node, 2, node.vault.freeze(1), (1, 1), (0,))
    until(lambda: node.told(vault_events.SnapshotRestored), "it is restored")
    worker = node.reserving(0, 2, SIZE)
    train(node, worker, 2, 3, 4)
    until(lambda: keys(files) == {(2, 2), (3, 2), (4, 2), (20, 1), (21, 1)}, "only step 1 is removed")
    train(node, worker, 22)
    until(lambda: keys(files) == {(3, 2), (4, 2), (22, 2)}, "they are removed once the run has passed them")


def test_only_steps_that_are_understood_are_removed(tmp_path: Path) -> None:
    folders = [write(tmp_path, step, history=1) for step in range(1, 9)]
    rewrite(folders[0] / "rank-000001.json", version=9)
    (folders[1] / "rank-000001.json").write_text("{")
    (folders[2] / "notes.txt").write_text("mine")
    (folders[3] / layout.SET_ASIDE).touch()
    rewrite(folders[4] / "rank-000001.json", history=7)
    (folders[5] / "rank-000001.json").unlink()
    assert layout.prune(tmp_path, RUN, {(8, 1)}, history=1, ranks=(1,)).removed == ()
    assert layout.prune(tmp_path, RUN, {(8, 1)}, history=1, ranks=(0,)).removed == ((6, 1), (7, 1))
    assert layout.discard_after(tmp_path, RUN, make(step=0).image).removed == ((8, 1),)


def test_a_new_job_continues_from_the_saved_step_and_from_a_banned_one_last(stack: ExitStack, tmp_path: Path) -> None:
    files = tmp_path / "files"
    folders = {step: write(files, step, history=1) for step in (672, 704, 705)}
    other = write(files, 900, 0)
    for folder in (folders[704], folders[705], other):
        (folder / layout.SET_ASIDE).touch()

    def next_job() -> tuple[int, int]:
        found = layout.scan(files, RUN)
        assert not found.problems
        copies = select_for_report((), [image for image in found.copies if image.origin])
        return chosen(
            SnapshotInventory(node_id="n0", incarnation="i", generation=0, address="a", port=1, copies=copies)
        )

    def end_with(step: int) -> None:
        node = writing_node(stack, tmp_path / str(step), files)
        node.vault.freeze(0)
        node.vault.save(SaveSnapshots(SnapshotKey(step, 1), (0,)))
        assert until(lambda: node.told(vault_events.SaveFinished), "it is saved")[0].problem == ""

    assert next_job() == (705, 1)
    end_with(672)
    assert next_job() == (672, 1)
    assert [folder for folder in (*folders.values(), other) if (folder / "banned").exists()] == [
        folders[704],
        folders[705],
    ]
    shutil.rmtree(folders[672])
    assert next_job() == (705, 1)
    end_with(704)
    assert next_job() == (704, 1)


def test_steps_that_are_set_aside_displace_none(stack: ExitStack, tmp_path: Path) -> None:
    files = tmp_path / "files"
    node = writing_node(stack, tmp_path, files, retention=Retention(newest=3))
    node.assign(1, 0)
    train(node, node.reserving(0, 1, SIZE), 1, 2, 3)
    write_marker(files, RUN, SnapshotKey(3, 1), layout.SET_ASIDE)
    restore(node, 2, node.vault.freeze(1), (3, 1), (0,))
    until(lambda: node.told(vault_events.SnapshotRestored), "it is restored")
    train(node, node.reserving(0, 2, SIZE), 4, 5)
    until(lambda: keys(files) == {(2, 1), (3, 1), (4, 2), (5, 2)}, "only step 1 is removed")


# -- setting aside


@pytest.mark.parametrize("is_aside", [False, True])
def test_a_state_that_stays_in_the_directory_gets_no_second_copy(is_aside: bool) -> None:
    copy = replace(make(step=7, origin=1, rank=0).image, place="durable", for_all=True, is_aside=is_aside)
    held = SnapshotInventory(node_id="n0", incarnation="i", generation=1, address="a", port=1, copies=(copy,))
    plan = replace(SECOND, action="stop", exit_code=1, set_aside=(7, 1), writers={"n0": (0,)})
    scene = VaultPlan(plan=plan, slot=0, inventories={"n0": held}, domains={})
    found = build_set_aside(scene, "n0", local_world_size=1, directories=("files", "other"))
    assert (found and found.directories) == (None if is_aside else ("other",))


@pytest.mark.parametrize("place", ["directory", "none", "broken"])
def test_a_state_that_is_given_up_is_written_and_a_new_job_continues_from_it(
    stack: ExitStack, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, place: str
) -> None:
    monkeypatch.chdir(tmp_path)
    files = tmp_path / "files"
    if place == "broken":
        files.touch()
    agent = agent_of(stack, tmp_path, None if place == "none" else files)
    worker = stack.enter_context(closing_worker(agent, VaultPlan(plan=FIRST, slot=0, inventories={}, domains={})))
    capture(worker, 7)
    until(lambda: vault_events.FirstSnapshotSafe in agent.told, "step 7 is safe")
    plan = replace(SECOND, recovery_step=0, recovery_origin=0, set_aside=(7, 1))
    scene = VaultPlan(plan=plan, slot=0, inventories={"n0": report(agent, 1)}, domains={})
    worker = stack.enter_context(closing_worker(agent, scene))
    capture(worker, 1)
    agent.safe.close()
    directory = files if place == "directory" else tmp_path / "lmres-set-aside" / "run-g2"
    assert sum(str(directory) in record.message for record in caplog.records if record.name == "lmres") == 1
    (event,) = until(lambda: events_in(tmp_path), "the event is written")
    assert (event["event"], event["step"], event["problem"]) == ("checkpoint_set_aside", 7, "")
    assert Path(event["folder"]).parents[1] == Path(event["directory"]) == directory
    assert layout.prune(directory, RUN, {(9, 1)}).removed == ()
    node = writing_node(stack, tmp_path / "next", directory)
    restore(node, 5, node.vault.freeze(0), (7, 1), (0,))
    worker = node.reserving(0, 5, SIZE)
    restored_whole(worker)


def events_in(folder: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for path in folder.glob("events.jsonl") for line in path.read_text().splitlines()]


def closing_worker(agent: Agent, scene: VaultPlan) -> closing[WorkerVault]:
    worker = agent.begin(scene)
    worker.reserve(shared_bytes=SIZE, own_bytes=4096)
    return closing(worker)


def order(files: Path, *ranks: int, within_s: float = BOUND_S) -> SetAside:
    return SetAside(
        key=SnapshotKey(1, 1), ranks=ranks, sharing=(), directories=(str(files),), for_good=True, within_s=within_s
    )


def test_copies_of_a_lost_host_are_set_aside_while_the_next_generation_begins(stack: ExitStack, tmp_path: Path) -> None:
    group = group_of(stack, tmp_path, 2)
    group.assign(1, world_size=2)
    for worker in group.workers(1, 16 * SIZE):
        capture(worker, 1, size=16 * SIZE)
    group.until_safe(1)
    node = group.nodes[0]
    group.nodes[1].close()
    node.vault.freeze(1)
    node.vault.set_aside(order(tmp_path / "files", 0, 1))
    node.assign(2, 0)
    worker = node.reserving(0, 2, SIZE)
    for step in (2, 3, 4):
        capture(worker, step)
    assert until(lambda: node.told(vault_events.SetAsideFinished), "it is set aside")[0].problem == ""
    assert [(copy.key, copy.rank) for copy in layout.scan(tmp_path / "files", RUN).copies] == [
        ((1, 1), 0),
        ((1, 1), 1),
    ]


@pytest.mark.parametrize(("ranks", "within_s", "why"), [((0, 1), BOUND_S, "rank 1"), ((0,), 0.0, "did not finish")])
def test_a_failure_to_set_aside_is_reported_and_captures_go_on(
    stack: ExitStack, tmp_path: Path, ranks: tuple[int, ...], within_s: float, why: str
) -> None:
    node = writing_node(stack, tmp_path, tmp_path / "files", durable_every=None)
    node.assign(1, 0)
    capture(node.reserving(0, 1, SIZE), 1)
    node.vault.freeze(1)
    node.vault.set_aside(order(tmp_path / "files", *ranks, within_s=within_s))
    node.assign(2, 0)
    capture(node.reserving(0, 2, SIZE), 1)
    (told,) = until(lambda: node.told(vault_events.SetAsideFinished), "the report")
    assert why in told.problem


# -- values that are not finite


def test_the_last_finite_state_is_written_and_stays(stack: ExitStack, tmp_path: Path) -> None:
    files = tmp_path / "files"
    group = group_of(stack, tmp_path, 2, durable_directory=str(files), durable_every=100)
    group.assign(1, world_size=2)
    workers = [stack.enter_context(closing(worker)) for worker in group.workers(1)]
    for worker in workers:
        capture(worker, 7)
    group.until_safe(7)
    for step in (8, 9, 10):
        for worker in workers:
            worker.report(StepNotFinite(step, layout="l"))
    for node in group.nodes:
        until(
            lambda node=node: node.told(vault_events.CheckpointWritten) and not node.status()["is_rescuing"],
            "step 7 is written",
        )
    assert {(copy.step, copy.place) for copy in group.freeze(1)[0]} == {(7, "memory"), (7, "durable")}
    assert layout.prune(files, RUN, {(100, 1)}).removed == ()
    assert [(copy.step, copy.rank) for copy in layout.scan(files, RUN).copies] == [(7, 0), (7, 1)]
