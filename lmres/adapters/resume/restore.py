"""Restore the models, optimizers, schedulers and scalers of a snapshot into the program's objects.

Parameters are restored by name, or the restore fails. Everything else is restored as far as possible, and what is not
is noted for the proof: a failure in one of these parts costs exactness, never the snapshot.
"""

import gc
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch

from lmres.adapters.capture import restore
from lmres.adapters.capture.program import walk
from lmres.adapters.capture.reshard import Resharding
from lmres.adapters.capture.state import TrainingState
from lmres.adapters.program.registry import KINDS, ProgramObjects
from lmres.adapters.snapshots.captured import Captured
from lmres.adapters.snapshots.contents import ProgramContents
from lmres.adapters.spi.registry import managed
from lmres.adapters.variables import compare, nodes
from lmres.adapters.variables.frames import MISSING
from lmres.adapters.variables.nodes import BESIDE, Graph, Kind
from lmres.adapters.variables.tensors import Described, ValueSource
from lmres.errors import ReshardRefused, StateMismatch

_PARALLEL_LISTS = {"optimizers": ("settings", "changing", "others")}
Found = dict[str, list[Any]]
"""For each kind, the program's object for each captured one; ``MISSING`` where it has none."""


def check_model(captured: Captured, fresh: Graph) -> None:
    """Raise StateMismatch if the set-up has made a parameter in another shape than the earlier one did."""
    twins = compare.pairs(captured.first, fresh)
    for path, node in nodes.below(captured.graph, [0]):
        if node.kind is not Kind.TENSOR or node.first not in twins or node.data[0] != ValueSource.KEPT:
            continue
        then = Described(*node.data)
        first = captured.first[node.first].data
        now = fresh[twins[node.first]].data
        had_shape_from_set_up = then.is_parameter and then.shape and first and first[2] == then.shape
        if had_shape_from_set_up and now and now[2] not in (then.shape, [0]):  # ZeRO-3 shows a parameter as empty
            name = path.partition(".")[2] or path
            raise StateMismatch(
                f"parameter '{name}' was captured with the shape {then.shape}, but here it has {now[2]}"
            )


def counterparts(
    captured: Captured,
    written: Mapping[str, object],
    objects: ProgramObjects,
    *,
    searches: bool,
    may_unwrap: bool = False,
    is_taken: Callable[[object], bool] = lambda _: False,
) -> Found:
    """Return the program's objects. ``written``: what a writer has returned. ``searches``: look for the models that
    no variable has shown among all objects of the process. ``is_taken``: whether one stands for another captured
    one. ``may_unwrap``: a model may stand for its missing wrapper too, as when one rank needs no DDP."""
    meta = captured.loaded.meta
    found = {kind: [written.get(f"{BESIDE}{kind} {at}", MISSING) for at in range(len(meta[kind]))] for kind in KINDS}
    for kind in KINDS[1:]:  # one of another class is named by the restore
        known = set(map(id, found[kind]))
        others = [each for each in getattr(objects, kind) if id(each) not in known and not is_taken(each)]
        if len(others) == sum(each is MISSING for each in found[kind]):
            found[kind] = [others.pop(0) if each is MISSING else each for each in found[kind]]
    for at, root in enumerate(found["roots"]):
        if root is MISSING and searches:
            alike = _search(meta["roots"][at], found["roots"], objects)
            usable = [each for each in alike if not is_taken(each)] or (alike if may_unwrap else [])
            found["roots"][at] = usable[0] if usable else MISSING
    return found


def _search(
    captured: Mapping[str, Any], taken: Sequence[torch.nn.Module], objects: ProgramObjects
) -> list[torch.nn.Module]:
    """Return the modules with these parameters. First come those that were called, that an optimizer trains, and the
    outermost ones."""
    wanted = {restore.unwrapped(name) for name, _ in captured["parameters"]}
    groups = (group for optimizer in objects.optimizers for group in optimizer.param_groups)
    trained = {id(each) for group in groups for each in group["params"]}
    used = {id(module) for root in taken if root is not MISSING for _, module in walk(root)}
    found = []
    for module in (each for each in gc.get_objects() if issubclass(type(each), torch.nn.Module)):
        if "_modules" in vars(module) and id(module) not in used:
            parts = list(walk(module))
        else:
            parts = []
        named = {prefix + name: p for prefix, part in parts for name, p in part._parameters.items() if p is not None}
        if named and set(map(restore.unwrapped, named)) == wanted:
            found.append((module in objects.roots, not trained.isdisjoint(map(id, named.values())), len(parts), module))
    return [each[3] for each in sorted(found, key=lambda each: each[:3], reverse=True)]


def put(
    captured: Captured,
    found: Found,
    contents: ProgramContents,
    objects: ProgramObjects,
    tensors: Mapping[str, torch.Tensor],
    left_out: list[str],
    resharding: Resharding | None = None,
    before_copy: Callable[[Sequence[torch.Tensor]], None] = lambda tensors: None,
) -> None:
    """Restore the snapshot into these objects, which become the program's known ones, and the process's generators.

    ``tensors``: further ones to fill, by name. ``left_out``, ``before_copy``: see ``restore.apply``. Raises
    StateMismatch."""
    loaded = captured.loaded
    wanted = [pair for pair in loaded.meta["extra_tensors"] if pair[0] in tensors]
    meta = {**loaded.meta, "generators": [], "extra_tensors": wanted}
    for kind in KINDS:
        used = captured.notes.used[kind]
        # Objects that were not in use may have been garbage that Python had not collected.
        lacking = [at for at, each in enumerate(found[kind]) if each is MISSING and used[at] >= captured.step - 1]
        kept = [at for at, each in enumerate(found[kind]) if each is not MISSING]
        if lacking and captured.has_graph and any(each is not MISSING for each in found["optimizers"]):
            lacking = [at for at in lacking if _is_held(captured.graph, f"{BESIDE}{kind} {at}")]
        if lacking:
            what = kind.replace("roots", "models")
            problem = f"the number of {what} was {len(kept) + len(lacking)}, but is {len(kept)} here"
            if resharding is not None and kind == "optimizers":  # such as one that is sharded only now
                raise ReshardRefused(f"{resharding.change}, and the optimizers are others than before")
            if kind == "roots" and not kept:
                raise StateMismatch(problem)
            left_out.append(problem)
        for key in (kind, *_PARALLEL_LISTS.get(kind, ())):
            meta[key] = [meta[key][at] for at in kept]
        getattr(objects, kind).reset([found[kind][at] for at in kept], [used[at] for at in kept])
    held: dict[str, Any] = {kind: tuple(getattr(objects, kind)) for kind in KINDS}
    state = TrainingState(**held, extra_tensors=tensors, states=dict(contents.added))
    try:
        with contents.shown():
            restore.apply(state, replace(loaded, meta=meta), left_out, resharding, before_copy)
    except restore.Misfit as error:
        raise StateMismatch(str(error)) from error


def _is_held(graph: Graph, name: str) -> bool:
    """Return whether a variable that is still needed leads to this object. The model of the last round may be in
    none."""
    roots = graph[0].parts()
    scopes = (part for key, part in roots.items() if not key.startswith(BESIDE))
    return any(node is graph[roots[name][0]] for part in scopes for _, node in nodes.below(graph, part))


def put_internals(captured: Captured, found: Found) -> None:
    """Restore what the frameworks keep beside tensors. All ranks call it, after ``put``."""
    for root, states in zip(found["roots"], captured.notes.internals, strict=False):
        for (framework, part), state in zip(managed(root) if root is not MISSING else (), states, strict=False):
            framework.restore_internals(part, state)
