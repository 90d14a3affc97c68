"""Keep the changes made by the program's signal handlers out of snapshots.

Restoring a handler's ``should_stop = True`` would end the next job. The object graph is therefore walked before and
after each handler. Later snapshots store the earlier value of every plain variable that the handler changed, until the
program changes the variable again.

Values that the program derives from such a variable are indistinguishable from training state. Snapshots are therefore
deferred while a flag that can end the loop has changed since a signal (``exit_flags``).
"""

from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any

from lmres.adapters.capture.nested import MISSING
from lmres.adapters.runtime.signals import SIGNAL_EXPIRY_STEPS, SignalDeferrer
from lmres.adapters.variables.nodes import GraphNode, Kind, is_node, length_of, same_value
from lmres.adapters.variables.scopes import Scope, scopes
from lmres.adapters.variables.walk import WalkResult
from lmres.autoresume.program.engine import ProgramEngine
from lmres.autoresume.snapshots.contents import ProgramContents
from lmres.autoresume.snapshots.exit_flags import ExitFlags
from lmres.system.log_output import write_log_line

_ALL_ITEMS = None
"""The member key that stands for the entire contents of a list or set."""
MAX_ITEMS = 256
_READ_FAILED = "failed to read the program's variables"


class SignalChangeTracker:
    """Tracks the variables changed by the program's signal handlers. Implements ``runtime.signals.SignalTarget``."""

    def __init__(self, engine: ProgramEngine, contents: ProgramContents, signals: SignalDeferrer | None) -> None:
        self._engine = engine
        self._contents = contents
        self._signals = signals
        """None if the worker has no agent."""
        self._changes: dict[tuple[int, str], dict[object, tuple[object, object]]] = {}
        """The values before and after the handler ran, by owning object and member."""
        self._flags: ExitFlags | None = None
        """The exit flags from before a signal. They are kept as long as the signal could still affect them."""
        self._signal_step = 0
        self._logged_reason = ""

    @property
    def is_protected(self) -> bool:
        return self._engine.is_protected

    @property
    def is_training(self) -> bool:
        return self.is_protected and self._engine.phase == "live" and not self._engine.loops.has_exited

    @property
    def has_seen_changes(self) -> bool:
        """Whether a handler has ever changed a variable. If none has, its effect on the program is unknown."""
        return bool(self._changes)

    def on_signal(self, frame: FrameType | None) -> None:
        """Record the step of a signal, and the values of the exit flags before the program reacts to it."""
        self._signal_step = self._engine.steps
        if self._flags is not None or not self.is_training:
            return

        # An overdue signal may be delivered at any point below. That nested call records the flags before the handler
        # runs, so its result must be kept.
        walked = self._walk(frame)
        if walked is not None and self._flags is None:
            self.revert_in_graph(walked)
            flags = self._engine.protection.run_or_give_up(_READ_FAILED, ExitFlags, frame, walked)
            self._flags = self._flags or flags

    def changed_flag(self, frame: FrameType) -> str:
        """Return the name of an exit flag that has changed since a signal, or an empty string."""
        if self._flags is None:
            return ""
        walked = self._walk(frame)
        if walked is None:
            return ""
        self.revert_in_graph(walked)

        has_pending_flag = any(type(new) is bool for changes in self._changes.values() for _, new in changes.values())
        is_expired = not has_pending_flag and self._engine.steps > self._signal_step + SIGNAL_EXPIRY_STEPS
        if is_expired:
            self._flags.drop_innermost_flags()

        name: str = self._engine.protection.run_or_give_up(_READ_FAILED, self._flags.changed_flag, walked) or ""
        if is_expired and not name:
            self._flags = None
        return name

    def defer_reason(self, frame: FrameType) -> str:
        """Return why a signal currently prevents snapshots, or an empty string. A new reason is also logged."""
        reason = ""
        if flag := self.changed_flag(frame):
            reason = f"the variable '{flag}' changed after a signal and can end the training loop"
        elif self._signals is not None and (signal_name := self._signals.unintercepted_signal):
            reason = (
                f"the {signal_name} handler ran before lmres could track it, and its changes can end the training loop"
            )

        if reason and reason != self._logged_reason:
            self._logged_reason = reason
            write_log_line(
                f"lmres: {reason}. Snapshots are suspended from step {self._engine.steps} on while that is the case,"
                " because a resumed run could stop early"
            )
        return reason

    def run_handler(self, call: Callable[[], object], frame: FrameType | None) -> None:
        """Run one of the program's signal handlers and record which variables it changes."""
        self.on_signal(frame)
        packages = self._contents.packages
        self._engine.protection.run_or_give_up(_READ_FAILED, packages.capture_changes)
        before = self._walk(frame)
        try:
            call()
        finally:
            self._engine.protection.run_or_give_up(_READ_FAILED, packages.find_changes)  # these are no training state
            if before is not None:
                after = self._walk(frame)
                if after is not None:
                    self._record_changes(dict(_nodes_by_owner(before)), after)

    def has_changes(self, frame: FrameType) -> bool:
        """Return whether any variable still has the value that a signal handler assigned."""
        if self._changes:
            walked = self._walk(frame)
            if walked is not None:
                self.revert_in_graph(walked)
        return any(self._changes.values())

    def revert_in_graph(self, walked: WalkResult) -> None:
        """Undo the signal handlers' changes in an object graph, without modifying the live objects.

        Changes that the program has since overwritten are no longer tracked.
        """
        if not self._changes:
            return

        for key, node in _nodes_by_owner(walked):
            changes = self._changes.get(key)
            if changes is None:
                continue
            current = _get_members(node)
            self._changes[key] = {
                member: (old, new)
                for member, (old, new) in changes.items()
                if _is_unchanged(current.get(member, MISSING), new)
            }
            originals = {member: old for member, (old, _) in self._changes[key].items()}
            _set_members(node, current | originals)

    def _walk(self, frame: FrameType | None) -> WalkResult | None:
        if not (self.is_protected and self._contents.setup_metadata):
            return None
        walked: WalkResult | None = self._engine.protection.run_or_give_up(
            _READ_FAILED, self._contents.walk, scopes(frame)
        )
        return walked

    def _record_changes(self, before: dict[tuple[int, str], GraphNode], after: WalkResult) -> None:
        for key, node in _nodes_by_owner(after):
            if key not in before:
                continue
            previous = _get_members(before[key])
            for member, new in _get_members(node).items():
                old = previous.get(member, MISSING)
                old_values = old if member is _ALL_ITEMS and old is not MISSING else [old]
                if any(map(is_node, old_values)) or same_value(old, new):
                    continue
                changes = self._changes.setdefault(key, {})
                original, _ = changes.get(member, (old, new))
                changes[member] = (original, new)


