"""Collect everything that belongs to a captured state, beside model and optimizer.

These are the tensors, arrays and generators in the program's frames, the arguments of the current forward, the notes of
the data loaders, and the plain values that a restore compares.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import math
import os
import socket
import sys
import time
import weakref
from collections.abc import Callable
from typing import Any

import msgspec
import torch
from torch.nn.parameter import is_lazy
from torch.utils import _pytree as pytree

from lmres.adapters.capture.arriving import Guess
from lmres.adapters.capture.copy_cuda import wait_for_streams
from lmres.adapters.capture.fingerprint import Late, Sample
from lmres.adapters.capture.rng import state_of
from lmres.adapters.capture.state import State
from lmres.adapters.capture.tensors import is_freed
from lmres.adapters.resume import generators, tuning
from lmres.adapters.resume.engine import ResumeEngine
from lmres.adapters.resume.registry import WeakRegistry
from lmres.adapters.resume.variables import frames
from lmres.adapters.resume.variables.bundles import Bundles, bundle
from lmres.adapters.resume.variables.constants import Constants
from lmres.adapters.resume.variables.verify import same
from lmres.adapters.spi.registry import framework_of
from lmres.errors import CaptureError

RNG_NOTES = "states of the generators"
FIRST_NOTES = "values when the loop began"
FIRST_SAMPLES = "samples of tensors when the loop began"
SETUP_NOTES = "settings of the set-up"
NEWEST_NOTES = "newest entries of the log"
ARGUMENT = "argument "
KINDS = ("roots", "optimizers", "schedulers", "scalers")
LIFE_VARIABLES = (
    "MASTER_ADDR",
    "MASTER_PORT",
    "TORCHELASTIC_RESTART_COUNT",
    "TORCHELASTIC_RUN_ID",
    "TORCHELASTIC_ERROR_FILE",
    "LMRES_GENERATION",
    "LMRES_RESUME_STEP",
    "LMRES_NODE_ID",
    "LMRES_STATE_DIR",
    "LMRES_RESTART_CONTEXT",
)


class ProgramContents:
    """Collects the program's state. ``initial_rng``: the packed random generators from the first start."""

    def __init__(self, engine: ResumeEngine, loader_notes: Callable[[], Any], initial_rng: bytes) -> None:
        self.added: dict[str, Any] = {}
        """Objects that the program has added, by name."""
        self.initial_rng = initial_rng
        self.first_values: dict[str, Any] = {}
        self.first_generators: dict[str, str] = {}
        """A digest of each random generator when the loop began."""
        self.first_samples: dict[str, str] = {}
        self.built: dict[str, Any] = {}
        """The settings of the optimizers and schedulers that the set-up has built."""
        self.first_objects: set[int] = set()
        """The ids of the objects that the program held when its loop began."""
        self._engine = engine
        self._loader_notes = loader_notes
        self._constants = Constants()
        self._bundles = Bundles()
        self._first_notes: dict[str, Any] = {}
        self._sample: tuple[weakref.ref[Any], Sample] | None = None

    def begin(self, held: frames.FrameContents) -> None:
        """Remember the program's values at the start of its loop."""
        self.first_samples = self._constants.begin(held.tensors)
        self.first_samples |= {path: frames.hash_bytes(array.tobytes()) for path, array in held.arrays.items()}
        self.first_objects = held.seen
        self._bundles.begin(held.long)
        self.first_values = held.values
        self.first_generators = generators.digests(generators.states(held.generators))
        self.built = tuning.built_settings(self._engine)
        setup = {"built": self.built, "numbers": command_numbers(), "shapes": self.shapes()}
        notes = {FIRST_NOTES: held.values, FIRST_SAMPLES: self.first_samples, SETUP_NOTES: setup}
        self._first_notes = {
            name: torch.frombuffer(bytearray(to_json(note).encode()), dtype=torch.uint8) for name, note in notes.items()
        }

    def shapes(self) -> str:
        """Return a hash of the shapes of the first model's parameters."""
        parameters = (each for root in list(self._engine.roots)[:1] for each in root.parameters())
        return frames.hash_text(repr([tuple(each.shape) for each in parameters if not is_lazy(each)]))

    def is_constant(self, tensor: Any) -> bool:
        """Return whether this tensor has not changed since the loop began."""
        return tensor is not None and tensor in self._constants

    def fingerprint(self) -> int:
        """Return the fingerprint of the parameters, 0 while some get their size only in the first forward."""
        sample = self._sampled()
        return sample.number() if sample is not None else 0

    def fingerprints(self) -> tuple[int, ...]:
        """Return the fingerprints that a log may have for the present parameters: it may begin in an older release."""
        sample = self._sampled()
        return (sample.number(), sample.first_release_number()) if sample is not None else (0,)

    def read_parameters(self) -> int | Late:
        """Return the fingerprint, or a ``Late`` one that arrives once a device has computed it."""
        sample = self._sampled()
        return sample.read() if sample is not None else 0

    def _sampled(self) -> Sample | None:
        root = next(iter(self._engine.roots), None)
        if root is None:
            return None
        sample = self._sample
        if sample is None or sample[0]() is not root or not sample[1].holds():
            try:
                sample = self._sample = weakref.ref(root), Sample((root,))
            except CaptureError:
                return None
        return sample[1]

    @property
    def registries(self) -> dict[str, WeakRegistry]:
        return {kind: getattr(self._engine, kind) for kind in KINDS}

    def forget(self) -> None:
        self._sample = None

    @property
    def modules(self) -> list[Any]:
        """Return all modules in the roots."""
        return list({id(module): module for root in self._engine.roots for module in root.modules()}.values())

    def walk(self, *, restores: bool = False, waits: bool = True) -> frames.FrameContents:
        """Walk the program's variables (``frames.walk``). ``waits``: see ``bundle``."""
        modules = self.modules
        tensors = [t for m in modules for own in (m._parameters, m._buffers) for t in own.values()]
        tensors += [p for o in self._engine.optimizers for group in o.param_groups for p in group["params"]]
        states = [optimizer.state for optimizer in self._engine.optimizers]
        scratch = [t for root in self._engine.roots for t in framework_of(root).scratch(root)]
        # An added object restores its own memory.
        held_by_added = pytree.tree_leaves([getattr(added, "__dict__", {}) for added in self.added.values()])
        memories = [value for value in held_by_added if isinstance(value, bytearray)]
        known = set(map(id, [*tensors, *states, *memories]))
        held = frames.walk(known, set(map(id, modules)), scratch, restores=restores)
        wait_for_streams(held.streams)
        held.bundled, samples = self._bundles.collect(held.long, held.seen)
        held.tensors |= {path: bundle(parts, waits=waits) for path, parts in held.bundled.items()}
        held.values |= samples
        return held

    def state(self, held: frames.FrameContents, arguments: tuple[Any, Any], guesses: list[Guess] | None = None) -> Any:
        """Return the state to capture. ``guesses``: see ``Collector.collect``."""
        tensors = {path: t for path, t in held.tensors.items() if not (is_freed(t) or self._constants.has(t, guesses))}
        tensors |= {path: torch.from_numpy(a) for path, a in held.arrays.items() if is_usable(a)}
        own = {id(t) for t in tensors.values()}
        tensors |= {n: t for n, t in tensors_of(arguments).items() if id(t) not in own}
        of_torch = {p: g for p, g in held.generators.items() if isinstance(g, torch.Generator)}
        notes = msgspec.msgpack.encode((self.initial_rng, self._loader_notes()))
        first, values, journal = self.first_values, held.values, self._engine.journal
        newest = {NEWEST_NOTES: journal.newest()} if journal is not None and journal.fixed else {}
        extra = {
            "changed": {
                p: v for p, v in values.items() if p not in first or (v is not first[p] and not same(v, first[p]))
            },
            "gone": [p for p in first if p not in values],
            "tensors": {path: [list(t.shape), str(t.dtype)] for path, t in tensors.items()},
            "offsets": {path: at for path, t in tensors.items() if (at := offset_of(t))},
            "generators": sorted(of_torch),
            "python_generators": {path: state_of(g) for path, g in held.generators.items() if path not in of_torch},
            "first_generators": self.first_generators,
            "iterators": self._engine.iterators,
            "started_at": self._engine.started_at or 0,
            "log": journal.extent if journal is not None else None,
            "learned": self._engine.learned,
            "lost_times": self._engine.lost_times,
            "time": time.time(),
            "life": life(),
            "living": {kind: [pair[:2] for pair in each.all()] for kind, each in self.registries.items()},
        }
        return State(
            roots=tuple(self._engine.roots),
            optimizers=tuple(self._engine.optimizers),
            schedulers=tuple(self._engine.schedulers),
            scalers=tuple(self._engine.scalers),
            generators=tuple(of_torch[p] for p in sorted(of_torch)),
            extra_tensors={
                **{path: t.detach() for path, t in tensors.items()},
                RNG_NOTES: torch.frombuffer(bytearray(notes), dtype=torch.uint8),
                **self._first_notes,
                **{name: torch.frombuffer(note, dtype=torch.uint8) for name, note in newest.items()},
            },
            extra=to_json(extra),
            states=dict(self.added),
            parts={path: parts for path, parts in held.bundled.items() if guesses is not None and parts[0].is_cuda},
        )


