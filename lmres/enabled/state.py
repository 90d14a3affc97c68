"""The objects that ``lmres.enable`` saves, and their restore from a checkpoint.

Schedulers and gradient scalers are found on the heap. The program may create them, and register other objects, at any
time before its first step. Each is restored when it is first seen.
"""

import contextlib
import gc
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from lmres.adapters.capture import restore, rng, rng_seeds
from lmres.adapters.capture.fingerprint import fingerprint
from lmres.adapters.capture.nested import MISSING
from lmres.adapters.capture.program import class_name
from lmres.adapters.capture.state import TrainingState
from lmres.adapters.capture.tensors import as_bytes
from lmres.adapters.declared.states import prepare_resize, source_of
from lmres.adapters.schema.metadata import HEAD_RNG
from lmres.adapters.snapshots.restoring import find_targets
from lmres.adapters.steps.registry import ProgramObjects
from lmres.enabled.collectives import RankCollectives
from lmres.enabled.reading import RankCheckpoint
from lmres.enabled.undo import RestoreUndo
from lmres.enabled.waits import log_once
from lmres.errors import CallError, CaptureError
from lmres.gemini.protocol.inventory import donor_rank

_HELPER_KINDS = ("schedulers", "scalers")
Load = Callable[[Callable[[RankCheckpoint], None]], int]
"""Passes the newest checkpoint to a function, and returns its step or 0."""


