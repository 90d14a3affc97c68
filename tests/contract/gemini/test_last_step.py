"""Real vaults keep a step that the workers force, and mark the last step in files."""

from contextlib import ExitStack
from pathlib import Path

import pytest

from lmres.cli.main import main
from lmres.gemini.client.worker import WorkerVault
from lmres.gemini.files import layout
from lmres.gemini.protocol.inventory import SnapshotKey
from lmres.gemini.protocol.messages import SaveSnapshots
from tests.contract.export.export_kit import lmres
from tests.contract.gemini.saving_kit import on_disk, saved, writing
from tests.contract.gemini.vault_kit import RUN, SIZE, capture, group_of, wait_grant
from tests.support.waiting import until


def force(worker: WorkerVault, step: int) -> bool:
    """Force this step. Return whether the vault had it already."""
    captures = []

    def write() -> bool:
        captures.append(step)
        capture(worker, step, grant=wait_grant(worker, step))
        return True

    until(lambda: worker.poll_forced(step, write, wait_for_replication=False), f"rank {worker.rank} has step {step}")
    return not captures


def test_a_skipped_step_that_is_forced_becomes_safe_and_training_goes_on(stack: ExitStack, tmp_path: Path) -> None:
    group = group_of(stack, tmp_path, 2)
    group.assign(1, world_size=2)
    workers = group.workers(1)
    step = 0
    while (
        not_before := max(worker.agreed_steps.not_before for worker in workers)
    ) < step + 4:  # the ranks never capture the same step
        step = max(step + 1, not_before)
        assert step < 200, "the coordinator does not back off"
        capture(workers[step % 2], step)
        wait_grant(workers[1 - step % 2])
    last = step + 1
    for worker in workers:
        assert not force(worker, last)
    group.until_safe(last)
    assert [force(worker, last) for worker in workers] == [True, True]
    for worker in workers:
        capture(worker, last + 1000)
    group.until_safe(last + 1000)


@pytest.mark.parametrize("last", [2, 3], ids=["in files already", "only in memory"])
def test_the_last_step_is_marked_as_finished(
    stack: ExitStack, tmp_path: Path, last: int, capsys: pytest.CaptureFixture[str]
) -> None:
    files = tmp_path / "files"
    node, worker = writing(stack, tmp_path, files, steps=2)
    if last == 3:
        grant = wait_grant(worker)
        node.vault.freeze(1)
        capture(worker, 3, size=SIZE, grant=grant)
    node.vault.save(SaveSnapshots(SnapshotKey(last, 1), (0,), is_finished=True))
    assert saved(node) == ""
    for lists_all in (True, False):
        marked = {(c.step, c.place) for c in node.vault.freeze(1, lists_all=lists_all) if c.is_finished}
        assert marked == {(last, "durable")} and node.vault.last_inventory.problem == ""
    assert [step["step"] for step in lmres("list", files)["steps"] if step["finished"]] == [last]
    assert main(["checkpoints", "list", str(files)]) == 0
    assert capsys.readouterr().out.count("finished") == 1
    layout.prune(files, RUN, [(9, 1)])
    assert on_disk(files) == []
