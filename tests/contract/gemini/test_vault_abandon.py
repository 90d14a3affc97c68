"""What a real vault leaves in files when its run goes back to an older step."""

from contextlib import closing
from pathlib import Path

from lmres.gemini import vault_events
from lmres.gemini.client.source import StepHold
from lmres.gemini.files import layout
from lmres.gemini.protocol.inventory import SnapshotKey, SuspectStepRange, newest_first
from lmres.gemini.protocol.messages import RestoreRequest
from tests.contract.gemini.vault_kit import RUN, Node, capture
from tests.support.waiting import until


def test_a_new_job_would_take_the_step_that_only_memory_had_and_not_the_abandoned_one(tmp_path: Path) -> None:
    directory = tmp_path / "files"
    with closing(Node(tmp_path, durable_directory=str(directory), durable_every=2)) as node:
        node.assign(1, 0)
        with closing(node.connect(0, 1)) as worker:
            worker.reserve(shared_bytes=1 << 20, own_bytes=4096)
            capture(worker, 1)
            until(lambda: node.safe_step() == 1, "step 1 is safe")
            with StepHold(node.peer, 1, run_id=RUN, secret=None):
                capture(worker, 2)
                until(lambda: node.told(vault_events.CheckpointWritten), "step 2 is in files")
                copies = node.vault.freeze(1)
        doubts = (SuspectStepRange(step=1, origin=1, until=1),)
        node.vault.prepare(
            RestoreRequest(generation=2, step=1, origin=1, ranks=(0,), manifests=copies, abandoned=doubts)
        )
        node.assign(2, 0, safe=(1, 1))
        until(
            lambda: newest_first(layout.scan(directory, RUN).copies) == [SnapshotKey(1, 1), SnapshotKey(2, 1)],
            "step 1 comes first",
        )
        assert node.told(vault_events.OperationFailed) == []