def tensors_of(arguments: tuple[Any, Any]) -> dict[str, Any]:
    leaves = pytree.tree_leaves(arguments)
    return {f"{ARGUMENT}{i}": leaf for i, leaf in enumerate(leaves) if torch.is_tensor(leaf)}


def offset_of(tensor: Any) -> int:
    """Return where a view begins within its base, 0 for other tensors."""
    return int(tensor.storage_offset()) if type(tensor) is torch.Tensor and tensor._base is not None else 0


def is_usable(array: Any) -> bool:
    """Return whether torch can share the array's memory."""
    return bool(array.flags.writeable) and array.dtype.isnative and all(s >= 0 for s in array.strides)


def to_json(values: Any) -> str:
    """Return plain values as JSON, which keeps numbers exact. Tuples become lists."""

    def spell(value: Any) -> Any:
        if isinstance(value, complex):
            return {"real": value.real, "imag": value.imag}
        raise TypeError(f"a {type(value).__name__} is not a plain value")

    return json.dumps(values, separators=(",", ":"), default=spell)


def from_json(text: str | bytes) -> Any:
    """Return the values that ``to_json`` has written."""
    return json.loads(text, object_hook=lambda found: complex(**found) if found.keys() == {"real", "imag"} else found)


def command_numbers() -> dict[str, float]:
    """Return the numbers in the command line, by their options. The rest is not captured, since it may hold secrets."""
    numbers = {}
    for before, word in itertools.pairwise(sys.argv):
        option, _, value = word.rpartition("=")
        with contextlib.suppress(ValueError):
            if (option or before.startswith("-")) and math.isfinite(number := float(value)):
                numbers[option or before.partition("=")[0]] = int(number) if number.is_integer() else number
    return numbers


def life() -> dict[str, str]:
    """Return the texts that identify this process, by label."""
    life = {name: os.environ.get(name, "") for name in LIFE_VARIABLES}
    return {**life, "pid": str(os.getpid()), "host": socket.gethostname()}
