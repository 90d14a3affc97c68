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
MAX_BYTES, MAX_BYTES_OF_OTHERS = 256 << 10, 4 << 10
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
        self._key_of_witness = f"variables/{ranks if rank < ranks else 0}"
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
        is_due = self._has_saved or ((self._is_regular or self._is_owed) and time.monotonic() >= self._due_s)
        if not is_due or not self._is_written.is_set() or self._has_failed or not self._contents.set_up:
            return
        began_s = time.monotonic()
        self._has_saved = False
        self._looks = self._looks + 1
        try:
            data = self._engine.guarded(self._record, step, frame)
        except Exception as error:  # code of the program, such as the state of a stream
            pass_on(error)
            self._has_failed = True
            log.warning("the variables that only this rank has are not kept: %s", describe(error))
            return
        if self._looks >= FIRST_STEPS:
            self._due_s = began_s + max(EVERY_S, (time.monotonic() - began_s) / TIME_SHARE)
        self._is_written.clear()
        self._in_thread(lambda: self._write(data), "lmres-variables")
        self._is_written.wait(WAIT_S)

    def _record(self, step: int, frame: FrameType) -> bytes:
        values = self._values(self._walk(frame))
        (_, taken) = self._engine.learned.get(_TAKEN, (0, {}))
        self._changed.update(key for key, value in values.items() if xxh3_64_intdigest(value) != taken.get(key))
        sizes = {key: len(key) + len(value) for key, value in values.items() if key in self._changed}
        kept = {}
        room = MAX_BYTES if self._is_regular else MAX_BYTES_OF_OTHERS
        for key in sorted(sizes, key=sizes.__getitem__):
            room -= sizes[key]
            if room >= 0:
                kept[key] = values[key]
        return msgspec.msgpack.encode(_Record(step, kept))

    def _write(self, data: bytes) -> None:
        try:
            self._store.set(self._key, data)
            self._is_owed = False
        except RuntimeError as error:
            log.debug("the variables of this rank can not be stored, which is tried again: %s", error)
            self._is_owed = True
        finally:
            self._is_written.set()

    def _walk(self, frame: FrameType) -> Walk:
        return self._contents.walk(scopes(frame) | self._contents.beside())

    def _values(self, walk: Walk) -> dict[str, bytes]:
        """Return the small plain variables that differ from the set-up, or have done so, frozen."""
        return {
            key: freeze({"value": walk.objects[each.part[0]] if is_node(each.part) else each.part})[0]
            for key, each in _variables(walk.graph, self._contents.baseline.graph).items()
            if (each.is_changed or key in self._changed) and _is_plain(walk.graph, each.part)
        }

    # -- in a new process ----------------------------------------------------------------------------------------------

    def read(self) -> None:
        """Read what the earlier process of this rank has left. Raises RuntimeError if the store fails."""
        self._own, self._of_witness = self._read(self._key), self._read(self._key_of_witness)
        self._changed = set(self._own.values)

    def _read(self, key: str) -> _Record:
        try:
            found = self._store.find(key)
            if found is None:
                return _Record()
            return msgspec.msgpack.decode(found, type=_Record)
        except msgspec.DecodeError as error:
            log.warning("others have written where the variables of a rank are kept: %s", error)
            return _Record()

    def put_back(self, frame: FrameType, donor: Captured, own_step: int) -> None:
        """Restore the variables, once the donor's state is in place. ``own_step``: that of this rank's own snapshot,
        if it was restored before, else 0."""
        own = self._own
        walk = self._walk(frame)
        graph = nodes.decode(donor.note(GRAPH), Graph)  # the write has changed ``donor.graph``
        changed = {key for key, each in _variables(graph, donor.first).items() if each.is_changed}
        digests = {key: xxh3_64_intdigest(value) for key, value in self._values(walk).items() if key in changed}
        taken_at, taken = donor.notes.learned.get(_TAKEN, (0, {}))
        borrowed = {key for key, digest in digests.items() if taken.get(key) == digest and taken_at <= own.step}
        owners = {path: walk.objects[index] for index, path in own_paths(walk.graph).items()}
        for key in sorted(own.values.keys() - self._of_witness.values.keys()) if own.step <= donor.step else ():
            path, place = json.loads(key)
            if path in owners and (key in borrowed or (key not in changed and own_step <= own.step)):
                try:
                    _assign(owners[path], place, own.values[key])
                except ValueError as error:
                    log.warning("a variable that only this rank had is not restored: %s", error)
        self._engine.learned[_TAKEN] = donor.step, self._engine.learned.get(_TAKEN, (0, {}))[1] | digests


def _variables(graph: Graph, first: Graph) -> dict[str, _Variable]:
    """Return the named places in the program's own objects of the set-up. A dictionary that was empty is one value."""
    found = {}
    twins = compare.pairs(graph, first)
    for index, path in own_paths(graph).items():
        if graph[index].kind is Kind.SCOPE:
            was = twins.get(index)
        else:
            was = graph[index].first
        if was is not None and (graph[index].label not in _CONTAINERS or first[was].keys):
            before = first[was].parts()
            for place, part in graph[index].parts().items():
                is_owner = is_node(part) and (inner := graph[part[0]].first) is not None and first[inner].keys
                if type(place) is not int and not is_owner:
                    is_changed = not is_as_before(graph, part, first, before.get(place, MISSING))
                    found[json.dumps([path, place])] = _Variable(part, is_changed)
    return found


def _is_plain(graph: Graph, part: Any) -> bool:
    """Return whether this is a number, a text, a path or a small tensor, or a small container of such."""
    waiting = [part]
    for each in waiting:  # the list grows
        if is_node(each):
            node = graph[each[0]]
            if node.kind in (Kind.TENSOR, Kind.ARRAY):
                described = Described(*node.data)
                is_joined = described.holds == ValueSource.VIEW and graph[node.items[0][0]].first is None
                is_small = not described.is_sharded and math.prod(described.shape) <= MAX_ELEMENTS
                if not is_small or not (described.holds == ValueSource.STORED or is_joined):
                    return False
            elif node.kind is not Kind.VALUE and not (node.label in _CONTAINERS and node.kind <= Kind.TUPLE):
                return False
            waiting += [*(node.keys or ()), *node.items]
            if len(waiting) > MAX_PARTS:
                return False
    return True


def _assign(owner: Any, place: str | list[Any], frozen: bytes) -> None:
    """``place``: an attribute, or a list of one key. A container is filled, since the program may hold it twice."""
    value = thaw(frozen, {"value": MISSING})["value"]
    if value is MISSING:
        raise ValueError(f"{place} cannot be made again")
    held: dict[Any, Any] = owner.variables() if type(owner) is Scope else views.look(owner).parts()
    live = held.get(place if isinstance(place, str) else tuple(place))
    if type(live) is type(value) and isinstance(value, views.CONTAINERS):
        keys, items = (list(value), value.values()) if isinstance(value, dict) else (None, value)
        views.set_items(live, keys, list(items))
    elif isinstance(place, str):
        views.set_attribute(owner, place, value)
    else:
        owner[place[0]] = value
