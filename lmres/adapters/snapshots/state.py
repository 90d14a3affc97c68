"""Assemble the training state that every snapshot holds: the tracked objects, the added states and the metadata."""

import contextlib
import time
import weakref
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch

from lmres.adapters.capture import rng
from lmres.adapters.capture.fingerprint import AsyncFingerprint, ParameterSample
from lmres.adapters.capture.state import TrainingState
from lmres.adapters.schema.metadata import HASH_BYTES, INITIAL_RNG, NEXT_BATCH_HASH, SetupMetadata, StateMetadata
from lmres.adapters.spi.registry import exposed_state, managed_modules
from lmres.adapters.steps.engine import StepEngine
from lmres.adapters.steps.registry import REGISTRY_NAMES
from lmres.errors import CaptureError


class StateContents:
    """Gives access to the live training state. Create it before the program runs."""

    def __init__(self, engine: StepEngine) -> None:
        self.added_states: dict[str, Any] = {}
        """The objects registered with ``Session.add_state``, by name."""
        self.ignored_variables: Sequence[str] = ()
        """The policy's ``recovery.ignore``."""
        self.initial_rng = rng.pack(rng.get_rng())
        """The packed RNG states from the first start of the run."""
        self.setup_metadata = SetupMetadata()
        self.update_notes: Callable[[], None] = lambda: None
        self.has_loaded_checkpoint: Callable[[], bool] = lambda: False
        """Returns whether the setup has loaded a user checkpoint, which other ranks learn only after their setup."""
        self._engine = engine
        self._inplace_tensors: dict[int, torch.Tensor] = {}
        """Further tensors that the loop updates in place, for the fingerprint."""
        self._samples: dict[bool, tuple[weakref.ref[torch.nn.Module], ParameterSample]] = {}

    def restore_initial_rng(self, initial_rng: bytes) -> None:
        """Reset the random number generators to their states at the first start of the run."""
        self.initial_rng = initial_rng
        rng.set_rng(rng.unpack(initial_rng))

    def expose_framework_state(self) -> contextlib.AbstractContextManager[None]:
        """Make each model's framework expose its complete state for the duration of a capture or restore."""
        return exposed_state(self._engine.objects.roots)

    def common_metadata(self, process_id: int) -> dict[str, Any]:
        """Return the current values of the fields of ``StateMetadata``."""
        engine = self._engine
        objects = engine.objects
        self.update_notes()
        metadata = StateMetadata(
            set_up=replace(self.setup_metadata, has_loaded=self.has_loaded_checkpoint()),
            notes=engine.notes,
            lost_times=engine.lost_times,
            time=time.time(),
            used={kind: [last_used for _, last_used, _ in getattr(objects, kind).entries()] for kind in REGISTRY_NAMES},
            stepped=self._stepped_optimizer_positions(),
            evaluation_counts=engine.step_state.eval_is_training,
            internals=[
                [framework.internals(part) for framework, part in managed_modules(root)] for root in objects.roots
            ],
            process=process_id,
        )
        return vars(metadata)

    def assemble(
        self,
        metadata: StateMetadata,
        blobs: Mapping[str, bytes],
        *,
        tensors: Mapping[str, torch.Tensor],
        states: Mapping[str, object] | None = None,
        device_rows: Mapping[str, Sequence[torch.Tensor]] | None = None,
    ) -> TrainingState:
        """Combine the tracked objects with further contents.

        Args:
            metadata: The snapshot's metadata.
            blobs: Byte strings to store, by name. ``StateReader.read_blob`` returns them.
            tensors: Further tensors to store, by name.
            states: Objects to store in addition to the added states, or in place of those with the same name.
            device_rows: See ``TrainingState``.
        """
        blobs = {**blobs, INITIAL_RNG: self.initial_rng, NEXT_BATCH_HASH: bytes(HASH_BYTES)}
        return TrainingState(
            **{kind: tuple(getattr(self._engine.objects, kind)) for kind in REGISTRY_NAMES},
            extra_tensors={
                **{name: tensor.detach() for name, tensor in tensors.items()},
                **{name: torch.frombuffer(bytearray(data), dtype=torch.uint8) for name, data in blobs.items()},
            },
            extra=metadata.encode(),
            states={**self.added_states, **(states or {})},
            device_rows=device_rows or {},
        )

    def _stepped_optimizer_positions(self) -> list[int]:
        """Return the indices of the optimizers that performed the last step, with -1 for each dropped optimizer."""
        live_numbers = [number for number, _, _ in self._engine.objects.optimizers.entries()]
        stepped_numbers = (number for number in self._engine.step_state.stepped_optimizers if number >= 0)
        return [live_numbers.index(number) if number in live_numbers else -1 for number in stepped_numbers]

    def fingerprint(self, *, with_buffers: bool = False) -> int | AsyncFingerprint:
        """Hash a sample of the active model's parameters.

        Args:
            with_buffers: Also sample the buffers and the tensors that the loop is known to update in place.

        Returns:
            The hash, an ``AsyncFingerprint`` if the values are on a device, or 0 if no model can be sampled.
        """
        root = self._engine.objects.roots.active_root()
        cached = self._samples.get(with_buffers)
        if root is None:
            return 0

        if cached is not None:
            root_ref, sample = cached
            if root_ref() is root and sample.is_valid():
                return sample.read()

        try:
            sample = ParameterSample((root,), extra_tensors=self._inplace_tensors if with_buffers else None)
        except CaptureError:
            return 0
        self._samples[with_buffers] = (weakref.ref(root), sample)
        del cached  # release the previous sample before reading
        return sample.read()

    def drop_references(self) -> None:
        self._samples = {}
