"""Notice at every step boundary whether a few chosen variables have changed, at a small fraction of a scan's cost."""

from collections.abc import Iterable, Mapping
from types import CodeType, FrameType
from typing import Any, NamedTuple

import torch

from lmres.adapters.capture.nested import MISSING
from lmres.adapters.variables import frames, locations
from lmres.adapters.variables.baseline import version_of
from lmres.adapters.variables.nodes import ATOMS, PartKey, same_value
from lmres.adapters.variables.scopes import Scope, scopes
from lmres.autoresume.replica.variable_scan import VariableScan

MAX_SAMPLES = 16
MAX_PLAIN_VALUES = 256


class _Samples(NamedTuple):
    route: tuple[PartKey, ...]
    value: object
    stamp: int


def _stamp_of(value: object) -> int:
    """Return a number that changes with a value's contents, without reading a device."""
    return version_of(value) if isinstance(value, torch.Tensor) else locations.digest(value)


class SampleWatch:
    """Watches samples, which the program may replace or change in place. It keeps their old values alive."""

    def __init__(self, scan: VariableScan, variables: Iterable[int]) -> None:
        values = [(scan.locations[variable].route, scan.value(variable)) for variable in variables]
        self._samples = [_Samples(route, value, _stamp_of(value)) for route, value in values[:MAX_SAMPLES]]

    def has_changed(self, frame: FrameType) -> bool:
        roots = scopes(frame) if self._samples else {}
        for samples in self._samples:
            value = locations.follow(roots, samples.route)
            if value is not samples.value or _stamp_of(value) != samples.stamp:
                return True
        return False


class PlainValueWatch:
    """Watches numbers, strings and None in the program's functions, modules, objects and dicts.

    Attributes:
        variables: The watched variables. They are the first of the given ones whose owner can be read directly.
    """

    def __init__(self, scan: VariableScan, variables: Iterable[int]) -> None:
        self.variables: set[int] = set()
        self._in_functions: dict[CodeType, dict[Any, object]] = {}
        self._in_dicts: dict[int, tuple[Mapping[Any, object], dict[Any, object]]] = {}
        for variable in variables:
            if len(self.variables) == MAX_PLAIN_VALUES:
                break
            location = scan.locations[variable]
            key = location.route[-1]
            if type(location.part) not in ATOMS or not location.owners or isinstance(key, int):
                continue
            name = key[0] if isinstance(key, tuple) else key
            if (expected := self._expected_values(scan.walk.objects[location.owner], name)) is not None:
                expected[name] = location.part
                self.variables.add(variable)
        self._names = {code: frozenset(expected) for code, expected in self._in_functions.items()}

    def _expected_values(self, owner: Any, name: object) -> dict[Any, object] | None:
        """Return the watched values of an owner, by name, or None if it does not keep ``name`` in a dict or a frame."""
        if type(owner) is Scope and owner.names is None and owner.frame is not None:
            return self._in_functions.setdefault(owner.frame.f_code, {})
        if isinstance(owner, torch.nn.Module):  # a reference would keep a discarded model alive
            return None
        namespace = owner.names if type(owner) is Scope else owner
        if type(namespace) is not dict and type(owner).__dictoffset__:
            namespace = object.__getattribute__(owner, "__dict__")
        if type(namespace) is not dict or name not in namespace:
            return None
        _, expected = self._in_dicts.setdefault(id(namespace), (namespace, {}))
        return expected

    def has_changed(self, frame: FrameType) -> bool:
        if any(_differs(namespace, expected) for namespace, expected in self._in_dicts.values()):
            return True
        caller: FrameType | None = frame
        seen: set[CodeType] = set()
        while caller is not None and len(seen) < len(self._in_functions):
            expected = self._in_functions.get(caller.f_code)
            if expected is not None and caller.f_code not in seen:
                seen.add(caller.f_code)
                if _differs(frames.variables(caller, self._names[caller.f_code]), expected):
                    return True
            caller = caller.f_back
        return False


def _differs(namespace: Mapping[Any, object], expected: Mapping[Any, object]) -> bool:
    for name, value in expected.items():
        live = namespace.get(name, MISSING)
        if live is not value and not same_value(live, value):
            return True
    return False
