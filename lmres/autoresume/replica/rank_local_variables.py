"""Use the store to preserve small variables that only one rank changes, such as rank 0's best validation result.

No donor has these values, and a snapshot may be older than the file that they describe. Each rank therefore writes its
changed plain variables to the store at the loop head after it saves a user checkpoint. Rank 0 also does so
periodically.

The rank's next process restores a value only if there is no sign that another replica also changes the variable:

- The donor's value is unchanged since its setup, or since a heal of the donor that preceded the saved value.
- The *witness* rank has never changed the variable. This is needed because a counter that all ranks update may happen
  to be back at its initial value. The witness for replica 0 is the first rank of replica 1, which writes its variables
  for this purpose. For all other replicas, the witness is rank 0.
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

from lmres.adapters.capture.nested import MISSING
from lmres.adapters.runtime.interrupts import reraise_if_from_signal
from lmres.autoresume.attachment import ProgramAttachment
from lmres.autoresume.replica.restore_rules import equals_baseline
from lmres.autoresume.snapshots.captured import GRAPH, SnapshotReader
from lmres.autoresume.variables import compare, nodes, views
from lmres.autoresume.variables.nodes import Graph, Kind, is_node
from lmres.autoresume.variables.scopes import Scope, scopes, user_object_paths
from lmres.autoresume.variables.serialization import restore_objects, serialize_objects
from lmres.autoresume.variables.tensors import TensorNodeData, ValueSource
from lmres.autoresume.variables.walk import WalkResult
from lmres.system.torch_support import explain_error

log = logging.getLogger("lmres")

MIN_WRITE_INTERVAL_S = 10.0
"""The minimum time between two periodic writes."""
MAX_TIME_FRACTION = 0.001
"""The maximum fraction of the training time that periodic writes may take."""
INITIAL_SCANS = 3
"""A witness scans its variables after each of this many initial steps, in order to observe counters changing."""
WRITE_WAIT_S = 1.0
MAX_CONTAINER_ITEMS = 4096
MAX_TENSOR_ELEMENTS = 64
MAX_RECORD_BYTES = 256 << 10
"""The size limit for the record of a witness, including rank 0. The largest values are dropped to fit."""
MAX_SMALL_RECORD_BYTES = 4 << 10
"""The size limit for the record of any other rank."""
_HEALED_DIGESTS_KEY = "variables of the donor"
_CONTAINER_LABELS = ("builtins:list", "builtins:dict", "builtins:set", "builtins:tuple", "collections:deque")


class _Record(msgspec.Struct, frozen=True):
    """One rank's serialized variables after ``step``, keyed by their owner's path and their name."""

    step: int = 0
    values: dict[str, bytes] = {}


class _Variable(NamedTuple):
    value: Any
    is_changed: bool


class VariableStore(Protocol):
    """The operations on the run's store that this module needs. They raise RuntimeError on failure."""

    def find(self, key: str) -> bytes | None: ...
    def set(self, key: str, value: bytes) -> None: ...


