"""Protect a worker with the core alone."""

import functools

from lmres.adapters.attachment import Attachment, WorkerContext
from lmres.adapters.declared.calls import DeclaredCalls
from lmres.adapters.loaders.passes import LoaderTracker
from lmres.adapters.snapshots.state import StateContents
from lmres.adapters.steps.engine import StepEngine
from lmres.gemini.client.mapped import RestoredSnapshot


class DeclaredAttachment(Attachment):
    """The components that protect a worker under ``workers.resume: declared``."""

    calls: DeclaredCalls

    def __init__(self, context: WorkerContext) -> None:
        engine = context.create_engine(StepEngine)
        super().__init__(context, engine, StateContents(engine))
        self.calls = DeclaredCalls(self, functools.cache(lambda: LoaderTracker(engine)))
        self.calls.activate()

    def resume(self, restored: RestoredSnapshot) -> None:
        self.calls.expect(restored)

    def _end_training(self) -> bool:
        return self.calls.on_exit()
