"""Shorten fast-forward: a framework's loop jumps to a position that was noted between two steps.

     steps 1 to 2 │ steps 3 .. P │ steps P+1 .. K │ step K+1
     real         │ left out     │ fast-forward   │ state restored, variables compared

The position is small, and is captured with the state. The rules:

1. A position is used only one step after it was noted. That step leaves the model's wrappers as a real one would.
2. No code of the program runs for the steps that are left out. So the program's values must be the same after the first
   step, before the jump and at the position (``_values``).
3. Whole epochs are left out, so the order of an epoch must not depend on earlier ones (``loader_problem``). The batches
   of the last epoch are skipped as in fast-forward.
4. All ranks jump to the same step, or none jumps. Without a jump, fast-forward repeats all steps.
"""

from __future__ import annotations

import base64
import contextlib
import fcntl
import io
import os
import pickle
import stat
import sys
import zlib
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from typing import Any

import torch

from lmres.adapters.capture import rng
from lmres.adapters.capture.program import without_code
from lmres.adapters.capture.restore import with_code
from lmres.adapters.resume import generators
from lmres.adapters.resume.variables import frames
from lmres.adapters.resume.variables.constants import trace_of
from lmres.adapters.runtime.interrupts import pass_on
from lmres.adapters.runtime.log_output import say
from lmres.adapters.spi.engine import Loop

FIRST_STEPS = (8, 16, 32, 64, 128)
EVERY_STEPS = 256
"""The position is noted after the first steps above, and then at this interval. A note takes milliseconds."""
MAX_BYTES = 192 << 10
"""A position must fit into the reserve of the vault's memory."""
MAX_HISTORY = 15_000
"""So many logged numbers fit. Their count is the same on all ranks and their packed size is not, so the count decides
which position is the last one."""
_POSITION = "position of the framework's loop"
_PROBLEM = "why the framework's loop cannot jump"
_SAMPLERS = {
    "torch": ("SequentialSampler", "RandomSampler", "DistributedSampler", "BatchSampler"),
    "accelerate": ("SeedableRandomSampler", "BatchSamplerShard"),
}
_OF_EVERY_MODULE = frozenset(vars(torch.nn.Module()))