class EnabledState:
    """The models, the optimizers, their helpers and the registered objects.

    Args:
        models: The models that were passed to ``lmres.enable``.
        optimizers: The optimizers that were passed to it.
        added: The registered objects, by name.

    Attributes:
        step: The step that was restored, or 0.
    """

    def __init__(
        self, models: Sequence[torch.nn.Module], optimizers: Sequence[torch.optim.Optimizer], added: dict[str, Any]
    ) -> None:
        self.step = 0
        self.added = added
        self.tracked = TrainingState(roots=tuple(models), optimizers=tuple(optimizers))
        self.objects = ProgramObjects()
        self.objects.roots.reset(models, [0] * len(models))
        self.objects.optimizers.reset(optimizers, [0] * len(optimizers))
        self._checkpoint: RankCheckpoint | None = None
        self._undo = RestoreUndo(is_needed=any(optimizer.state for optimizer in optimizers))
        self._rng_resets: list[Callable[[], object]] = []
        """Functions that correct the random generators after each restore."""
        self._restored_weights: object = None
        self._restored_settings: list[tuple[dict[str, Any], dict[str, Any]]] = []

    @property
    def whole(self) -> TrainingState:
        return replace(self.tracked, states=self.added)

    @property
    def has_checkpoint(self) -> bool:
        """Whether a checkpoint has been restored, and the training has not begun."""
        return self._checkpoint is not None

    def load(self, load: Load, ranks: RankCollectives) -> None:
        """Restore the newest checkpoint, if there is one. All ranks must call this."""
        initial_rng_states = rng_seeds.collect_states({})

        def apply_checkpoint(checkpoint: RankCheckpoint) -> None:
            if self._checkpoint is None:
                self._find_helpers()
                self._undo.keep(self.tracked)
            self._checkpoint = checkpoint
            self._apply(self.tracked)

        self.step = load(apply_checkpoint)
        if self._checkpoint is None:
            return
        loaded, resharding = self._checkpoint
        self._restored_weights = self._read_weights()
        groups = (group for optimizer in self.tracked.optimizers for group in optimizer.param_groups)
        self._restored_settings = [(group, dict(group)) for group in groups]
        if ranks.rank == 0:
            log_once(f"restored the checkpoint of step {self.step}")
        if (item := dict(loaded.meta["extra_tensors"]).get(HEAD_RNG)) is not None:  # it was taken after the next draw
            head_rng = rng.unpack(as_bytes(loaded.tensors[item]))
            self._rng_resets.append(lambda: rng.set_rng(head_rng))
        if resharding is not None and resharding.world_size > resharding.old_world_size:
            # A new rank must not draw the same random numbers as its donor, unless the program seeded both alike.
            local_digests = rng_seeds.state_digests(initial_rng_states)
            donor_digests = ranks.all_gather(local_digests)[donor_rank(ranks.rank, resharding.old_world_size)]
            self._rng_resets += [
                reset_rng
                for name, (_, reset_rng) in initial_rng_states.items()
                if not rng_seeds.has_same_seed(name, local_digests, donor_digests)
            ]
        for reset_rng in self._rng_resets:
            reset_rng()
        if resharding is not None and ranks.rank == 0:
            log_once(f"{resharding.summary()}. The learning rate is not scaled, and follows its schedule")

    def restore_added(self, name: str) -> None:
        """Restore an object that the program has just registered."""
        if self._checkpoint is None:
            return
        self.restore_late_helpers()
        state = TrainingState(states={name: self.added[name]})
        if name in dict(self._checkpoint.loaded.meta["states"]):
            self._undo.keep(state)
            self._apply(state)
            if source_of(self.added[name]) in self.objects.schedulers:
                self._reset_settings()
        elif not any(self.added[name] in getattr(self.objects, kind) for kind in _HELPER_KINDS):
            log_once(f"the checkpoint of step {self.step} has no {name!r}, so this object is not restored")

    def restore_late_helpers(self) -> None:
        """Restore the schedulers and scalers that the program has created since the last call."""
        if self._checkpoint is None:
            return
        late = self._find_helpers()
        if late.schedulers or late.scalers:
            self._undo.keep(late)
            with rng.preserve_rng():
                if self._apply(late):
                    self._reset_settings()

    def _reset_settings(self) -> None:
        """Undo the first learning rate that a scheduler has set when it was created."""
        for group, settings in self._restored_settings:
            group.update(settings)

    def choose(self, own_step: int, *, is_own_newer: bool) -> int:
        """End the setup of a program that calls ``restore``, and return the step from which it continues.

        Args:
            own_step: The step of the program's own checkpoint.
            is_own_newer: Whether that wins over the restored checkpoint.

        Raises:
            CallError: If it wins, but has been overwritten.
        """
        if self._checkpoint is None:
            return own_step
        if not is_own_newer:  # the setup may have changed the state since ``enable``
            loaded, resharding = self._checkpoint
            stored = dict(loaded.meta["states"])
            if resharding is not None:
                prepare_resize(self.added, stored, resharding)
            self._find_helpers()
            self._apply(
                replace(self.tracked, states={name: each for name, each in self.added.items() if name in stored})
            )
            return self.step
        if self._read_weights() == self._restored_weights:  # else the program has loaded it after ``enable``
            if not self._undo.is_complete:
                raise CallError(
                    f"session.restore({own_step}): lmres.enable has replaced that checkpoint with the older one of step"
                    f" {self.step}. Load your checkpoint after lmres.enable and session.add_state"
                )
            self._undo.apply()
        self._checkpoint = None
        self.step = 0
        return own_step

    def end_setup(self) -> None:
        """Find the last helpers, and release the checkpoint."""
        if self._checkpoint is None:
            self._find_helpers()
        self.restore_late_helpers()
        self._checkpoint = None
        self._restored_settings = []
        self._undo.drop()

    def _read_weights(self) -> object:
        """Return a fingerprint of the models, or None if they have none."""
        with contextlib.suppress(CaptureError):
            return fingerprint(self.tracked.roots)
        return None

    def _find_helpers(self) -> TrainingState:
        """Track the optimizers' schedulers and all gradient scalers, and return the new ones."""
        classes = (LRScheduler, ReduceLROnPlateau, torch.amp.GradScaler)
        found = [obj for obj in gc.get_objects() if issubclass(type(obj), classes)]
        nested = {id(inner) for obj in found for inner in vars(obj).get("_schedulers", ())}
        schedulers = [
            obj
            for optimizer in self.tracked.optimizers
            for obj in found
            if id(obj) not in nested and unwrapped(vars(obj).get("optimizer")) is optimizer
        ]
        helpers = {"schedulers": schedulers, "scalers": [obj for obj in found if isinstance(obj, torch.amp.GradScaler)]}
        new: dict[str, Any] = {}
        for kind, objects in helpers.items():
            new[kind] = tuple(obj for obj in objects if obj not in getattr(self.objects, kind))
            getattr(self.objects, kind).reset(objects, [0] * len(objects))
        self.tracked = replace(self.tracked, schedulers=tuple(schedulers), scalers=tuple(helpers["scalers"]))
        return TrainingState(**new)

    def _apply(self, state: TrainingState) -> bool:
        """Load the checkpoint into these objects and the RNGs. Return whether it had a state for a scheduler.

        Errors from ``restore.apply`` propagate.
        """
        assert self._checkpoint is not None
        loaded, resharding = self._checkpoint
        meta = {**loaded.meta, "generators": [], "extra_tensors": []}
        if not state.roots:
            meta |= {"roots": [], "optimizers": []}
        elif meta["extra"] is not None:  # an agent has saved the modules that the program has called
            roots = find_targets(loaded, self.objects, search_heap=True, may_unwrap=True)["roots"]
            state = replace(state, roots=tuple(root for root in roots if root is not MISSING))

        stored = dict(meta["states"])
        states = dict(state.states)
        for kind in _HELPER_KINDS:
            wanted = set(map(id, getattr(state, kind)))
            pairs = [(obj, entry) for obj, entry in _pair(getattr(self.tracked, kind), meta[kind]) if id(obj) in wanted]
            meta[kind] = [entry for _, entry in pairs]
            state = replace(state, **{kind: tuple(obj for obj, _ in pairs)})  # type: ignore[arg-type]
            states |= {name: obj for name, obj in self._names_before_17(kind) if id(obj) in wanted and name in stored}
        meta["states"] = [(name, value) for name, value in stored.items() if name in states]

        for warning in restore.apply(replace(state, states=states), replace(loaded, meta=meta), resharding=resharding):
            log_once(warning)
        for reset_rng in self._rng_resets:
            reset_rng()
        return bool(state.schedulers) or any(obj in self.objects.schedulers for obj in states.values())

    def _names_before_17(self, kind: str) -> Iterator[tuple[str, object]]:
        """Yield the helpers with the names under which the formats before 17 have them among the registered objects."""
        names: list[str] = []
        for obj in getattr(self.tracked, kind):
            name = type(obj).__name__
            if kind == "schedulers":
                name += f" of optimizer {self.tracked.optimizers.index(unwrapped(obj.optimizer))}"
            yield name + "'" * names.count(name), obj
            names.append(name)


def _pair(objects: Sequence[object], entries: Sequence[dict[str, Any]]) -> Iterator[tuple[object, dict[str, Any]]]:
    """Give each object the next stored entry of its class."""
    unused = list(entries)
    for obj in objects:
        index = next((index for index, entry in enumerate(unused) if entry["class"] == class_name(obj)), None)
        if index is not None:
            yield obj, unused.pop(index)


def unwrapped(optimizer: Any) -> Any:
    """Return the optimizer inside a wrapper without hooks, such as Accelerate's."""
    while optimizer is not None and not hasattr(optimizer, "_optimizer_step_pre_hooks"):
        optimizer = getattr(optimizer, "optimizer", None)
    return optimizer
