"""Protect a worker with the core alone."""

from collections.abc import Callable
from types import FrameType

from lmres.adapters.attachment import Attachment, WorkerContext
from lmres.adapters.capture.rng import GeneratorState
from lmres.adapters.declared.ending import FinalSnapshot
from lmres.adapters.declared.resumer import GENERATOR_SEEDS_KEY, DeclaredResumer, generator_digest, read_snapshot
from lmres.adapters.declared.source import DeclaredSource
from lmres.adapters.declared.step_reads import step_reads
from lmres.adapters.runtime import loader_signals
from lmres.adapters.snapshots.state import StateContents
from lmres.adapters.steps.engine import StepEngine
from lmres.gemini.client.mapped import RestoredSnapshot


class _SignalTarget:
    """Lets signals be deferred until a snapshot is taken. No snapshot holds the variables that a handler sets."""

    def __init__(self, engine: StepEngine) -> None:
        self._engine = engine

    @property
    def is_protected(self) -> bool:
        return self._engine.is_protected

    @property
    def is_training(self) -> bool:
        return self._engine.is_protected and self._engine.phase == "live"

    def on_signal(self, frame: FrameType | None) -> None:
        """Do nothing."""

    def run_handler(self, call: Callable[[], object], frame: FrameType | None) -> None:
        call()


class DeclaredAttachment(Attachment):
    """The components that protect a worker under ``workers.resume: declared``."""

    def __init__(self, context: WorkerContext) -> None:
        engine = context.create_engine(StepEngine)
        super().__init__(context, engine, StateContents(engine))
        step_reads.install()
        loader_signals.install(lambda: engine.is_protected)
        self._source = DeclaredSource(engine, self.guard, self.contents, self.hashes)
        self._final = FinalSnapshot(engine)
        self._protect(self._source, self._final)
        if self.signals is not None:
            self.signals.register_program(_SignalTarget(engine))

    def resume(self, restored: RestoredSnapshot) -> None:
        self.resumer = DeclaredResumer(self, read_snapshot(self.context, restored))
        self.engine.set_resumer(self.resumer)

    def on_state_added(self, name: str) -> None:
        added = self.contents.added_states[name]
        digest = generator_digest(added) if isinstance(added, GeneratorState) else None
        super().on_state_added(name)
        if digest is not None:
            self.engine.learned.setdefault(GENERATOR_SEEDS_KEY, {})[name] = digest
        self._source.batch_start.on_state_added(name)

    def _end_training(self) -> bool:
        signals = self.signals
        if signals is not None and signals.has_expired:  # a request such as "save now", after which training went on
            signals.clear_received()
        if signals is not None and signals.is_interrupted:
            signals.report_interruption()
            return False
        return self._final.take(self.checkpointer, self.context.reporter)
