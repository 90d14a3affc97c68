"""Supply the snapshots of a program that starts its loop at the resume step by itself."""

import os
import socket
from types import FrameType

from lmres.adapters.capture import rng_seeds
from lmres.adapters.capture.async_reads import DeviceAssumption
from lmres.adapters.capture.state import TrainingState
from lmres.adapters.code.session import end_setup
from lmres.adapters.declared.batch_start import BatchStart
from lmres.adapters.declared.metadata import EARLY_RNG, DeclaredMetadata
from lmres.adapters.declared.next_batch import NEXT_BATCH, sample_batch
from lmres.adapters.declared.step_reads import step_reads
from lmres.adapters.replay import machine
from lmres.adapters.snapshots.metadata import SetupMetadata
from lmres.adapters.snapshots.source import SnapshotSource
from lmres.adapters.snapshots.state import StateContents
from lmres.adapters.steps.engine import StepEngine
from lmres.adapters.steps.guard import Activity, Guard
from lmres.adapters.steps.inference import INFERRED_FORWARDS_KEY
from lmres.adapters.steps.listeners import NEVER, CapturePoint, ForwardArguments
from lmres.adapters.steps.settings import initial_settings
from lmres.adapters.verification import ranks
from lmres.adapters.verification.first_batch import FirstBatch
from lmres.adapters.verification.step_hashes import StepHashes

UNREAD_STEP = "the program has not read LMRES_RESUME_STEP or session.resume_step"
START_ADVICE = "Start the training loop at that step, or set workers.resume: auto"
_NO_FORWARD_REASON = (
    "the program calls its model only inside a compiled function, so workers.resume: declared cannot see where a step"
    " begins. Compile the model instead of the function, or set workers.resume: auto"
)


def describe_setup(engine: StepEngine) -> SetupMetadata:
    """Describe this process at the end of its setup."""
    return SetupMetadata(
        built=initial_settings(engine.objects),
        life={"LMRES_NODE_ID": os.environ.get("LMRES_NODE_ID", ""), "host": socket.gethostname()},
        generators=rng_seeds.seed_digests(rng_seeds.collect_states({})),
        machine=machine.signature(),
    )


class DeclaredSource(SnapshotSource):
    """Takes snapshots at the first forward pass of a step, with the mark from before its batch (``batch_start``).

    Args:
        engine: Tracks the program's objects and steps.
        guard: Keeps errors away from the program.
        contents: Gives access to the training state.
        hashes: Identifies this process in the log of step hashes.
    """

    parts = ("model", "optimizer", "rng", "added states")

    def __init__(self, engine: StepEngine, guard: Guard, contents: StateContents, hashes: StepHashes) -> None:
        self.batch_start = BatchStart(engine, guard, contents.added_states)
        self._engine = engine
        self._guard = guard
        self._contents = contents
        self._hashes = hashes
        self._first_batch = FirstBatch(engine)
        self._is_in_setup = True

    def next_due_step(self, step: int) -> float:
        return step if self._first_batch.is_pending else NEVER

    def on_forward(self, frame: FrameType, arguments: ForwardArguments, *, is_in_loop: bool) -> None:
        if not is_in_loop:
            return
        if self._is_in_setup:
            self._is_in_setup = False
            self._guard.run(self._end_setup)
        if self._first_batch.is_pending:
            self._guard.run(lambda: self._first_batch.on_forward(arguments))
        if INFERRED_FORWARDS_KEY in self._engine.learned:
            self._engine.give_up(_NO_FORWARD_REASON)

    def _end_setup(self) -> None:
        end_setup()
        self._engine.objects.drop_drafts()
        self.batch_start.find_sources()
        if not self._contents.setup_metadata:  # a resume describes the setup before it restores the generators
            self._contents.setup_metadata = describe_setup(self._engine)

    def after_update(self, optimizer: object, *, is_new_step: bool) -> None:
        self.batch_start.clear()
        self._engine.allow_capture_at_forward(False)

    def prepare_capture(self) -> None:
        engine = self._engine
        is_boundary_pending = engine.step_state.last_optimizer is not None and engine.phase == "live"
        if is_boundary_pending and not self.batch_start.has_mark:
            self._guard.run(self.batch_start.mark, Activity.SNAPSHOTS)
            engine.allow_capture_at_forward(INFERRED_FORWARDS_KEY not in engine.learned and self.batch_start.has_mark)

    def training_state(self, capture_point: CapturePoint, assumptions: list[DeviceAssumption] | None) -> TrainingState:
        _, arguments = capture_point
        if arguments is None:  # the program has ended, so no batch follows
            self.batch_start.clear()
        self._engine.objects.drop_drafts()
        rng_point, early_rng = self.batch_start.marked_rng()
        metadata = DeclaredMetadata(
            is_declared=True,
            is_final=arguments is None,
            rng_point=rng_point,
            **self._contents.common_metadata(self._hashes.process_id),
        )
        blobs = {EARLY_RNG: early_rng} if early_rng else {}
        sample = sample_batch(arguments) if arguments is not None else None
        tensors = {NEXT_BATCH: sample} if sample is not None else {}
        return self._contents.assemble(metadata, blobs, tensors=tensors, states=self.batch_start.marked_states())

    def inexact_reason(self) -> str:
        if ranks.env_rank() == 0 and not step_reads.has_read:
            return f"{UNREAD_STEP}. {START_ADVICE}"
        return ""
