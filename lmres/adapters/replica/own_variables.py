"""Keep in the store the small variables that only one rank changes, such as the best result of rank 0.

No other replica has them, and a captured state may be older than the file that they describe. So a rank writes the
plain variables that it has changed: at the head of the loop after each of its own saves, and rank 0 now and then too.

The next process of that rank takes a value back if nothing shows that another replica changes it:

- The donor has it as after the set-up, or as it has got it when it was healed itself, before the value was written.
- The *witness* was never seen to change it. A counter of all ranks may be back at its first value by chance. The
  witness is the first rank of replica 1, which writes its variables for that purpose; for other replicas it is rank 0.
"""

import json
import logging
import math
import threading
import time
from collections.abc import Callable
from types import FrameType
from typing import Any, NamedTuple, Protocol

import msgspec
from xxhash import xxh3_64_intdigest

from lmres.adapters.bootstrap.assemble import Attachment
from lmres.adapters.replica.donor import is_as_before
from lmres.adapters.runtime.interrupts import pass_on
from lmres.adapters.snapshots.captured import GRAPH, Captured
from lmres.adapters.variables import compare, nodes, views
from lmres.adapters.variables.frames import MISSING
from lmres.adapters.variables.frozen import freeze, thaw
from lmres.adapters.variables.nodes import Graph, Kind, is_node
from lmres.adapters.variables.scopes import Scope, own_paths, scopes
from lmres.adapters.variables.tensors import Described, ValueSource
from lmres.adapters.variables.walk import Walk
from lmres.system.torch_names import describe

log = logging.getLogger("lmres")

EVERY_S = 10.0
TIME_SHARE = 0.001
"""Without a save, the variables are written at most so often, and take at most this share of the time."""
FIRST_STEPS = 3
"""The witness also looks after so many first steps, to see the counters."""
WAIT_S = 1.0
MAX_PARTS = 4096
MAX_ELEMENTS = 64
MAX_BYTES = 256 << 10
MAX_BYTES_OF_OTHERS = 4 << 10
"""The size of a record: of rank 0 and the witness, and of each other rank. The largest values are left out."""
_TAKEN = "variables of the donor"
_CONTAINERS = ("builtins:list", "builtins:dict", "builtins:set", "builtins:tuple", "collections:deque")


class _Record(msgspec.Struct, frozen=True):
    """The frozen ``values`` after ``step``, by their paths."""

    step: int = 0
    values: dict[str, bytes] = {}


class _Variable(NamedTuple):
    part: Any
    is_changed: bool


class VariableStore(Protocol):
    """The run's store. Its calls raise RuntimeError if it fails."""

    def find(self, key: str) -> bytes | None: ...
    def set(self, key: str, value: bytes) -> None: ...