class LoopJump(ABC):
    """Notes the positions of one loop, and jumps. A subclass knows the framework. ``ranks`` run this loop together."""

    def __init__(self, engine: Loop, model: Any, ranks: int) -> None:
        self.engine = engine
        self.iterators = engine.iterators
        """How many iterators of data loaders were made before that of this epoch."""
        self._model = model
        self._ranks = ranks
        self._step = 0
        self._first: dict[str, str] = {}
        self._noted: dict[str, Any] | None = None
        self._has_decided = False

    @abstractmethod
    def problem(self) -> str:
        """Return why the loop could not jump to its present position; empty if it could."""

    @abstractmethod
    def position(self) -> Any:
        """Return what the framework counts and remembers. It is pickled."""

    @abstractmethod
    def history(self) -> int:
        """Return how many logged numbers the position has on every rank."""

    @abstractmethod
    def watched(self) -> dict[str, Any]:
        """Return what must not change and may be in no variable of the program, such as its callbacks, by name."""

    def owners(self) -> Sequence[Any]:
        """Return the framework's objects whose contents are part of the position, or to which it refers."""
        return ()

    def between_steps(self) -> Any:
        """Note the position if that is due. Call it before the batches of a step are fetched. If it returns a position,
        the caller must move the loop there, inside ``moving``."""
        engine = self.engine
        if engine.steps == self._step or engine.started_at or engine.checkpointer is None:
            return None
        step = self._step = engine.steps
        if self._noted is not None:
            engine.learned[_POSITION], self._noted = self._noted, None
        if step == 1:
            self._first = self._tried(self._values) or {}
        if engine.phase == "live" and (step in FIRST_STEPS or step % EVERY_STEPS == 0):
            self._tried(self._note)
        if engine.skipping and not self._has_decided:
            self._has_decided = True
            return self._decide()
        return None

    @contextlib.contextmanager
    def moving(self) -> Iterator[None]:
        """Let the caller make the epoch's iterator and skip its batches. Then move the engine to the position too."""
        engine, noted = self.engine, self.engine.learned[_POSITION]
        self.iterators = noted["iterators before"]
        with engine.moving_loop(self.iterators):
            yield
        random, schedules, groups = self._common
        with engine.ours:
            rng.set_rng(rng.unpack(random))
            for scheduler, state in zip(engine.schedulers, schedules, strict=True):
                scheduler.load_state_dict(with_code(state, scheduler.state_dict()))
            for group, settings in zip(self._groups(), groups, strict=True):
                group.update(settings)
        self._say(f"the loop jumped from step {engine.steps} to step {noted['step']}")
        engine.jump_to(noted["step"], iterators=noted["iterators"], log_length=noted["log"])
        self._step = engine.steps

    def _tried(self, call: Any) -> Any:
        """Return the result of the call, None if it fails. That costs only the jump."""
        try:
            return self.engine.guarded(call)
        except Exception as error:
            pass_on(error)
            self.engine.learned[_PROBLEM] = f"its position cannot be kept: {error!r:.200}"
            return None

    def _note(self) -> None:
        engine = self.engine
        if self.history() > MAX_HISTORY:
            return
        problem = self.problem() or file_problem() or self._change()
        if any(torch.is_tensor(value) for group in self._groups() for value in group.values()):
            problem = "a setting of the optimizer is a tensor"
        engine.learned[_PROBLEM] = problem
        if problem:
            return
        schedules = [without_code(scheduler.state_dict()) for scheduler in engine.schedulers]
        groups = [{k: v for k, v in group.items() if k not in ("params", "param_names")} for group in self._groups()]
        packed = _pack((self.position(), (rng.pack(rng.get_rng()), schedules, groups)), self._shared())
        if len(packed) > MAX_BYTES:  # perhaps only on this rank, so it tries again with the others
            engine.learned[_PROBLEM] = f"its position is larger than {MAX_BYTES >> 10} KiB"
        else:
            self._noted = {
                "step": engine.steps,
                "log": engine.log_length,
                "iterators": engine.iterators,
                "iterators before": self.iterators,
                "packed": packed,
            }

    def _decide(self) -> Any:
        engine, found = self.engine, None
        noted = engine.learned.get(_POSITION)
        if engine.checkpointer is not None and engine.checkpointer.has_new_settings():
            noted, engine.learned[_PROBLEM] = None, "its position has the old settings"
        if noted is not None and noted["step"] > engine.steps and self._tried(self._change) == "":
            packed, is_plain = noted["packed"], not engine.begins_late
            found = self._tried(lambda: None if self.problem() else _unpack(packed, self._shared(), is_plain=is_plain))
        if agreed_step(engine, self._ranks, is_ready=found is not None) and found is not None:
            position, self._common = found
            return position
        if problem := "another rank lacks this position" if found is not None else engine.learned.get(_PROBLEM):
            self._say(f"the loop could not jump: {problem}")
        return None

    def _say(self, text: str) -> None:
        """Write a line when the output is no longer suppressed."""

        def write() -> None:
            say(f"lmres: {text}")

        self.engine.hooks.ended.append(write)

    def _groups(self) -> list[dict[str, Any]]:
        return [group for optimizer in self.engine.optimizers for group in optimizer.param_groups]

    def _shared(self) -> list[Any]:
        world = [torch.distributed.group.WORLD] if torch.distributed.is_initialized() else []
        return [*self.owners(), *world, *self._model.modules()]

    def _change(self) -> str:
        """Return a sentence if a value of the program is not as it was after the first step."""
        first, now = self._first, self._values()
        changed = sorted(path for path in first.keys() | now.keys() if first.get(path) != now.get(path))
        return f"values of the program change, such as {changed[0]}" if changed else ""

    def _values(self) -> dict[str, str]:
        """Return all that the program holds, by path, except the values of the tensors that are restored later."""
        engine, modules, parameters = self.engine, dict(self._model.named_modules()), list(self._model.parameters())
        more = self.watched()  # made before the walk, so that nothing reuses an id that it has seen
        for name, module in modules.items():
            more[name or "(model)"] = {k: v for k, v in vars(module).items() if k not in _OF_EVERY_MODULE}
        known = [*self.owners(), *parameters, *self._model.buffers(), *(each.state for each in engine.optimizers)]
        ids = set(map(id, modules.values()))
        held = frames.walk(set(map(id, known)), ids, packages=False)
        hidden = frames.walk_values(more, held.seen | ids)
        values: dict[str, Any] = {
            "requires_grad": [parameter.requires_grad for parameter in parameters],
            "the optimizers": [len(self._groups()), engine.optimizers.count, engine.schedulers.count],
            "the models": len(engine.roots),
            "the classes of the modules": [type(module).__qualname__ for module in modules.values()],
            **{path: tensor.shape for path, tensor in held.tensors.items()},
            **{path: trace_of(tensor) for path, tensor in hidden.tensors.items()},
        }
        for found in (held, hidden):
            states = generators.digests(generators.states(found.generators))
            values |= found.values | {path: states[path] for path in found.generators}
            values |= {path: frames.hash_bytes(array.tobytes()) for path, array in found.arrays.items()}
        return {path: repr(value) for path, value in values.items()}