class RankLocalVariables:
    """Saves one rank's variables to the store, and restores them in the rank's next process.

    Args:
        attachment: The lmres components that are attached to the program.
        store: The run's store.
        run_in_thread: Runs a function in a background thread with the given name.
        rank: The worker's global rank, as the program sees it.
        ranks_per_replica: The number of ranks in each replica group.
    """

    def __init__(
        self,
        attachment: ProgramAttachment,
        store: VariableStore,
        run_in_thread: Callable[[Callable[[], None], str], None],
        rank: int,
        ranks_per_replica: int,
    ) -> None:
        self._engine = attachment.engine
        self._contents = attachment.contents
        self._store = store
        self._run_in_thread = run_in_thread
        self._key = f"variables/{rank}"
        witness_rank = ranks_per_replica if rank < ranks_per_replica else 0
        self._witness_key = f"variables/{witness_rank}"
        self._writes_periodically = rank in (0, ranks_per_replica)
        self._saved_record = _Record()
        self._witness_record = _Record()
        self._changed_keys: set[str] = set()
        self._has_saved = False
        self._needs_retry = False
        self._has_failed = False
        self._num_scans = 0
        self._next_write_s = 0.0
        self._write_done = threading.Event()
        self._write_done.set()
        attachment.user_checkpoints.register_training_save_hook(self._on_save)

    def _on_save(self) -> None:
        self._has_saved = True

    def on_boundary(self, step: int, frame: FrameType) -> None:
        """Write the variables to the store if a write is due. Waits at most ``WRITE_WAIT_S`` for the store."""
        uses_timer = self._writes_periodically or self._needs_retry
        is_due = self._has_saved or (uses_timer and time.monotonic() >= self._next_write_s)
        if not is_due or not self._write_done.is_set():
            return
        if self._has_failed or not self._contents.setup_metadata:
            return

        start_s = time.monotonic()
        self._has_saved = False
        self._num_scans += 1
        try:
            data = self._engine.guarded(self._encode_record, step, frame)
        except Exception as error:  # may come from program code, such as reading the state of a data stream
            reraise_if_from_signal(error)
            self._has_failed = True
            log.warning(
                "failed to save the variables that only this rank changes: %s; training continues, but they may be"
                " stale after this replica restarts",
                explain_error(error),
            )
            return

        if self._num_scans >= INITIAL_SCANS:
            elapsed_s = time.monotonic() - start_s
            self._next_write_s = start_s + max(MIN_WRITE_INTERVAL_S, elapsed_s / MAX_TIME_FRACTION)
        self._write_done.clear()
        self._run_in_thread(lambda: self._write(data), "lmres-variables")
        self._write_done.wait(WRITE_WAIT_S)

    def _encode_record(self, step: int, frame: FrameType) -> bytes:
        """Encode the variables that this rank has changed, dropping the largest to stay within the size limit."""
        values = self._serialize_changed(self._walk(frame))
        _, healed_digests = self._engine.learned.get(_HEALED_DIGESTS_KEY, (0, {}))
        self._changed_keys.update(
            key for key, value in values.items() if xxh3_64_intdigest(value) != healed_digests.get(key)
        )

        sizes = {key: len(key) + len(value) for key, value in values.items() if key in self._changed_keys}
        selected = {}
        remaining_bytes = MAX_RECORD_BYTES if self._writes_periodically else MAX_SMALL_RECORD_BYTES
        for key in sorted(sizes, key=sizes.__getitem__):
            remaining_bytes -= sizes[key]
            if remaining_bytes >= 0:
                selected[key] = values[key]
        return msgspec.msgpack.encode(_Record(step, selected))

    def _write(self, data: bytes) -> None:
        try:
            self._store.set(self._key, data)
            self._needs_retry = False
        except RuntimeError as error:
            log.debug("failed to write this rank's variables to the store: %s; retrying later", error)
            self._needs_retry = True
        finally:
            self._write_done.set()

    def _walk(self, frame: FrameType) -> WalkResult:
        return self._contents.walk(scopes(frame) | self._contents.registered_roots())

    def _serialize_changed(self, walk: WalkResult) -> dict[str, bytes]:
        """Serialize the small plain variables that differ from the baseline, or have differed before."""
        serialized = {}
        for key, variable in _find_variables(walk.graph, self._contents.baseline.graph).items():
            has_changed = variable.is_changed or key in self._changed_keys
            if has_changed and _is_small_plain_value(walk.graph, variable.value):
                value = variable.value
                if is_node(value):
                    value = walk.objects[value[0]]
                data, *_ = serialize_objects({"value": value})
                serialized[key] = data
        return serialized

    # -- in a new process ----------------------------------------------------------------------------------------------

    def read(self) -> None:
        """Read the records of this rank's previous process and its witness. Raises RuntimeError if the store fails."""
        self._saved_record = self._read(self._key)
        self._witness_record = self._read(self._witness_key)
        self._changed_keys = set(self._saved_record.values)

    def _read(self, key: str) -> _Record:
        try:
            data = self._store.find(key)
            if data is None:
                return _Record()
            return msgspec.msgpack.decode(data, type=_Record)
        except msgspec.DecodeError as error:
            log.warning("ignoring a rank's saved variables, because the store key %s has invalid data: %s", key, error)
            return _Record()

    def restore(self, frame: FrameType, donor: SnapshotReader, local_step: int) -> None:
        """Restore the saved variables that no other replica changes. Call this after restoring the donor's state.

        Args:
            frame: The program's stack frame at the restore point.
            donor: The donor's state.
            local_step: The step of the local snapshot if that was restored first, or else 0.
        """
        saved = self._saved_record
        walk = self._walk(frame)
        graph = nodes.decode(donor.read_blob(GRAPH), Graph)  # the restore has modified ``donor.graph``
        donor_changes = {
            key for key, variable in _find_variables(graph, donor.baseline_graph).items() if variable.is_changed
        }
        digests = {
            key: xxh3_64_intdigest(value)
            for key, value in self._serialize_changed(walk).items()
            if key in donor_changes
        }

        # The values that the donor received when it was healed itself, and has not changed since.
        healed_step, healed_digests = donor.metadata.learned.get(_HEALED_DIGESTS_KEY, (0, {}))
        inherited = set()
        if healed_step <= saved.step:
            inherited = {key for key, digest in digests.items() if healed_digests.get(key) == digest}

        owners = {path: walk.objects[index] for index, path in user_object_paths(walk.graph).items()}
        if saved.step <= donor.step:
            for key in sorted(saved.values.keys() - self._witness_record.values.keys()):
                path, name = json.loads(key)
                is_newest = key in inherited or (key not in donor_changes and local_step <= saved.step)
                if path not in owners or not is_newest:
                    continue
                try:
                    _assign(owners[path], name, saved.values[key])
                except ValueError as error:
                    log.warning("failed to restore a variable that only this rank changes: %s; skipping it", error)

        _, earlier_digests = self._engine.learned.get(_HEALED_DIGESTS_KEY, (0, {}))
        self._engine.learned[_HEALED_DIGESTS_KEY] = donor.step, earlier_digests | digests