def _nodes_by_owner(walked: WalkResult) -> Iterator[tuple[tuple[int, str], GraphNode]]:
    """Yield the graph nodes of scopes and small objects, each with a key that is stable across walks."""
    for obj, node in zip(walked.objects[1:], walked.graph[1:], strict=True):
        if node.kind in (Kind.SCOPE, Kind.OBJECT) and length_of(walked.graph, node) <= MAX_ITEMS:
            if type(obj) is not Scope:
                owner = obj
            elif obj.names is None:
                owner = obj.frame
            else:
                owner = obj.names
            yield (id(owner), node.label), node


def _get_members(node: GraphNode) -> dict[Any, Any]:
    """Return a node's contents, keyed by attribute name, ``(dictionary key,)`` or ``_ALL_ITEMS``."""
    members: dict[Any, Any] = dict(zip(node.names, node.values, strict=True))
    if node.keys is not None and not any(map(is_node, node.keys)):
        return members | {(key,): item for key, item in zip(node.keys, node.items, strict=True)}
    if node.keys is None and node.kind is Kind.OBJECT:
        members[_ALL_ITEMS] = list(node.items)
    return members


def _set_members(node: GraphNode, members: dict[Any, Any]) -> None:
    """Replace a node's contents with ``members``, in the format of ``_get_members``. ``MISSING`` removes a member."""
    members = {member: value for member, value in members.items() if value is not MISSING}
    node.names = [member for member in members if type(member) is str]
    node.values = [members[member] for member in node.names]
    if node.keys is not None and not any(map(is_node, node.keys)):
        # Dictionary keys are wrapped in 1-tuples.
        node.keys = [member[0] for member in members if type(member) is tuple]
        node.items = [members[key,] for key in node.keys]
    node.items = members.get(_ALL_ITEMS, node.items)


def _is_unchanged(current: object, previous: object) -> bool:
    """Return whether a member kept its value. Lists are compared by length, as node indices differ between walks."""
    if type(current) is list and type(previous) is list:
        return len(current) == len(previous)
    return same_value(current, previous)
