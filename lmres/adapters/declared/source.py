"""Supply the snapshots that ``Session.end_step`` takes."""

import contextlib
import os
import socket
from collections.abc import Iterator, Mapping, Sequence

from lmres.adapters.capture import rng_seeds
from lmres.adapters.capture.async_reads import DeviceAssumption
from lmres.adapters.capture.state import TrainingState
from lmres.adapters.declared.audit import Audit, describe_unregistered
from lmres.adapters.declared.states import named_generators
from lmres.adapters.detectors.replay import machine
from lmres.adapters.schema.metadata import DeclaredMetadata, SetupMetadata
from lmres.adapters.snapshots.source import SnapshotSource
from lmres.adapters.snapshots.state import StateContents
from lmres.adapters.steps.engine import StepEngine
from lmres.adapters.steps.listeners import CapturePoint
from lmres.adapters.steps.settings import initial_settings
from lmres.adapters.verification import ranks
from lmres.adapters.verification.step_hashes import StepHashes
from lmres.system.log_output import write_log_line


class DeclaredSource(SnapshotSource):
    """Assembles the tracked and the registered objects, and has ``audit`` look for state that is neither.

    Args:
        engine: Tracks the program's objects and steps.
        contents: Gives access to the training state.
        hashes: Identifies this process in the log of step hashes.
    """

    def __init__(self, engine: StepEngine, contents: StateContents, hashes: StepHashes) -> None:
        self.parts: list[str] = ["model", "optimizer", "rng"]
        self.audit = Audit(engine.objects, contents.added_states)
        self.data: Mapping[str, str] = {}
        """Digests of the setup's data."""
        self._engine = engine
        self._contents = contents
        self._hashes = hashes
        self._substitutes: Mapping[str, object] | None = None
        self._stored_at_exit: Sequence[str] = ()
        self._has_listed = False

    def end_setup(self) -> set[str]:
        """Describe this process, before any restore. Unregister the tracked objects, and return their names."""
        objects = self._engine.objects
        added_states = self._contents.added_states
        objects.drop_drafts()
        registries = (objects.optimizers, objects.schedulers, objects.scalers)
        tracked_names = {name for name, state in added_states.items() if any(state in each for each in registries)}
        for name in tracked_names:
            del added_states[name]
        self.parts += added_states
        self._contents.setup_metadata = SetupMetadata(
            built=initial_settings(objects),
            life={"LMRES_NODE_ID": os.environ.get("LMRES_NODE_ID", ""), "host": socket.gethostname()},
            generators=rng_seeds.seed_digests(rng_seeds.collect_states(named_generators(added_states))),
            machine=machine.signature(),
        )
        return tracked_names

    def on_user_save(self, contents: Sequence[object]) -> None:
        self.audit.look_at_save(contents, self._engine.declared.ended_step)

    @contextlib.contextmanager
    def substituting(self, states: Mapping[str, object], stored_at_exit: Sequence[str]) -> Iterator[None]:
        """Store these objects in place of the registered ones of the same names."""
        self._substitutes = states
        self._stored_at_exit = stored_at_exit
        try:
            yield
        finally:
            self._substitutes = None
            self._stored_at_exit = ()

    def training_state(self, capture_point: CapturePoint, assumptions: list[DeviceAssumption] | None) -> TrainingState:
        frame, _ = capture_point
        self._engine.objects.drop_drafts()
        if self._substitutes is None:
            self.audit.look_if_due(frame, self._engine.declared.ended_step)
        if not self._has_listed and ranks.env_rank() == 0:
            write_log_line(f"lmres: snapshots hold {self.audit.describe_protected()}", level="info")
        self._has_listed = True
        metadata = DeclaredMetadata(
            is_declared=True,
            data=self.data,
            unregistered=self.audit.unregistered,
            stored_at_exit=self._stored_at_exit,
            **self._contents.common_metadata(self._hashes.process_id),
        )
        return self._contents.assemble(metadata, {}, tensors={}, states=self._substitutes)

    def inexact_reason(self) -> str:
        return describe_unregistered(self.audit.unregistered, self._contents.ignored_variables)