class OwnVariables:
    """Writes the variables of one rank to the store, and takes them back in its next process.

    ``in_thread`` runs a function in a thread with the given name. ``rank`` is the program's, and a replica has so many
    ``ranks``.
    """

    def __init__(
        self,
        parts: Attachment,
        program: VariableStore,
        in_thread: Callable[[Callable[[], None], str], None],
        rank: int,
        ranks: int,
    ) -> None:
        self._engine = parts.engine
        self._contents = parts.contents
        self._store = program
        self._in_thread = in_thread
        self._key = f"variables/{rank}"
        witness_rank = ranks if rank < ranks else 0
        self._key_of_witness = f"variables/{witness_rank}"
        self._is_regular = rank in (0, ranks)
        self._own = _Record()
        self._of_witness = _Record()
        self._changed: set[str] = set()
        self._has_saved = False
        self._is_owed = False
        self._has_failed = False
        self._looks = 0
        self._due_s = 0.0
        self._is_written = threading.Event()
        self._is_written.set()
        parts.saves.register_training_save_hook(self._on_save)

    def _on_save(self) -> None:
        self._has_saved = True

    def at_boundary(self, step: int, frame: FrameType) -> None:
        """Write the variables if that is due. While the store does not answer, training goes on."""
        uses_timer = self._is_regular or self._is_owed
        is_due = self._has_saved or (uses_timer and time.monotonic() >= self._due_s)
        if not is_due or not self._is_written.is_set():
            return
        if self._has_failed or not self._contents.set_up:
            return

        start_s = time.monotonic()
        self._has_saved = False
        self._looks += 1
        try:
            data = self._engine.guarded(self._record, step, frame)
        except Exception as error:  # code of the program, such as the state of a stream
            pass_on(error)
            self._has_failed = True
            log.warning(
                "failed to save the variables that only this rank changes: %s; training continues, but they may be"
                " stale after this replica restarts",
                describe(error),
            )
            return

        if self._looks >= FIRST_STEPS:
            elapsed_s = time.monotonic() - start_s
            self._due_s = start_s + max(EVERY_S, elapsed_s / TIME_SHARE)
        self._is_written.clear()
        self._in_thread(lambda: self._write(data), "lmres-variables")
        self._is_written.wait(WAIT_S)

    def _record(self, step: int, frame: FrameType) -> bytes:
        values = self._values(self._walk(frame))
        _, healed_digests = self._engine.learned.get(_TAKEN, (0, {}))
        self._changed.update(
            key for key, value in values.items() if xxh3_64_intdigest(value) != healed_digests.get(key)
        )

        sizes = {key: len(key) + len(value) for key, value in values.items() if key in self._changed}
        selected = {}
        remaining_bytes = MAX_BYTES if self._is_regular else MAX_BYTES_OF_OTHERS
        for key in sorted(sizes, key=sizes.__getitem__):
            remaining_bytes -= sizes[key]
            if remaining_bytes >= 0:
                selected[key] = values[key]
        return msgspec.msgpack.encode(_Record(step, selected))

    def _write(self, data: bytes) -> None:
        try:
            self._store.set(self._key, data)
            self._is_owed = False
        except RuntimeError as error:
            log.debug("failed to write this rank's variables to the store: %s; retrying later", error)
            self._is_owed = True
        finally:
            self._is_written.set()

    def _walk(self, frame: FrameType) -> Walk:
        return self._contents.walk(scopes(frame) | self._contents.beside())

    def _values(self, walk: Walk) -> dict[str, bytes]:
        """Return the small plain variables that differ from the set-up, or have done so, frozen."""
        serialized = {}
        for key, variable in _variables(walk.graph, self._contents.baseline.graph).items():
            has_changed = variable.is_changed or key in self._changed
            if has_changed and _is_plain(walk.graph, variable.part):
                value = variable.part
                if is_node(value):
                    value = walk.objects[value[0]]
                data, *_ = freeze({"value": value})
                serialized[key] = data
        return serialized

    # -- in a new process ----------------------------------------------------------------------------------------------

    def read(self) -> None:
        """Read what the earlier process of this rank has left. Raises RuntimeError if the store fails."""
        self._own = self._read(self._key)
        self._of_witness = self._read(self._key_of_witness)
        self._changed = set(self._own.values)

    def _read(self, key: str) -> _Record:
        try:
            data = self._store.find(key)
            if data is None:
                return _Record()
            return msgspec.msgpack.decode(data, type=_Record)
        except msgspec.DecodeError as error:
            log.warning("ignoring a rank's saved variables, because the store key %s has invalid data: %s", key, error)
            return _Record()

    def put_back(self, frame: FrameType, donor: Captured, own_step: int) -> None:
        """Restore the variables, once the donor's state is in place. ``own_step``: that of this rank's own snapshot,
        if it was restored before, else 0."""
        saved = self._own
        walk = self._walk(frame)
        graph = nodes.decode(donor.note(GRAPH), Graph)  # the write has changed ``donor.graph``
        donor_changes = {key for key, variable in _variables(graph, donor.first).items() if variable.is_changed}
        digests = {key: xxh3_64_intdigest(value) for key, value in self._values(walk).items() if key in donor_changes}

        # The values that the donor received when it was healed itself, and has not changed since.
        healed_step, healed_digests = donor.notes.learned.get(_TAKEN, (0, {}))
        inherited = set()
        if healed_step <= saved.step:
            inherited = {key for key, digest in digests.items() if healed_digests.get(key) == digest}

        owners = {path: walk.objects[index] for index, path in own_paths(walk.graph).items()}
        if saved.step <= donor.step:
            for key in sorted(saved.values.keys() - self._of_witness.values.keys()):
                path, name = json.loads(key)
                is_newest = key in inherited or (key not in donor_changes and own_step <= saved.step)
                if path not in owners or not is_newest:
                    continue
                try:
                    _assign(owners[path], name, saved.values[key])
                except ValueError as error:
                    log.warning("failed to restore a variable that only this rank changes: %s; skipping it", error)

        _, earlier_digests = self._engine.learned.get(_TAKEN, (0, {}))
        self._engine.learned[_TAKEN] = donor.step, earlier_digests | digests


