"""Compare the program's variables with the captured ones, and write back what can be written (``variables.verify``)."""

from __future__ import annotations

import functools
import os
from collections.abc import Collection
from dataclasses import replace
from pathlib import Path

import torch

from lmres.adapters.resume.captured import Captured
from lmres.adapters.resume.contents import LIFE_VARIABLES, ProgramContents, command_numbers, life
from lmres.adapters.resume.variables import attributes, clocks, verify
from lmres.adapters.resume.variables.bundles import SAMPLE
from lmres.adapters.resume.variables.skipped_names import changed_names
from lmres.adapters.resume.variables.verify import MISSING, Difference, Origins, Values, has_name, variable
from lmres.adapters.spi.registry import counters


class Comparison:
    """Compares once, at the end of fast-forward. The program's source is read only if a value differs."""

    def __init__(self, captured: Captured, contents: ProgramContents, *, has_own_start: bool) -> None:
        """``has_own_start``: the program's loop has begun at a later step."""
        self._captured, self._contents, self._has_own_start = captured, contents, has_own_start
        self.held = contents.walk(restores=True)
        self._files = set(self.held.files)  # not all modules: a program may lie beside hundreds
        self._assigned = frozenset(map(variable, self.held.owners))

    def write_back(self, *, is_compared: bool) -> list[Difference]:
        """Return the differences. Those of the kind ``value`` are written back, or else become ``derived``.

        What skipped code changes (forwards, hooks, the program's optimizers) differs by design, and is written back
        without a word. Nothing else is, unless ``is_compared``.
        """
        then, held = self._captured.values, self.held
        now = Values(self._contents.first_values, held.values, life(), command_numbers())
        paths = verify.unequal(then, now, self._assigned)
        if not paths:
            return []
        self._files |= {held.modules.get(path.partition(".")[0], "") for path in paths}
        skipped = {path for path in paths if not then.is_settled(path) and self._is_changed_by_skipped_code(path)}
        found = []
        if is_compared:
            own_start = self._has_own_start
            found = verify.differences(paths, then, now, self._origins, loops=held.loops, has_own_start=own_start)
        skipped -= {each.path for each in found if each.path in held.loops}
        written = skipped | {each.path for each in found if each.kind in ("value", "listed")}
        if self._has_own_start:  # its checkpoint need not have these, and this process has not made the earlier steps
            skipped = written
        if written:
            attributes.put_back(held.owners, then.last, written, self._contents.first_objects)
            self.held = self._contents.walk()
        left = set(verify.unequal(then, now._replace(last=self.held.values), self._assigned))
        return [
            replace(each, kind="derived")
            if each.kind == "value" and each.path in left and each.now is not MISSING
            else each
            for each in found
            if each.path in left or each.path not in skipped
        ]

    def of_tensors(self, restored: Collection[str]) -> list[str]:
        """Return a sentence for each variable whose tensors are not as before the restart. ``restored``: by path."""
        then = self._captured
        places = {then.items[path] for path in restored}  # another name of a restored tensor is no loss
        lost = [p for p in then.notes["tensors"] if then.items[p].startswith("x.") and then.items[p] not in places]
        found = [f"{verify.readable(p)} cannot hold its tensor" for p in lost if variable(p) in self._assigned]
        for path in sorted(path for path in self.held.bundled if path.endswith(SAMPLE) and path in restored):
            if not torch.equal(self.held.tensors[path].cpu(), then.tensor(path)):
                found.append(f"{verify.readable(path.removesuffix(SAMPLE))} is too large to be restored, and differs")
        # Tensors that never changed are not captured. A set-up that loads a checkpoint makes others.
        for path, sample in {} if self._has_own_start else self._contents.first_samples.items():
            is_constant = path in self.held.tensors and path not in then.notes["tensors"]
            if is_constant and then.samples.get(path, sample) != sample and not has_name(path, self._origins.clock):
                found.append(f"the set-up has made other values for {verify.readable(path)}")
        if then.notes.get("may_lack_tensors"):
            changed = [p for p, tensor in self.held.tensors.items() if not self._contents.is_constant(tensor)]
            lacking = {verify.readable(variable(p)) for p in changed if p not in then.notes["tensors"]}
            found += [f"the older lmres that wrote the state left out tensors in {name}" for name in sorted(lacking)]
        return found

    def _is_changed_by_skipped_code(self, path: str) -> bool:
        tops = [path[:at] for at, letter in enumerate(path + ".") if letter in ".["]
        owners = [self.held.owners[top][0] for top in tops if top in self.held.owners]
        is_of_torch = bool(owners) and isinstance(owners[-1], (torch.nn.Module, torch.optim.Optimizer))
        return is_of_torch or has_name(path, self._skipped_names)

    @functools.cached_property
    def _skipped_names(self) -> frozenset[str]:
        return counters().union(*map(changed_names, self._sources))

    @functools.cached_property
    def _origins(self) -> Origins:
        def from_calls(calls: frozenset[str]) -> set[str]:
            return {name for source in self._sources for name in clocks.names_from_calls(source, calls)}

        of_life = {name for source in self._sources for name in clocks.names_from(source, LIFE_VARIABLES)}
        return Origins(
            from_calls(clocks.VOLATILE_CALLS),
            from_calls(clocks.LISTING_CALLS),
            of_life | {*LIFE_VARIABLES},
            os.path.lexists,
        )

    @functools.cached_property
    def _sources(self) -> list[str]:
        files = [Path(file) for file in sorted(self._files)]
        return [file.read_text(encoding="utf-8-sig", errors="replace") for file in files if file.is_file()]
