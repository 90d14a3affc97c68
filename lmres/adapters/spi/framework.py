"""The interface to a framework: everything that the rest of lmres must know about it.

The defaults describe plain PyTorch, so a framework's file contains only what differs. There are four groups:

1. *Detection*: which modules the framework manages.
2. *Steps*: where a step begins and ends.
3. *State*: where the parameters are, and what only the framework's own interface gives. Names of tensors, optimizers
   and so on come from torch's own objects.
4. *Replay*: how a part of the model can be computed a second time to compare replicas.

The methods are called in the training process between two steps. They must not draw random numbers, and must not start
a collective.

**An adapter of your own.** Write a subclass, and name it in the policy: ``adapter: package.module:Class``. It is
imported from where your program imports, and asked before the built-in ones. ``examples/own_adapter`` has one for a
small trainer. Most adapters only patch some functions, with these means:

- ``self.after_import(engine, "module", patch)``: call ``patch(module)`` before the program can use the module. Import
  the framework only in this way: the program may not have done so yet, or may be about to.
- ``self.keep(engine, "name", object)``: capture and restore what lmres does not find itself, such as memory of a
  library in C. ``object`` has ``state_dict`` and ``load_state_dict``. Call it before the first training forward, with
  the same names in every run.
- ``engine.phase``: ``"setup"``, ``"seek"`` while the worker resumes, or ``"live"``.
- ``engine.outside()``: whether the program makes this call, and not lmres or torch.
- ``with engine.ours:`` runs code of the framework whose forwards and steps do not count.
- ``engine.learned["key"]``: a plain value from outside, such as a free name for a folder. It is there again after a
  restart, before the program begins.
- ``engine.is_lost(path)``: whether a file was written in steps that are repeated now.
- ``with any_source():`` marks broadcasts of tensors that are the same on every rank, so that quorum mode continues
  without the source (``adapters.any_source``).
- ``engine.refuse("reason")``: end protection, because something cannot be restored.

If a patch of your adapter fails, no state is captured or restored, and the program trains on. Give ``after_import`` a
lower ``cost`` if less is lost without the patch (``spi.compatibility``).
"""

import functools
import re
import sys
import traceback
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from importlib import metadata
from types import ModuleType
from typing import Any, ClassVar

import torch
from torch.nn import Module

from lmres.adapters.interpose import patches, table
from lmres.adapters.interpose.imports import when_imported
from lmres.adapters.spi import replay_copy
from lmres.adapters.spi.compatibility import COST_DESCRIPTIONS, AdapterCompatibility, Cost
from lmres.adapters.spi.engine import Engine, Forwards, Position
from lmres.adapters.spi.forms import TensorSpec
from lmres.adapters.spi.released import ReleasedFramework