def is_first_loop(engine: Loop) -> bool:
    """Return whether a loop that begins now may jump. A replica that joins others repeats their steps alone."""
    return engine.phase == "setup" and not engine.steps and engine.outside() and not engine.is_followed


def agreed_step(engine: Loop, ranks: int, *, is_ready: bool = True) -> int:
    """Return the step of the position that all ranks have, 0 if there is none. All ranks must call this together."""
    steps = [engine.learned.get(_POSITION, {}).get("step", 0) if is_ready else 0]
    if ranks > 1:
        steps *= torch.distributed.get_world_size()
        with engine.ours:
            torch.distributed.all_gather_object(steps, steps[0])
    return int(steps[0]) if len(set(steps)) == 1 else 0


def loader_problem(loader: Any) -> str:
    """Return why an epoch of this data loader may depend on earlier ones; empty if it does not."""
    if type(loader) is not torch.utils.data.DataLoader:
        return f"a data loader is a {type(loader).__name__}"
    if isinstance(loader.dataset, torch.utils.data.IterableDataset):
        return "a dataset is iterable"
    if loader.persistent_workers or loader.generator is not None:
        return "a data loader keeps its workers, or has a random generator of its own"
    sampler = loader._index_sampler
    while sampler is not None:
        name = type(sampler).__name__
        is_known = name in _SAMPLERS.get(type(sampler).__module__.partition(".")[0], ())
        if not is_known or (name == "RandomSampler" and sampler.generator is not None):
            return f"a sampler may keep a state ({name})"
        sampler = getattr(sampler, "batch_sampler", getattr(sampler, "sampler", None))
    return ""


def foreign_class(thing: Any) -> type:
    """Return the first class of an object that the program has not written."""
    for kind in type(thing).__mro__:
        source = getattr(sys.modules.get(kind.__module__), "__file__", None)
        if source is None or not frames.is_program(source):
            return kind
    return object


def file_problem() -> str:
    """Return a sentence if a file is open that each process writes from its beginning: it would get a gap."""
    streams = [os.fstat(1), os.fstat(2)]
    for number in map(int, os.listdir("/proc/self/fd")):  # noqa: PTH208
        with contextlib.suppress(OSError):  # the descriptor of the listing itself
            flags, status = fcntl.fcntl(number, fcntl.F_GETFL), os.fstat(number)
            path = os.readlink(f"/proc/self/fd/{number}")  # noqa: PTH115
            is_file = stat.S_ISREG(status.st_mode) and status.st_nlink and not path.startswith("/dev/")
            is_stream = any(os.path.samestat(status, stream) for stream in streams)
            if is_file and not is_stream and flags & os.O_ACCMODE and not flags & os.O_APPEND:
                return f"{path} is open for writing"
    return ""


def _pack(value: Any, shared: Sequence[Any]) -> str:
    """Return a value as text. Objects in ``shared`` are not copied: the next process has its own."""
    numbers, file = {id(each): number for number, each in enumerate(shared)}, io.BytesIO()

    class PositionPickler(pickle.Pickler):
        def persistent_id(self, obj: Any) -> int | None:
            return numbers.get(id(obj))

    PositionPickler(file).dump(value)
    return base64.b64encode(zlib.compress(file.getvalue(), 1)).decode()


def _unpack(text: str, shared: Sequence[Any], *, is_plain: bool) -> Any:
    """``is_plain``: accept only plain values. A state may come from a file, and other objects could run any code."""

    class PositionUnpickler(pickle.Unpickler):
        def find_class(self, module: str, name: str) -> Any:
            if is_plain:
                raise pickle.UnpicklingError(f"it has a {module}.{name}, which needs workers.resume: framework")
            return super().find_class(module, name)

        def persistent_load(self, pid: Any) -> Any:
            return shared[pid]

    return PositionUnpickler(io.BytesIO(zlib.decompress(base64.b64decode(text)))).load()