def _variables(graph: Graph, first: Graph) -> dict[str, _Variable]:
    """Return the named places in the program's own objects of the set-up. A dictionary that was empty is one value."""
    variables = {}
    matches = compare.pairs(graph, first)
    for index, path in own_paths(graph).items():
        node = graph[index]
        if node.kind is Kind.SCOPE:
            baseline_index = matches.get(index)
        else:
            baseline_index = node.first
        if baseline_index is None:
            continue
        baseline_node = first[baseline_index]
        if node.label in _CONTAINERS and not baseline_node.keys:
            continue

        baseline_values = baseline_node.parts()
        for name, value in node.parts().items():
            if type(name) is int:
                continue
            if is_node(value):
                child_baseline_index = graph[value[0]].first
                if child_baseline_index is not None and first[child_baseline_index].keys:
                    continue  # each entry of this dictionary is a variable of its own
            is_changed = not is_as_before(graph, value, first, baseline_values.get(name, MISSING))
            variables[json.dumps([path, name])] = _Variable(value, is_changed)
    return variables


def _is_plain(graph: Graph, part: Any) -> bool:
    """Return whether this is a number, a text, a path or a small tensor, or a small container of such."""
    pending = [part]
    for entry in pending:  # the list grows
        if not is_node(entry):
            continue

        node = graph[entry[0]]
        if node.kind in (Kind.TENSOR, Kind.ARRAY):
            info = Described(*node.data)
            if info.holds == ValueSource.VIEW:
                base_index = node.items[0][0]
                is_self_contained = graph[base_index].first is None
            else:
                is_self_contained = info.holds == ValueSource.STORED
            is_small = not info.is_sharded and math.prod(info.shape) <= MAX_ELEMENTS
            if not is_small or not is_self_contained:
                return False
        elif node.kind is not Kind.VALUE:
            is_container = node.label in _CONTAINERS and node.kind <= Kind.TUPLE
            if not is_container:
                return False

        pending += [*(node.keys or ()), *node.items]
        if len(pending) > MAX_PARTS:
            return False
    return True


def _assign(owner: Any, place: str | list[Any], frozen: bytes) -> None:
    """``place``: an attribute, or a list of one key. A container is filled, since the program may hold it twice."""
    value = thaw(frozen, {"value": MISSING})["value"]
    if value is MISSING:
        raise ValueError(f"cannot deserialize the saved value of {place}")

    members: dict[Any, Any] = owner.variables() if type(owner) is Scope else views.look(owner).parts()
    member_key = place if isinstance(place, str) else tuple(place)
    live = members.get(member_key)
    if type(live) is type(value) and isinstance(value, views.CONTAINERS):
        if isinstance(value, dict):
            views.set_items(live, list(value), list(value.values()))
        else:
            views.set_items(live, None, list(value))
    elif isinstance(place, str):
        views.set_attribute(owner, place, value)
    else:
        owner[place[0]] = value