Running = Sequence[tuple[str, Mapping[str, Any]]]
"""The functions on the stack, outermost first: the name and the variables of each."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Counters:
    """Where a framework is at a step: the result of ``Framework.move_to``.

    Attributes:
        is_of_loop: The framework runs the loop.
        variables: The values of its variables, as ``function.name``.
        epoch: The epoch of the step.
        batches: How many batches of that epoch come before the step.
        steps: For a stream without epochs, how many steps are left out.
        lost: What cannot be computed from the step.
    """

    is_of_loop: bool = False
    variables: Mapping[str, int] = field(default_factory=dict)
    epoch: int | None = None
    batches: int | None = None
    steps: int | None = None
    lost: str = ""


class Framework(ReleasedFramework):
    """Plain PyTorch, and the base class of all frameworks."""

    name = "pytorch"
    """The name in the event ``protection_armed``."""
    packages: ClassVar[Mapping[str, str]] = {}
    """The framework's modules, each with the package that installs it."""
    versions = ("", "")
    """The oldest and the newest version (``"2.4"``) for which the adapter was written. Others are tried."""
    cost: Cost = "protection"
    """What is lost if a patch does not fit the installed version, unless the patch has a cost of its own."""

    @functools.cached_property
    def fit(self) -> AdapterCompatibility:
        """The parts of this adapter that do not fit the installed version."""
        return AdapterCompatibility()

    def installed(self) -> Iterator[tuple[str, str]]:
        """Yield the packages of the framework that the program has imported, each with its version."""
        for module, package in self.packages.items():
            if module in sys.modules:
                try:
                    yield package, metadata.version(package)
                except metadata.PackageNotFoundError:  # it was not installed, but lies beside the program
                    yield package, str(getattr(sys.modules[module], "__version__", self.versions[0]))

    def version_remark(self, versions: tuple[str, str] | None = None) -> str:
        """Return a sentence if the program has imported another version of the framework; otherwise an empty text.
        ``versions``: a narrower range, for a part of the adapter."""
        oldest, newest = versions or self.versions
        if not oldest:
            return ""
        for package, version in self.installed():
            if not release(oldest) <= release(version) <= release(newest):
                return f"lmres is tested with {package} {oldest} to {newest}, not with {version}"
        return ""

    def misfits(self) -> dict[Cost, str]:
        """Return a sentence for each cost of the parts that do not fit."""
        if self.version_remark():  # a tested version may lack a module that it does not need
            self.fit.record_missing_modules()
        return {
            cost: f"the adapter for {self.name} is incompatible with the installed version ({problem}),"
            f" so {COST_DESCRIPTIONS[cost]}"
            for cost, problem in self.fit.problems.items()
        }

    # -- detection -----------------------------------------------------------------------------------------------------

    def is_used(self, roots: Iterable[Module]) -> bool:
        """Return whether the program trains with the framework. Libraries also import frameworks that they do not use.
        Called at the start of a training forward."""
        callers = (f"{frame.f_globals.get('__name__')}." for frame, _ in traceback.walk_stack(sys._getframe()))
        prefixes = tuple(f"{module}." for module in self.packages)
        return any(name.startswith(prefixes) for name in callers) or any(map(self.manages, roots))

    def manages(self, module: Module) -> bool:
        """Return whether this framework wraps the module, or shards its parameters."""
        return False

    def why_replicas_differ(self, module: Module) -> str:
        """Return why the replicas of a managed module may differ at the same step. Empty if they must be equal."""
        return ""

    # -- steps ---------------------------------------------------------------------------------------------------------

    def install(self, engine: Engine, forwards: Forwards) -> None:
        """Patch functions of the framework, before any code of the program runs. It may not be imported yet."""

    def after_import(
        self,
        engine: Engine,
        module: str | tuple[str, ...],
        patch: Callable[[ModuleType], None],
        *,
        cost: Cost | None = None,
    ) -> None:
        """Call ``patch`` with a module as soon as that is imported.

        Args:
            engine: The one that ``install`` has got.
            module: Its name, or the names that it has in several versions.
            patch: Changes the module. It may raise.
            cost: What is lost if the patch fails. By default the adapter's ``cost``.
        """
        names = (module,) if isinstance(module, str) else module
        patch_cost = cost or self.cost

        def apply_patch(imported: ModuleType) -> None:
            self.fit.pending_imports.pop(names, None)
            try:
                patch(imported)
            except Exception as error:
                if patch_cost != "protection":
                    self.fit.note(patch_cost, repr(error))
                    return
                problem = f"the adapter for {self.name} is incompatible with the installed version: {error!r}"
                if remark := self.version_remark():
                    problem += f"; {remark}"
                engine.refuse(problem)

        if patch_cost != "protection":
            self.fit.pending_imports[names] = patch_cost
        for name in names:
            when_imported(name, apply_patch, f"the adapter for {self.name} is not active")

    def keep(self, engine: Engine, name: str, state: object) -> None:
        """Capture and restore ``state``, which has ``state_dict`` and ``load_state_dict``."""
        if engine.checkpointer is not None:
            engine.checkpointer.states[name] = state

    # -- state ---------------------------------------------------------------------------------------------------------

    def shards(self, module: Module) -> Iterable[tuple[torch.Tensor, torch.Tensor]]:
        """Yield the parameters that are gathered for computing at the moment, each with the shard to capture."""
        return ()

    def release(self, module: Module) -> None:
        """Drop gathered parameters, because their shards have changed or the forward needs no backward."""

    def scratch(self, module: Module) -> Iterable[torch.Tensor]:
        """Yield tensors whose memory is not captured: it holds the parameters too, or nothing between two steps."""
        return ()

    def model_files(self, root: Module) -> Iterable[tuple[Module, Mapping[str, str]]]:
        """Yield the models in ``root`` that the framework loads from a folder, each with the texts that it needs beside
        the weights, by file name. ``lmres checkpoints export`` writes them."""
        return ()

    def steps_made(self, module: Module) -> int | None:
        """Return the steps that the framework has counted, also before it loaded a checkpoint, and with those that an
        overflow has skipped. None if it does not count them."""
        return None

    def loss_scale(self, root: Module) -> torch.Tensor | float | None:
        """Return the factor of the loss in a backward of this model, if the framework has its own gradient scaler."""
        return None

    def has_finished(self, thing: Any) -> bool:
        """Return whether this object of the program shows that the training is over: at its last step, or by an early
        stop. Then no flag is cleared for the next job."""
        return False

    def move_to(self, step: int, running: Running) -> Counters:
        """Set the framework's counters as if it had made ``step`` steps: a state of formats 1 to 4 lacks them.
        Called at the first training forward."""
        return Counters()

    def after_move(self, running: Running) -> None:
        """Follow the data loaders, which have moved since ``move_to``."""

    def shown(self, module: Module) -> AbstractContextManager[None]:
        """Return a context in which the optimizers hold all of their parameters, to capture or restore them."""
        return nullcontext()

    def internals(self, module: Module) -> Any:
        """Return as JSON what the framework has learned in its steps, if that changes the bits of later ones."""
        return None

    def restore_internals(self, module: Module, state: Any) -> None:
        """Restore what ``internals`` has returned. All ranks call it, after the tensors are restored."""

    # -- replay --------------------------------------------------------------------------------------------------------

    def inner(self, root: Module) -> Module:
        """Return the program's model inside a root module, which may be a wrapper."""
        return root

    def replay_layers(self, root: Module) -> Iterable[Module]:
        """Yield layers that can be computed, although the modules around them are not plain PyTorch."""
        return ()

    def class_of(self, module: Module) -> type:
        """Return the module's class as the program has written it."""
        return type(module)

    def stand_in_for(self, module: Module) -> Module | None:
        """Return a module that computes what this one computes on this rank. It is replayed with generated parameters,
        so ranks with different states compare too. None to replay with ``replay_copy``, among replicas."""
        return None

    def gathered_forms(self, module: Module) -> Iterable[tuple[Module, str, TensorSpec]]:
        """Yield the parameters that are gathered for this module's forward: owner, name, and the form that they have
        then."""
        return ()

    def replay_problem(self, module: Module) -> str:
        """Return why this module cannot be computed separately; empty if it can."""
        return replay_copy.find_replay_problem(module)

    def is_gathered(self, module: Module) -> bool:
        """Return whether the module cannot be computed now, because its parameters are gathered for the program."""
        return False

    def replay_copy(self, module: Module, *, dtype: torch.dtype | None, device: torch.device | None) -> Module | None:
        """Return a module that computes the same as this one with the parameters that this rank holds, and may be
        changed. None if this rank has nothing to compute. ``dtype`` and ``device`` are those of the inputs."""
        return replay_copy.copy_for_replay(module)


def objects_on_stack(running: Running) -> Iterator[Any]:
    """Yield the value of each variable on the stack, followed by the values of its attributes."""
    for _, variables in running:
        for value in variables.values():
            yield value
            yield from tuple(getattr(value, "__dict__", {}).values())


def shield(engine: Position, owner: object, name: str) -> None:
    """Let the forwards and steps inside a function not count as the program's. Raises AttributeError."""
    original = getattr(owner, name)

    @patches.replacing(table.STATE_INIT_STEPS, owner, name)
    def call(*args: object, **kwargs: object) -> object:
        with nullcontext() if torch.compiler.is_compiling() else engine.ours:
            return original(*args, **kwargs)


def release(version: str) -> tuple[int, ...]:
    """Return the first two numbers of a version."""
    return tuple(map(int, re.findall(r"\d+", version)[:2]))
