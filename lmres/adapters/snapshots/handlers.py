"""Keep what the program's signal handlers change out of its state. A restored ``should_stop`` would end the next job.

The program is walked before and after a handler. Later captures get the earlier value of each plain variable that
differs, until the program itself changes that again. What the program derives from such a variable cannot be told from
its training. So nothing is captured while a flag that can end its loop has changed since a signal (``exit_flags``).
"""

from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any

from lmres.adapters.program.engine import ProgramEngine
from lmres.adapters.runtime.signals import FORGOTTEN_AFTER, Signals
from lmres.adapters.snapshots.contents import ProgramContents
from lmres.adapters.snapshots.exit_flags import ExitFlags
from lmres.adapters.variables.frames import MISSING
from lmres.adapters.variables.nodes import GraphNode, Kind, is_node, same
from lmres.adapters.variables.scopes import Scope, scopes
from lmres.adapters.variables.walk import Walk
from lmres.system.log_output import say

_ITEMS = None
"""The place of all items of a list or a set."""
MAX_ITEMS = 256
_UNREADABLE = "its variables cannot be read"


class HandlerChanges:
    """Knows what the program's signal handlers have changed. It is the ``Program`` of ``runtime.signals``."""

    def __init__(self, engine: ProgramEngine, contents: ProgramContents, signals: Signals | None) -> None:
        self._engine = engine
        self._contents = contents
        self._signals = signals
        """None if the worker has no agent."""
        self._changes: dict[tuple[int, str], dict[object, tuple[object, object]]] = {}
        """By object and place, the values before and after."""
        self._flags: ExitFlags | None = None
        """As they were before a signal, while that may still change one."""
        self._signalled_at = 0
        self._told = ""

    @property
    def is_protected(self) -> bool:
        return self._engine.is_protected

    @property
    def is_training(self) -> bool:
        return self.is_protected and self._engine.phase == "live" and not self._engine.loops.has_left

    @property
    def has_seen_changes(self) -> bool:
        """Whether a handler has ever changed a variable. If none has, its effect on the program is unknown."""
        return bool(self._changes)

    def note_signal(self, frame: FrameType | None) -> None:
        self._signalled_at = self._engine.steps
        if self._flags is None and self.is_training and (found := self._walk(frame)) is not None:
            self.hide(found)
            self._flags = self._engine.tried(_UNREADABLE, ExitFlags, frame, found)

    def changed_flag(self, frame: FrameType) -> str:
        """Return the name of a flag that can end the loop and has changed since a signal, "" if there is none."""
        if self._flags is None or (found := self._walk(frame)) is None:
            return ""
        self.hide(found)
        may_come = any(type(new) is bool for changes in self._changes.values() for _, new in changes.values())
        if is_over := not may_come and self._engine.steps > self._signalled_at + FORGOTTEN_AFTER:
            self._flags.pass_innermost()
        name: str = self._engine.tried(_UNREADABLE, self._flags.changed, found) or ""
        if is_over and not name:
            self._flags = None
        return name

    def objection(self, frame: FrameType) -> str:
        """Return why the present state must not be captured, "" if it may."""
        why = ""
        if name := self.changed_flag(frame):
            why = f"'{name}' has changed after a signal, and can end the loop"
        elif self._signals is not None and (name := self._signals.unseen):
            why = f"the handler of {name} has run before lmres could watch it, and what it has changed can end the loop"
        if why and why != self._told:
            self._told = why
            say(f"lmres: {why}. No step from {self._engine.steps} on is captured while it may still do so")
        return why

    def run_handler(self, call: Callable[[], object], frame: FrameType | None) -> None:
        self.note_signal(frame)
        before = self._walk(frame)
        try:
            call()
        finally:
            if before is not None and (after := self._walk(frame)) is not None:
                self._note(dict(_by_object(before)), after)

    def has_changes(self, frame: FrameType) -> bool:
        """Return whether a variable is still as a handler has set it."""
        if self._changes and (found := self._walk(frame)) is not None:
            self.hide(found)
        return any(self._changes.values())

    def hide(self, found: Walk) -> None:
        """Put the earlier values into a graph."""
        for key, node in _by_object(found) if self._changes else ():
            if (changes := self._changes.get(key)) is not None:
                now = _places(node)
                self._changes[key] = {at: pair for at, pair in changes.items() if _is(now.get(at, MISSING), pair[1])}
                _put(node, now | {at: old for at, (old, _) in self._changes[key].items()})

    def _walk(self, frame: FrameType | None) -> Walk | None:
        if not (self.is_protected and self._contents.set_up):
            return None
        found: Walk | None = self._engine.tried(_UNREADABLE, self._contents.walk, scopes(frame))
        return found

    def _note(self, before: dict[tuple[int, str], GraphNode], after: Walk) -> None:
        for key, node in _by_object(after):
            if key not in before:
                continue
            then = _places(before[key])
            for at, new in _places(node).items():
                old = then.get(at, MISSING)
                is_plain = not any(map(is_node, old if at is _ITEMS and old is not MISSING else [old]))
                if is_plain and not same(old, new):
                    changes = self._changes.setdefault(key, {})
                    changes[at] = changes.get(at, (old,))[0], new


def _by_object(found: Walk) -> Iterator[tuple[tuple[int, str], GraphNode]]:
    for each, node in zip(found.objects[1:], found.graph[1:], strict=True):
        if node.kind in (Kind.SCOPE, Kind.OBJECT) and len(node.items) <= MAX_ITEMS:
            if type(each) is Scope:
                owner = each.frame if each.names is None else each.names
            else:
                owner = each
            yield (id(owner), node.label), node


def _places(node: GraphNode) -> dict[Any, Any]:
    found: dict[Any, Any] = dict(zip(node.names, node.values, strict=True))
    if node.keys is not None and not any(map(is_node, node.keys)):
        return found | {(key,): item for key, item in zip(node.keys, node.items, strict=True)}
    return found | ({_ITEMS: list(node.items)} if node.keys is None and node.kind is Kind.OBJECT else {})


def _put(node: GraphNode, places: dict[Any, Any]) -> None:
    places = {at: value for at, value in places.items() if value is not MISSING}
    node.names = [at for at in places if type(at) is str]
    node.values = [places[at] for at in node.names]
    if node.keys is not None and not any(map(is_node, node.keys)):
        node.keys = [at[0] for at in places if type(at) is tuple]
        node.items = [places[key,] for key in node.keys]
    node.items = places.get(_ITEMS, node.items)


def _is(now: object, then: object) -> bool:
    """Return whether a place is unchanged. The numbers of nodes differ between walks, so lists count by length."""
    if type(now) is list and type(then) is list:
        return len(now) == len(then)
    return same(now, then)
