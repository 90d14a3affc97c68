"""Find the variables that differ between ranks, and preserve what a joining replica needs to get its own.

A donor cannot provide such a value, so each rank keeps a ``VariableHistory`` while it trains:

1. It *scans* its variables after its first steps, and then as often as the time budget allows. Replicas exchange the
   digests of these scans. A variable whose digests differ once is *rank-local* from then on. The first change of a
   plain value causes a scan too, because a best result may first differ between two exchanges.
2. It writes its rank-local values to the store, because its snapshots are lost with its node. Its own ``counters``,
   such as a position in its shard, are written after every step, as far as the store's load allows.
3. Rank-local *samples*, such as ``order[rank::world]``, are watched at every step. If the outermost loop computes them,
   the rank records the inputs, from which a joining replica computes its own. If they change elsewhere while a replica
   is missing, that replica cannot get its own. The rank then keeps its last snapshot, and all replicas return to it.

``own_values`` is the joining replica's side.
"""

import copy
import logging
import math
import time
from collections.abc import Callable
from types import FrameType
from typing import Any, NamedTuple, Protocol

import torch

from lmres.adapters.capture import rng
from lmres.adapters.runtime.interrupts import reraise_if_from_signal
from lmres.adapters.schema.packed import Packed
from lmres.adapters.schema.variable_history import Change, OuterIteration, VariableHistory
from lmres.adapters.variables import locations
from lmres.adapters.variables.nodes import NUMBERS
from lmres.autoresume.attachment import ProgramAttachment
from lmres.autoresume.replica.counters import LOADER_LENGTHS_ID, CounterReader, Counters, progress_id
from lmres.autoresume.replica.variable_records import CounterRecord, DigestTable, RankRecord
from lmres.autoresume.replica.variable_scan import VariableScan, estimate_bytes, serialize
from lmres.autoresume.replica.variable_store import VariableStore
from lmres.autoresume.replica.variable_watch import PlainValueWatch, SampleWatch
from lmres.link.losses import VariableLoss
from lmres.system.credentials import must_not_be_shown
from lmres.system.torch_support import explain_error

log = logging.getLogger("lmres")

INITIAL_SCANS = 4
"""A process scans after each of its first steps, to see which variables change in every step."""
MAX_TIME_FRACTION = 0.001
"""The share of the training time that periodic scans may take."""
MIN_SCAN_INTERVAL_S = 2.0
MAX_SCANS_PER_S = 100
"""The limit for the periodic scans of all ranks together, and for their records of counters. Each reaches the store."""
MAX_TABLE_ENTRIES = 2048
MAX_INPUT_BYTES = 32 << 20
"""Larger samples are not recorded as inputs of a prologue."""


class Peers(Protocol):
    """The other replicas, as far as the variables depend on them."""

    def next_rank(self) -> int | None:
        """Return this rank's counterpart in the next live replica, or None if no other replica is training."""

    def is_complete(self) -> bool:
        """Return whether no replica is missing."""


class _BeforePrologue(NamedTuple):
    """The variables at the head of the outermost loop.

    Attributes:
        inputs: The serialized numbers and random generators.
        samples: The live samples, each with a copy.
    """

    inputs: dict[int, bytes]
    samples: dict[int, tuple[Any, Any]]


