"""In a large run no vault reports the files of a departed node, until the first decider reads the whole directory."""

from dataclasses import replace

import pytest

from lmres.errors import ExitCode
from lmres.gemini.protocol.inventory import SnapshotInventory
from lmres.rendezvous.protocol.control_cycle import FreezeVault
from lmres.rendezvous.protocol.planner.resume import CHECKPOINT_SCAN_TIMEOUT_MS, Checkpointing
from lmres.store.tcp.engine import StoreEngine
from tests.golden.story import Story, started
from tests.unit.rendezvous.inventory_kit import let_tell, nodes_of
from tests.unit.rendezvous.kit import TIMEOUT, let

OLDER = ("0@90/1", "1@90/1")
MEMORY = (*OLDER, "0@100/1")


def without_b(*memory: str, files: str = "", is_told: bool = False, standbys: str = "c", **recovery: str) -> Story:
    story = started(standbys=standbys, checkpointing=True, directory="/files", **recovery)
    if is_told:
        story.told_to_end("b")
    story.goes("b", how="left" if is_told else "lost").holds("a", *memory, files=files, is_partial=True)
    for standby in standbys:
        story.holds(standby, is_partial=True)
    return story


@pytest.mark.parametrize(("files", "is_told"), [("0@100/1", False), ("", True)], ids=["periodic", "written on leaving"])
@pytest.mark.parametrize(("of_b", "step"), [("1@100/1", 100), ("", 90)])
def test_a_newer_step_in_the_files_of_a_departed_node_wins(files: str, is_told: bool, of_b: str, step: int) -> None:
    story = without_b(*MEMORY, files=files, is_told=is_told)
    assert story.waits().for_state
    assert story.holds("a", *MEMORY, files=files, unlisted="no answer yet").waits().for_state
    assert story.holds("a", *MEMORY, files=f"{files} {of_b}").commits().recovery_step == step


@pytest.mark.parametrize("older", [OLDER, ()])
def test_a_run_that_ends_without_a_standby_keeps_that_step_too(older: tuple[str, ...]) -> None:
    story = without_b(*older, "0@100/1", files="0@100/1", standbys="", on_no_standby="fail")
    assert story.waits(step=100).for_state
    plan = story.holds("a", *older, "0@100/1", files="0@100/1 1@100/1").commits(step=100)
    assert (plan.action, plan.recovery_step) == ("stop", 100)


def test_the_directory_is_not_read_for_a_step_that_no_node_has_written_or_that_is_banned() -> None:
    assert without_b(*MEMORY, files="0@50/1").commits().recovery_step == 90
    assert without_b(*MEMORY, files="0@100/1").bans(100, 1).commits().recovery_step == 90


def test_the_older_step_is_restored_if_the_directory_does_not_answer() -> None:
    engine, kept = StoreEngine(), Checkpointing(enabled=True, directory="/files")
    a, b, c = nodes = nodes_of(engine, "abc", checkpointing=kept)
    let_tell(nodes, ms=2500)
    for node in (a, b):
        node.starts()
    let(a, c, ms=TIMEOUT + 1000)
    held = without_b(*MEMORY, files="0@100/1").view.get(SnapshotInventory, "a")
    a.see(inventory=replace(held, is_partial=False, unlisted="no answer yet"))
    c.see(inventory=replace(held, node_id="c", copies=()))
    let(a, c, ms=CHECKPOINT_SCAN_TIMEOUT_MS - 2000, step_ms=500)
    assert FreezeVault(generation=1, list_all_ranks=True) in a.outcome.commands
    let(a, c, ms=4000, step_ms=500)
    assert (a.outcome.plan.action, a.outcome.plan.recovery_step) == ("replace", 90)


@pytest.mark.parametrize("files", ["0@10/1 1@10/1", ""])
def test_progress_is_judged_only_when_the_whole_directory_is_read(files: str) -> None:
    story = started(checkpointing=True, directory="/files", no_progress_limit=2)
    story.raises("a", "ValueError", "bad", step=12).holds("a").holds("b").commits()
    story.forms().raises("a", "ValueError", "bad", step=12).holds("a", is_partial=True).holds("b", is_partial=True)
    assert story.waits().for_state
    plan = story.holds("a", files=files).commits()
    assert (plan.exit_code, plan.recovery_step) == (ExitCode.NO_PROGRESS, 10 if files else 0)


@pytest.mark.parametrize("is_told", [False, True], ids=["recovery", "end of the job"])
@pytest.mark.parametrize(("files", "step"), [("0@50/1 1@50/1", 50), ("", 100)])
def test_a_suspect_state_is_only_saved_and_only_when_the_directory_has_no_other(
    files: str, step: int, is_told: bool
) -> None:
    suspect = 100 if is_told else 0  # a recovery starts this young run again
    story = started(checkpointing=True, directory="/files")
    story.finds("a", "silent_corruption", None, "wrong", reaction="recover", trusted=(50, 1))
    clock = {"leaving": "tell"} if is_told else {}
    for node in "ab" if is_told else "":
        story.told_to_end(node)
    story.holds("a", "0@100/1", unlisted="no answer yet").holds("b", "1@100/1", unlisted="no answer yet")
    assert story.waits(**clock).for_state
    assert story.decides(files_overdue=True, **clock).plan.recovery_step == suspect
    plan = story.holds("a", "0@100/1", files=files).holds("b", "1@100/1").commits(**clock)
    assert plan.recovery_step == (step if files else suspect)
