"""Vaults write their newest steps without a plan and without their coordinator."""

from contextlib import ExitStack
from pathlib import Path

import pytest

from lmres.gemini import vault_events
from lmres.gemini.files import layout
from lmres.gemini.protocol.inventory import SnapshotInfo, SnapshotKey, SuspectStepRange
from lmres.gemini.protocol.messages import Rescue
from tests.contract.gemini.files_kit import unanswered
from tests.contract.gemini.slow_vault_kit import (
    SMALL,
    fixture_stack,  # noqa: F401
)
from tests.contract.gemini.vault_kit import RUN, Group, Node, capture, group_of, restore, restored_whole
from tests.support.waiting import until


def one_step_ahead(stack: ExitStack, folder: Path, *, is_wrong: bool = False) -> Group:
    """Return three replicas in a ring. Step 1 is safe. The last two have step 2, which the first has not reached."""
    group = group_of(stack, folder, 3, durable_directory=str(folder / "files"), compare="hold")
    group.assign(1, world_size=3)
    workers = group.workers(1, SMALL)
    group.advance(workers, 1, SMALL, alike=True)
    capture(workers[1], 2, size=SMALL, alike=not is_wrong)
    capture(workers[2], 2, size=SMALL, alike=True)
    until(lambda: any(copy["step"] == 2 for copy in group.nodes[2].status()["replicas"]), "a copy of step 2")
    group.nodes[0].close()
    return group


def rescued(node: Node, files: Path, *doubts: SuspectStepRange) -> tuple[SnapshotInfo, ...]:
    node.vault.freeze(1)
    node.vault.set_aside(Rescue(str(files), doubts))
    until(lambda: not node.status()["is_rescuing"], "the end of the rescue")
    assert {event.problem for event in node.told(vault_events.SetAsideFinished)} == {""}
    return layout.scan(files, RUN).copies


@pytest.mark.parametrize("is_wrong", [False, True])
def test_a_newer_step_is_written_too_unless_replicas_differ(stack: ExitStack, tmp_path: Path, is_wrong: bool) -> None:
    group = one_step_ahead(stack, tmp_path, is_wrong=is_wrong)
    found = {(copy.step, copy.rank): copy.has for copy in rescued(group.nodes[2], tmp_path / "files")}
    parts = {1: ("shared", "own"), 2: ("own",)}
    assert found == {(step, rank): parts[rank] for step in ((1,) if is_wrong else (1, 2)) for rank in parts}


def test_a_suspect_step_is_abandoned_also_for_vaults_that_do_not_know(stack: ExitStack, tmp_path: Path) -> None:
    group, files = one_step_ahead(stack, tmp_path), tmp_path / "files"
    rescued(group.nodes[2], files)
    found = rescued(group.nodes[1], files, SuspectStepRange(step=1, origin=1, until=1))
    assert {(copy.step, copy.is_banned, copy.is_rescued) for copy in found} == {(1, False, True), (2, True, True)}
    assert {copy.rank for copy in found if copy.step == 1} == {0, 1, 2}


def test_the_next_directory_is_tried_and_suspect_steps_stay_marked(stack: ExitStack, tmp_path: Path) -> None:
    node = one_step_ahead(stack, tmp_path).nodes[2]
    unwritable = tmp_path / "a file"
    unwritable.touch()
    after_step_1 = SuspectStepRange(step=1, origin=1, until=1)
    node.vault.freeze(1)
    node.vault.set_aside(Rescue(str(unwritable), (after_step_1,), (str(tmp_path / "home"),)))
    until(lambda: not node.status()["is_rescuing"], "the end of the rescue")
    found = {(copy.step, copy.rank, copy.is_banned) for copy in layout.scan(tmp_path / "home", RUN).copies}
    assert found == {(1, 1, False), (1, 2, False), (2, 1, True), (2, 2, True)}


def test_a_run_that_goes_on_does_not_wait_for_the_rescue(stack: ExitStack, tmp_path: Path) -> None:
    group, files = one_step_ahead(stack, tmp_path), tmp_path / "files"
    node = group.nodes[1]
    copies = node.vault.freeze(1)
    rescued(group.nodes[2], files)
    with unanswered(*files.rglob("rank-000001.json")):
        node.vault.set_aside(Rescue(str(files)))
        restore(node, 2, copies, SnapshotKey(1, 1), (1,), world_size=3)
        assert restored_whole(node.connect(1, 2), alike=True).step == 1
        assert not node.told(vault_events.SetAsideFinished)