class RankLocalVariables:
    """Keeps the ``VariableHistory`` of one rank. The engine calls it at each step boundary and outer loop head.

    Args:
        attachment: The lmres components that are attached to the program.
        store: This rank's keys in the run's store.
        peers: The other replicas.
        requires_own_samples: Whether a replica must not train on older samples of its own.

    Attributes:
        lost_samples: The name of the samples that a missing replica cannot get, or an empty string.
    """

    def __init__(
        self, attachment: ProgramAttachment, store: VariableStore, peers: Peers, *, requires_own_samples: bool
    ) -> None:
        self.requires_own_samples = requires_own_samples
        self.store = store
        self.lost_samples = ""
        self._engine = attachment.engine
        self._contents = attachment.contents
        self._checkpointer = attachment.checkpointer
        self._signal_changes = attachment.signal_changes
        self._peers = peers
        self._history = VariableHistory()
        self._digests: dict[int, int] = {}
        self._changed_last: set[int] = set()
        """The variables that changed in the step before the last scan."""
        self._unoffered: set[int] = set()
        """The variables whose current digests have not been offered for comparison."""
        self._sample_starts: dict[int, tuple[int, int]] = {}
        """The length of each list of samples, and the digest of its first item."""
        self._watches: list[SampleWatch | PlainValueWatch] = []
        self._counter_reader: CounterReader | None = None
        self._counters_due_s = 0.0
        self._has_own_items = False
        """Whether the items of the outermost loop differ between ranks."""
        self._before_prologue: _BeforePrologue | None = None
        self._header_step = -1
        self._header_s = time.monotonic()
        self._serialized: dict[int, tuple[int, bytes]] = {}
        """The digest and the serialized value of each variable in the last record."""
        self._exchanges = 0
        self._interval = 1
        self._last_exchange = (0, 0.0)
        self._has_saved = False
        self._has_warned = False
        self._has_failed = False
        attachment.user_checkpoints.register_training_save_hook(self._on_save)

    def _on_save(self) -> None:
        self._has_saved = True  # a value such as the best result must not be older than the file that it describes

    # -- called by the engine ------------------------------------------------------------------------------------------

    def on_boundary(self, step: int, frame: FrameType) -> None:
        """Scan the variables if that is due. Call this before a snapshot or a donation at this boundary."""
        if self.lost_samples and self._peers.is_complete():  # all replicas have made the same change
            self.lost_samples = ""
            self._has_warned = False
            self._checkpointer.capture_soon()
        is_exchange = self._exchanges < INITIAL_SCANS or step % self._interval == 1
        has_changed = self._before_prologue is not None or any(watch.has_changed(frame) for watch in self._watches)
        must_save = self._has_saved or has_changed or self._contents.forecast.reason != self._history.unrestorable
        if is_exchange or must_save or self.store.comparisons:
            self._run(self._scan_and_publish, step, frame, is_exchange, must_save)
        if self._counter_reader is not None and time.monotonic() >= self._counters_due_s:
            self._run(self._record_counters, self._counter_reader, step, frame)

    def on_outer_head(self, frame: FrameType) -> None:
        """Count an iteration of the outermost loop, and record the inputs of its prologue if they may be needed."""
        step = self._engine.steps
        if step != self._header_step:
            now_s = time.monotonic()
            self._history.outer = OuterIteration(self._history.outer.number + 1)
            self._history.outer_s = now_s - self._header_s
            self._history.recomputable = set()
            self._header_step = step
            self._header_s = now_s
            if self._digests:
                self._engine.notes.variable_history = Packed.of(self._history)
        if self._history.rank_local_samples or self._has_own_items:
            self._run(self._record_inputs, step, frame)

    def defer_reason(self, frame: FrameType) -> str:
        """Prepare for a snapshot. Return why the previous one must be kept instead, or an empty string."""
        if self._peers.is_complete():
            return self.lost_samples and f"{self.lost_samples} has just changed"
        if not self.lost_samples:
            self.update(self._engine.steps, frame)
        elif not self._has_warned:
            self._has_warned = True
            log.warning(
                "%s differs between ranks, and has changed while a replica is missing. No snapshot is taken until that"
                " replica returns, and then all replicas repeat the steps since the last one. To avoid that, compute it"
                " at the top of an outer loop over the epochs",
                self.lost_samples,
            )
        return self.lost_samples and f"a missing replica could not get its own value of {self.lost_samples}"

    def update(self, step: int, frame: FrameType) -> None:
        """Bring the history in the notes up to date, because another replica may be healed from this step."""
        if self._history.step != step or not self._digests:
            self._run(lambda: self._scan(step, VariableScan(self._contents, frame)))

    def continue_history(self, history: VariableHistory, frame: FrameType) -> None:
        """Continue from a donor's history after a heal. The variables now have this rank's values."""
        scan = VariableScan(self._contents, frame)
        history.changes = {
            variable: Change(scan.digests.get(variable, change.digest), change.since)
            for variable, change in history.changes.items()
        }
        self._engine.notes.variable_history = Packed.of(history)
        self._scan(history.step, scan)

    def _run(self, work: Callable[..., object], *arguments: object) -> None:
        if self._has_failed or not self._contents.setup_metadata:
            return
        try:
            self._engine.guarded(work, *arguments)
        except Exception as error:  # may come from program code, such as reading the state of a data stream
            reraise_if_from_signal(error)
            self._has_failed = True
            self._engine.give_up(f"failed to compare the variables with other replicas: {explain_error(error)}")

    # -- scanning ------------------------------------------------------------------------------------------------------

    def _scan_and_publish(self, step: int, frame: FrameType, is_exchange: bool, must_save: bool) -> None:
        start_s = time.monotonic()
        self._has_saved = False
        scan = VariableScan(self._contents, frame)
        counters = self._scan(step, scan)
        if is_exchange:
            self._exchange(step, counters)
        self._publish(self._make_record(scan), frame, must_wait=must_save)
        if is_exchange:
            self._choose_interval(step, start_s)

    def _scan(self, step: int, scan: VariableScan) -> Counters:
        """Add a scan to the history, and return its counters."""
        is_first = not self._digests
        if is_first:  # a resume has restored the notes by now
            outer = self._history.outer
            self._history = self._engine.notes.read_variable_history()
            self._history.first_step = step
            if outer.number:
                self._history.outer = OuterIteration(self._history.outer.number + outer.number)
            self._digests = scan.digests | {key: change.digest for key, change in self._history.changes.items()}
            self._unoffered = {key for key, place in scan.locations.items() if not scan.is_in_setup_object(place)}

        history = self._history
        changed = {variable for variable, digest in scan.digests.items() if self._digests.get(variable) != digest}
        if step == history.step + 1:
            history.volatile |= changed & self._changed_last
        if step != history.step:
            self._changed_last = changed if step == history.step + 1 else set()
        history.step = step
        reason = self._contents.forecast.reason
        history.unrestorable = str(reason)
        history.unrestorable_names = reason.variables if isinstance(reason, VariableLoss) else ()
        history.outer_s = max(history.outer_s, time.monotonic() - self._header_s)
        while self.store.comparisons:
            comparison = self.store.comparisons.popleft()
            history.differing |= comparison.differing
            history.compared |= history.samples.intersection(comparison.variables)
            history.uncompared.difference_update(comparison.variables)

        appeared = changed - self._digests.keys()
        self._digests = scan.digests
        self._find_samples(scan, changed)
        counters = Counters(scan)
        history.uncompared = ((history.uncompared - changed) | appeared) & counters.values.keys()
        changed_earlier = scan.changed_since_setup() - history.changes.keys() if is_first else set()
        for variable in changed | changed_earlier | (history.samples - history.changes.keys()):
            is_from_setup = variable not in changed and variable not in changed_earlier
            history.changes[variable] = Change(scan.digests[variable], 1 if is_from_setup else step)
            if variable in history.watched:
                history.first_changes[variable] = history.changes[variable]
            self._unoffered.add(variable)
            if variable in counters.values:
                history.origins.setdefault(variable, counters.values[variable])
        for variable in history.changes.keys() - scan.locations.keys():
            del history.changes[variable]

        self._on_new_samples(scan, changed & history.samples)
        self._watch(scan, counters)
        self._engine.notes.variable_history = Packed.of(history)
        return counters

    def _find_samples(self, scan: VariableScan, changed: set[int]) -> None:
        """Update the history's ``samples``, and the ``volatile`` variables that are none."""
        history = self._history
        loops = self._engine.loops.training_loops
        if loops:
            history.volatile |= scan.within_targets(loops[-1].loop)
        if len(loops) > 1:
            self._has_own_items = not history.differing.isdisjoint(scan.within_targets(loops[0].loop))

        history.samples = scan.find_samples(history.volatile)
        starts = {
            variable: (len(value), locations.digest(value[0]))
            for variable in history.samples | (self._sample_starts.keys() & scan.locations.keys())
            if type(value := scan.value(variable)) is list and value
        }
        for variable in changed & starts.keys() & self._sample_starts.keys():
            old_length, old_first = self._sample_starts[variable]
            length, first = starts[variable]
            if length > old_length and first == old_first:  # a log, to which the program appends
                history.volatile.add(variable)
                history.samples.discard(variable)
        self._sample_starts = starts

    def _watch(self, scan: VariableScan, counters: Counters) -> None:
        """Watch the rank-local samples and counters, and the program's plain values that have never changed."""
        history = self._history
        newest_first = sorted(history.rank_local_samples, key=lambda variable: -history.unchanged_since(variable))
        unchanged = (variable for variable in scan.locations if variable not in history.changes)
        plain_values = PlainValueWatch(scan, filter(scan.is_program_data, unchanged))
        history.watched = plain_values.variables
        self._watches = [SampleWatch(scan, newest_first), plain_values]

        items = set().union(*(scan.within_targets(each.loop) for each in self._engine.loops.training_loops))
        own = (history.differing & history.changes.keys() & counters.values.keys()) - items
        own = {counter for counter in own if not counters.is_loop_position(counter)}
        often_first = sorted(own, key=lambda counter: (counter not in history.volatile, counter))
        passes = counters.free_passes if LOADER_LENGTHS_ID in history.differing else []
        self._counter_reader = CounterReader(scan, often_first, passes) if own or passes else None

    def _on_new_samples(self, scan: VariableScan, changed: set[int]) -> None:
        """Handle changed samples: record how the prologue computed them, or that no other replica can compute them."""
        history = self._history
        before, self._before_prologue = self._before_prologue, None
        rank_local = sorted(filter(history.is_rank_local, changed))
        if before is None:
            history.recomputable -= changed
            if rank_local and self.requires_own_samples:
                self.lost_samples = scan.locations[rank_local[0]].name
            return

        inputs = before.inputs
        for variable in changed & before.samples.keys():
            value, copied = before.samples[variable]
            if scan.value(variable) is value:
                inputs[variable] = serialize(copied)
        history.outer = OuterIteration(history.outer.number, inputs)
        history.recomputable = changed
        if rank_local:  # from an older snapshot, a replica on a new node could not get the earlier samples
            self._checkpointer.capture_soon()

    def _record_inputs(self, step: int, frame: FrameType) -> None:
        self._before_prologue = None
        scan = VariableScan(self._contents, frame)
        history = self._history
        inputs = {}
        samples = {}
        for variable, location in scan.locations.items():
            value = scan.value(variable)
            has_changed_now = self._digests.get(variable) != scan.digests[variable]
            has_changed = has_changed_now or variable in history.changes
            if rng.is_generator(value) or (
                type(value) in NUMBERS and has_changed and not scan.is_iterator_state(variable)
            ):
                inputs[variable] = serialize(value)
            elif variable in history.samples:
                if history.is_rank_local(variable) and has_changed_now and self.requires_own_samples:
                    self.lost_samples = location.name  # after the last step of the iteration
                if estimate_bytes(value) <= MAX_INPUT_BYTES:
                    samples[variable] = value, value.clone() if isinstance(value, torch.Tensor) else copy.copy(value)
        self._before_prologue = _BeforePrologue(inputs, samples)

    # -- publishing ----------------------------------------------------------------------------------------------------

    def _record_counters(self, reader: CounterReader, step: int, frame: FrameType) -> None:
        self._counters_due_s = time.monotonic() + self.store.world_size / MAX_SCANS_PER_S
        batch_counts = reader.read_batch_counts(self._contents.passes)
        record = CounterRecord(step, self._history.outer.number, reader.read_positions(frame), batch_counts)
        self._publish(record, frame, must_wait=False)

    def _publish(self, record: RankRecord | CounterRecord, frame: FrameType, *, must_wait: bool) -> None:
        if not self._signal_changes.changed_flag(frame):  # with that flag, the rank's next process would stop early
            self.store.write_record(record, must_wait=must_wait)

    def _exchange(self, step: int, counters: Counters) -> None:
        history = self._history
        self._exchanges += 1
        peer = self._peers.next_rank()
        if peer is None:
            return
        uncompared = (history.samples - history.compared) | history.uncompared
        candidates = (self._unoffered | uncompared) & self._digests.keys() - history.differing
        offered = sorted(candidates, key=lambda variable: (variable not in history.changes, variable))
        self._unoffered = set(offered[MAX_TABLE_ENTRIES:])
        digests = {variable: self._digests[variable] for variable in offered[:MAX_TABLE_ENTRIES]}
        counted = self._counter_digests(counters)
        digests |= {key: digest for key, digest in counted.items() if key not in history.differing}
        self.store.exchange(DigestTable(step, digests, history.differing), self._digests | counted, uncompared, peer)

    def _counter_digests(self, counters: Counters) -> dict[int, int]:
        """Return the digests of the counters together with their bounds, and those of their progress."""
        history = self._history
        bounds = counters.bounds(history.volatile) if history.volatile else {}  # a batch's length is no bound
        digests = {counter: self._digests[counter] ^ bound for counter, bound in bounds.items()}
        if lengths := sorted(each.length for each in counters.free_passes):
            digests[LOADER_LENGTHS_ID] = locations.digest(lengths)
        for counter in history.origins.keys() & counters.values.keys():
            progress = counters.values[counter] - history.origins[counter]
            digests[progress_id(counter)] = locations.digest(progress) ^ bounds.get(counter, 0)
        return digests

    def _choose_interval(self, step: int, start_s: float) -> None:
        """Choose the steps between two exchanges. It is a power of two, so that the ranks' exchanges coincide."""
        now_s = time.monotonic()
        last_step, last_s = self._last_exchange
        self._last_exchange = step, now_s
        if last_step and step > last_step:
            step_s = max(1e-4, (start_s - last_s) / (step - last_step))
            budgets_s = (now_s - start_s) / MAX_TIME_FRACTION, self.store.world_size / MAX_SCANS_PER_S
            self._interval = 2 ** max(1, math.ceil(math.log2(max(MIN_SCAN_INTERVAL_S, *budgets_s) / step_s)))

    def _make_record(self, scan: VariableScan) -> RankRecord:
        """Collect the values that no donor may have, smallest first."""
        history = self._history
        shared = history.volatile | history.compared
        changes = {
            key: change for key, change in history.changes.items() if history.is_rank_local(key) or key not in shared
        }
        inputs = history.outer.inputs
        if inputs is not None:
            inputs = {variable: value for variable, value in inputs.items() if history.is_rank_local(variable)}
            if sum(map(len, inputs.values())) > self.store.max_bytes // 2:
                inputs = None

        space = self.store.max_bytes - sum(map(len, (inputs or {}).values()))
        sizes = {variable: estimate_bytes(scan.value(variable)) for variable in changes}
        serialized = {}
        for variable in sorted(sizes, key=sizes.__getitem__):
            value = scan.value(variable)
            if sizes[variable] > space or not self._is_recorded(scan, variable):
                continue
            digest, data = self._serialized.get(variable, (None, b""))
            if digest != changes[variable].digest:
                data = serialize(value)
            if len(data) <= space:
                space -= len(data)
                serialized[variable] = changes[variable].digest, data
        self._serialized = serialized

        own = VariableHistory(
            step=history.step,
            changes=changes,
            differing=history.differing,
            watched=history.watched,
            first_changes=history.first_changes,
            origins=history.origins,
            unrestorable=history.unrestorable,
            unrestorable_names=history.unrestorable_names,
            outer=OuterIteration(history.outer.number, inputs),
        )
        return RankRecord(own, {variable: data for variable, (_, data) in serialized.items()})

    def _is_recorded(self, scan: VariableScan, variable: int) -> bool:
        """Return whether the record holds a variable's value. A heal replaces a batch and a busy generator anyway."""
        value = scan.value(variable)
        if variable in self._history.volatile and (scan.holds_batch(variable) or rng.is_generator(value)):
            return False
        return not (scan.is_iterator_state(variable) or must_not_be_shown(scan.locations[variable].name, value))
