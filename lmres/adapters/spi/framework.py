"""The base class of framework adapters, which tell lmres everything it needs to know about a training framework.

The default implementations describe plain PyTorch, so an adapter only overrides what differs. The methods fall into
four groups:

1. *Detection*: which modules the framework manages.
2. *Steps*: where a step begins and ends.
3. *State*: where the parameters are stored, and any state that is only available through the framework's API. The names
   of tensors, optimizers and so on come from the torch objects.
4. *Replay*: how to recompute part of the model in order to compare replicas.

The methods run in the training process. They must not draw random numbers or start a collective.

**Writing a custom adapter.** Subclass ``Framework`` and name the class in the policy: ``adapter:
package.module:Class``. The class is imported from your program's import path, and takes precedence over the built-in
adapters. See ``examples/own_adapter`` for the adapter of a small trainer. Most adapters only patch a few functions,
using these tools:

- ``self.after_import(engine, "module", patch)`` calls ``patch(module)`` before the program can use the module. Never
  import the framework directly, because that would change the order of the program's imports.
- ``self.keep(engine, "name", object)`` captures and restores state that lmres cannot find, such as memory owned by a C
  library. ``object`` must have ``state_dict`` and ``load_state_dict``. Call this before the first training forward
  pass, with the same names in every run.
- ``engine.phase`` is ``"setup"``, ``"seek"`` while the worker resumes, or ``"live"``.
- ``engine.outside()`` returns whether the training thread is calling, and is outside the code of lmres.
- ``with engine.ours:`` runs framework code whose forward passes and steps must not be counted.
- ``engine.learned["key"]`` stores a plain value that depends on the environment, such as an unused directory name.
  The value is saved with each snapshot, and is available again when a worker resumes from it.
- ``engine.is_lost(path)`` returns whether a file was written during steps that are now being repeated.
- ``with any_source():`` marks broadcasts of tensors that are identical on every rank, so that quorum mode can continue
  if the source rank is lost (see ``adapters.any_source``).
- ``engine.refuse("reason")`` ends protection when the program uses something that cannot be restored.

If ``patch`` raises an exception, the program keeps training, but no state is captured. For a patch that is not
essential, pass a lower ``cost`` to ``after_import`` (see ``spi.compatibility``).
"""

import functools
import re
import sys
import traceback
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, nullcontext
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
from lmres.adapters.spi.forms import FlatSlice, TensorSpec