def _find_variables(graph: Graph, baseline: Graph) -> dict[str, _Variable]:
    """Return the variables, attributes and dict entries of the user objects that existed at the end of setup.

    Each key is the JSON encoding of the owner's path and the name. A dict that was empty in the baseline counts as a
    single value.
    """
    variables = {}
    matches = compare.match_nodes(graph, baseline)
    for index, path in user_object_paths(graph).items():
        node = graph[index]
        if node.kind is Kind.SCOPE:
            baseline_index = matches.get(index)
        else:
            baseline_index = node.first
        if baseline_index is None:
            continue
        baseline_node = baseline[baseline_index]
        if node.label in _CONTAINER_LABELS and not baseline_node.keys:
            continue

        baseline_values = baseline_node.parts()
        for name, value in node.parts().items():
            if type(name) is int:
                continue
            if is_node(value):
                child_baseline_index = graph[value[0]].first
                if child_baseline_index is not None and baseline[child_baseline_index].keys:
                    continue  # each entry of this dict counts as a separate variable
            is_changed = not equals_baseline(graph, value, baseline, baseline_values.get(name, MISSING))
            variables[json.dumps([path, name])] = _Variable(value, is_changed)
    return variables


def _is_small_plain_value(graph: Graph, value: Any) -> bool:
    """Return whether a graph value is a number, string, path or small tensor, or a small container of those."""
    pending = [value]
    for entry in pending:  # children are appended during the iteration
        if not is_node(entry):
            continue

        node = graph[entry[0]]
        if node.kind in (Kind.TENSOR, Kind.ARRAY):
            info = TensorNodeData(*node.data)
            if info.source == ValueSource.VIEW:
                base_index = node.items[0][0]
                is_self_contained = graph[base_index].first is None
            else:
                is_self_contained = info.source == ValueSource.STORED
            is_small = not info.is_sharded and math.prod(info.shape) <= MAX_TENSOR_ELEMENTS
            if not is_small or not is_self_contained:
                return False
        elif node.kind is not Kind.VALUE:
            is_container = node.label in _CONTAINER_LABELS and node.kind <= Kind.TUPLE
            if not is_container:
                return False

        pending += [*(node.keys or ()), *node.items]
        if len(pending) > MAX_CONTAINER_ITEMS:
            return False
    return True


def _assign(owner: Any, name: str | list[Any], serialized: bytes) -> None:
    """Deserialize a saved value and assign it to a member of ``owner``.

    An existing container is updated in place, because the program may hold other references to it.

    Args:
        owner: The scope, object or dict to assign to.
        name: The name of a variable or attribute, or a one-element list that holds a dict key.
        serialized: The saved value.

    Raises:
        ValueError: If the value cannot be deserialized.
    """
    value = restore_objects(serialized, {"value": MISSING})["value"]
    if value is MISSING:
        raise ValueError(f"cannot deserialize the saved value of {name}")

    members: dict[Any, Any] = owner.variables() if type(owner) is Scope else views.to_node(owner).parts()
    member_key = name if isinstance(name, str) else tuple(name)
    live = members.get(member_key)
    if type(live) is type(value) and isinstance(value, views.CONTAINERS):
        if isinstance(value, dict):
            views.set_items(live, list(value), list(value.values()))
        else:
            views.set_items(live, None, list(value))
    elif isinstance(name, str):
        views.set_attribute(owner, name, value)
    else:
        owner[name[0]] = value