class Framework:
    """The base class of all framework adapters, and the adapter for plain PyTorch."""

    name = "pytorch"
    """The adapter's name, as reported in the ``protection_armed`` event."""
    packages: ClassVar[Mapping[str, str]] = {}
    """Maps each of the framework's import names to the distribution that installs it."""
    versions = ("", "")
    """The oldest and newest tested framework versions, such as ``"2.4"``. The adapter also tries other versions."""
    cost: Cost = "protection"
    """The default cost of a patch: the guarantee that is lost if the patch is incompatible with the framework."""
    added_attributes: tuple[str, ...] = ()
    """The attributes that the framework adds to the modules of the program's model. Replay ignores them."""
    parallel_packages: tuple[str, ...] = ()
    """The top-level packages whose module classes may communicate with other ranks. Replay skips these classes."""
    sharded_by: ClassVar[Mapping[str, str]] = {}
    """Built-in adapters only: the stored class and state names that imply shards other than DTensors, with labels."""
    flattened_by: ClassVar[Mapping[str, str]] = {}
    """Built-in adapters only: the stored names of model classes that may flatten all parameters, with labels."""

    @functools.cached_property
    def fit(self) -> AdapterCompatibility:
        """The incompatibilities between this adapter and the installed framework version."""
        return AdapterCompatibility()

    def installed(self) -> Iterator[tuple[str, str]]:
        """Yield the name and version of each of the framework's packages that the program has imported."""
        for module, package in self.packages.items():
            if module in sys.modules:
                try:
                    yield package, metadata.version(package)
                except metadata.PackageNotFoundError:  # the package is a source tree next to the program
                    yield package, str(getattr(sys.modules[module], "__version__", self.versions[0]))

    def version_remark(self, versions: tuple[str, str] | None = None) -> str:
        """Return a warning if the program imported an untested framework version, or else an empty string.

        Args:
            versions: A narrower range of tested versions, for one part of the adapter. Defaults to ``self.versions``.
        """
        oldest, newest = versions or self.versions
        if not oldest:
            return ""
        for package, version in self.installed():
            if not release(oldest) <= release(version) <= release(newest):
                return f"lmres is tested with {package} {oldest} to {newest}, not with {version}"
        return ""

    def misfits(self) -> dict[Cost, str]:
        """Return messages that describe this adapter's incompatibilities, keyed by cost."""
        if self.version_remark():  # in a tested version, a missing module means that its patch is not needed
            self.fit.record_missing_modules()
        return {
            cost: f"the adapter for {self.name} is incompatible with the installed version ({problem}),"
            f" so {COST_DESCRIPTIONS[cost]}"
            for cost, problem in self.fit.problems.items()
        }

    # -- detection -----------------------------------------------------------------------------------------------------

    def is_used(self, roots: Iterable[Module]) -> bool:
        """Return whether the program trains with this framework.

        Called at the start of a training forward pass. An import is not sufficient evidence, because libraries also
        import frameworks that they do not use.
        """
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
        """Install the adapter's patches. Called when torch is imported, so patch through ``after_import``."""

    def after_import(
        self,
        engine: Engine,
        module: str | tuple[str, ...],
        patch: Callable[[ModuleType], None],
        *,
        cost: Cost | None = None,
    ) -> None:
        """Patch a module as soon as it is imported.

        Args:
            engine: The engine that was passed to ``install``.
            module: The module's name, or its alternative names across framework versions.
            patch: Called with the imported module. An exception is treated as an incompatibility.
            cost: The guarantee that is lost if the patch fails. Defaults to the adapter's ``cost``.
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
        """Add an object with ``state_dict`` and ``load_state_dict`` to the state that is captured and restored."""
        if engine.checkpointer is not None:
            engine.checkpointer.states[name] = state

    # -- state ---------------------------------------------------------------------------------------------------------

    def shards(self, module: Module) -> Iterable[tuple[torch.Tensor, torch.Tensor]]:
        """Yield each parameter that is currently gathered, paired with the local shard to capture in its place."""
        return ()

    def release(self, module: Module) -> None:
        """Free gathered parameters, because their shards have changed or no backward pass will follow."""

    def scratch(self, module: Module) -> Iterable[torch.Tensor]:
        """Yield tensors to exclude from snapshots, because they alias parameters or hold no state between steps."""
        return ()

    def flat_slices(self, module: Module) -> Iterable[FlatSlice]:
        """Yield this rank's slice of each parameter that the module has flattened, so that an export can rebuild it."""
        return ()

    def model_files(self, root: Module) -> Iterable[tuple[Module, Mapping[str, str]]]:
        """Yield the models in ``root`` that the framework loads from a directory, with their auxiliary files.

        The mapping holds the text of each file that is needed next to the weights, by file name. ``lmres checkpoints
        export`` writes these files.
        """
        return ()

    def steps_made(self, module: Module) -> int | None:
        """Return the framework's step count, or None if the framework does not count steps.

        The count includes the steps before a loaded checkpoint, and steps skipped because of an overflow.
        """
        return None

    def loss_scale(self, root: Module) -> torch.Tensor | float | None:
        """Return the loss scale for this model's backward pass, or None if the framework has no gradient scaler."""
        return None

    def has_finished(self, thing: Any) -> bool:
        """Return whether one of the program's objects indicates that training has completed or stopped early.

        If so, the program's stop flags are not cleared for the next job.
        """
        return False

    def shown(self, module: Module) -> AbstractContextManager[None]:
        """Return a context in which the module and its optimizers expose their state, to capture or restore it."""
        return nullcontext()

    def internals(self, module: Module) -> Any:
        """Return internal state that the framework builds up in training and that affects later steps bitwise.

        The result must be JSON-serializable.
        """
        return None

    def restore_internals(self, module: Module, state: Any) -> None:
        """Restore the state returned by ``internals``. Called on all ranks, after the tensors are restored."""

    # -- replay --------------------------------------------------------------------------------------------------------

    def inner(self, root: Module) -> Module:
        """Return the program's model inside a wrapper, or else the root module itself."""
        return root

    def replay_layers(self, root: Module) -> Iterable[Module]:
        """Yield layers that can be replayed even though their parent modules are not plain PyTorch."""
        return ()

    def is_layer_list(self, module: Module) -> bool:
        """Return whether a module of the framework only calls its children in order, so that they can be replayed."""
        return False

    def class_of(self, module: Module) -> type:
        """Return the module's original class, before the framework replaced it."""
        return type(module)

    def stand_in_for(self, module: Module) -> Module | None:
        """Return a substitute module that performs this rank's share of the module's computation.

        The substitute is replayed with generated parameters, so even ranks with different states can be compared.
        Return None to use ``replay_copy`` instead, which compares only replicas.
        """
        return None

    def plain_layer_class(self, module: Module) -> type[Module] | None:
        """Return a torch layer class that computes this rank's share of one of the framework's own layers, or None.

        Use this for a layer whose ``forward`` communicates or reads global state. The class is replayed with generated
        parameters, and gets only the attributes in its ``__constants__``. Unlike ``stand_in_for``, this is also asked
        for modules that another framework manages.
        """
        return None

    def gathered_forms(self, module: Module) -> Iterable[tuple[Module, str, TensorSpec]]:
        """Yield the owner, name and gathered spec of each parameter that is gathered for the module's forward pass."""
        return ()

    def replay_problem(self, module: Module) -> str:
        """Return why the module cannot be replayed in isolation, or an empty string if it can."""
        return replay_copy.find_replay_problem(module)

    def is_gathered(self, module: Module) -> bool:
        """Return whether the module's parameters are currently gathered for the program, which prevents a replay."""
        return False

    def replay_copy(self, module: Module, *, dtype: torch.dtype | None, device: torch.device | None) -> Module | None:
        """Create a disposable copy of a module that computes with the parameters held by this rank.

        Args:
            module: The module to replay.
            dtype: The dtype of the module's inputs.
            device: The device of the module's inputs.

        Returns:
            A copy that the caller may modify, or None if this rank has nothing to compute.
        """
        return replay_copy.copy_for_replay(module)


def shield(engine: Position, owner: object, name: str) -> None:
    """Patch ``owner.name`` to run as internal code, so that its forward passes and steps are not counted.

    Raises:
        AttributeError: If the function does not exist.
    """
    original = getattr(owner, name)

    @patches.replacing(table.STATE_INIT_STEPS, owner, name)
    def call(*args: object, **kwargs: object) -> object:
        with nullcontext() if torch.compiler.is_compiling() else engine.ours:
            return original(*args, **kwargs)


def release(version: str) -> tuple[int, ...]:
    """Return the major and minor numbers of a version string."""
    return tuple(map(int, re.findall(r"\d+", version)[:2]))
