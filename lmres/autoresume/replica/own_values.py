"""Give a joining replica its own values of the variables that differ between ranks.

``rank_local_variables`` has found these variables. The first of the following that applies gives a variable its value:

1. A counter that steers a loop must stay in step with the other ranks. It advances like the donor's, but only if its
   progress and its bounds were equal in every comparison. Any other counter continues from its recorded value.
2. A value that the prologue computes, such as the samples of an epoch, is computed again from the recorded inputs,
   unless the rank has a value from the same iteration of the outermost loop.
3. The rank's newest value is taken from its snapshot or from its record in the store. So a running sum lacks the steps
   that the replica has missed.

A random generator that the missed steps would have advanced gets a new seed, so that it repeats no earlier draws.
Samples must be current: the heal fails if none of these rules has provided them.

A variable that has never differed also keeps the rank's value if the donor has not changed it since. That covers a
difference that arose after the last comparison, such as a new best result on rank 0.
"""

import logging
from collections.abc import Iterator, Mapping
from types import FrameType
from typing import Any

import torch

from lmres.adapters.capture import rng
from lmres.adapters.schema.variable_history import VariableHistory
from lmres.adapters.variables import locations
from lmres.adapters.variables.locations import Location, find_locations, keep_live_values
from lmres.adapters.variables.nodes import Graph, Kind, is_node
from lmres.adapters.variables.walk import MAX_SHORT_LENGTH
from lmres.autoresume.program.source import SourceLoop
from lmres.autoresume.replica.counters import LOADER_LENGTHS_ID, Counters, encode_position, progress_id
from lmres.autoresume.replica.current_item import take_items
from lmres.autoresume.replica.variable_records import CounterRecord, Position, RankRecord
from lmres.autoresume.replica.variable_scan import VariableScan, global_generators, is_first_item, serialize
from lmres.autoresume.snapshots.captured import SnapshotReader
from lmres.autoresume.snapshots.contents import ProgramContents
from lmres.link.losses import VariableLoss

log = logging.getLogger("lmres")

SHORT_ITERATION_S = 60.0
"""If the outermost loop iterates faster, the donor's next iteration could begin before a catch-up has ended."""


class OwnValues:
    """Decides for each variable of a joining replica whether it keeps a value of its own, and assigns such values.

    Call the methods in their order. Those that begin with ``keep`` edit a captured graph before it is written, and
    return the nodes that the write must skip.

    Args:
        contents: Provides the live variables.
        record: The record of this rank's previous process.
        counters: The last counters of that process.
        local: This rank's snapshot, if the heal restores it.
        rank: The global rank of this process.

    Attributes:
        batch_counts: For the loader passes that this rank wraps by itself, the number of delivered batches by length.
    """

    def __init__(
        self,
        contents: ProgramContents,
        record: RankRecord,
        counters: CounterRecord,
        local: SnapshotReader | None,
        rank: int,
    ) -> None:
        self.batch_counts: dict[int, int] = {}
        self._contents = contents
        self._record = record
        self._counters = counters
        self._rank = rank
        self._local_step = 0 if local is None else local.step
        self._local = VariableHistory() if local is None else local.metadata.notes.read_variable_history()
        self._newest = record.history if record.history.step else self._local
        """The rank's newest history. It is written to the store before it is in a snapshot."""
        self._donor = VariableHistory()
        self._donor_graph: Graph = []
        self._outer_number: int | None = None
        """The iteration of the outermost loop whose prologue this process has run."""
        self._digests_before: dict[int, int] = {}
        self._recomputed: dict[int, int] = {}
        """The digests of the variables that the prologue has assigned."""
        self._assigned: set[int] = set()
        """The variables that have their values from the record, or from the loop's own item."""
        self._positions: dict[int, Position] = {}
        """The counters that were put into the donor's last state."""
        self._has_taken_item = False

    def observe(self, donor: SnapshotReader) -> None:
        """Take the history of a new donor state, and add what this rank had found."""
        self._donor = donor.metadata.notes.read_variable_history()
        self._donor_graph = donor.graph
        trained_until = min(donor.step, max(self._newest.step, self._local_step))
        self._donor.differing |= self._newest.differing | self._donor.differing_from(self._newest, trained_until)

    @property
    def needs_complete_state_now(self) -> bool:
        """Whether the donor must wait from now on, so that the prologue is run for the right iteration."""
        return self._depends_on_prologue and self._donor.outer_s < SHORT_ITERATION_S

    @property
    def lost_state(self) -> str:
        """What only this rank had and could not capture, if no local snapshot shows that. Otherwise an empty string."""
        own = self._record.history
        if self._local_step or own.unrestorable == self._donor.unrestorable:
            return ""
        return VariableLoss.of(own.unrestorable, own.unrestorable_names)

    @property
    def has_missed_prologue(self) -> bool:
        """Whether the donor has begun another iteration of the outermost loop since this process ran its prologue."""
        return self._depends_on_prologue and self._outer_number not in (None, self._donor.outer.number)

    @property
    def _depends_on_prologue(self) -> bool:
        return bool(self._donor.rank_local_samples) or self._donor.outer.inputs is not None

    def keep_while_seeking(self, frame: FrameType) -> None:
        """Keep the rank-local variables that exist so far. A write of only plain variables needs no skipped nodes."""
        graph = self._donor_graph
        live = VariableScan(self._contents, frame).locations
        found = find_locations(graph)
        keep_live_values(graph, (found[key] for key in found.keys() & live.keys() if self._donor.is_rank_local(key)))

    def prepare_prologue(self, frame: FrameType, loop: SourceLoop) -> None:
        """Give the variables the values with which this rank would have begun the outermost loop's iteration."""
        if self._outer_number is not None:  # this is a loop further inside
            return
        donor = self._donor
        own = self._record.history
        scan = VariableScan(self._contents, frame)
        targets = scan.within_targets(loop)
        self._outer_number = donor.outer.number
        if not donor.differing.isdisjoint(targets):
            take_items(frame, loop, donor.outer.number)

        values = {}
        if own.outer.number < donor.outer.number:
            values = {key: value for key, value in self._record.values.items() if donor.is_rank_local(key)}
        if donor.outer.inputs is not None:
            values |= {key: value for key, value in donor.outer.inputs.items() if not donor.is_rank_local(key)}
            if own.outer.number == donor.outer.number:
                values |= own.outer.inputs or {}
            unknown = (donor.outer.inputs.keys() & scan.locations.keys()) - values.keys()
            for variable in filter(donor.is_rank_local, unknown):
                if rng.is_generator(scan.value(variable)):
                    self._reseed(scan.value(variable), variable, f"iteration {donor.outer.number}")
        _assign(scan, {key: value for key, value in values.items() if key not in targets})
        self._digests_before = {
            key: digest for key, digest in VariableScan(self._contents, frame).digests.items() if key not in targets
        }

    def on_restore_point(self, frame: FrameType) -> list[object]:
        """Note what the prologue has computed. Return the live samples, which must not be taken for fetched batches."""
        scan = VariableScan(self._contents, frame)
        if self._outer_number is not None:
            before = self._digests_before
            self._recomputed = {key: digest for key, digest in scan.digests.items() if before.get(key) != digest}
        return [scan.value(variable) for variable in self._donor.samples & scan.locations.keys()]

    def keep_recomputed(self, local_graph: Graph) -> set[int]:
        """Keep the rank-local values of the prologue, if the local snapshot is from an earlier iteration."""
        if self._local.outer.number == self._donor.outer.number:
            return set()
        found = find_locations(local_graph)
        recomputed = filter(self._donor.is_rank_local, found.keys() & self._recomputed.keys())
        return keep_live_values(local_graph, (found[variable] for variable in recomputed))

    def assign_recorded(self, frame: FrameType) -> None:
        """Assign the values of the record that are newer than the local snapshot.

        Call this after the local snapshot was restored, and again after the donor's state has created further objects.
        """
        donor = self._donor
        own = self._record.history
        scan = VariableScan(self._contents, frame)
        values = {}
        for variable in self._record.values.keys() & scan.locations.keys() - self._assigned:
            if donor.is_rank_local(variable):
                is_replaced = variable in self._recomputed and own.outer.number != donor.outer.number
                is_undone = variable in donor.samples and own.changes[variable].since > donor.step
                is_usable = not (is_replaced or is_undone)
            else:
                is_usable = donor.unchanged_since(variable) <= own.step <= donor.step and variable not in donor.volatile
            is_newer = own.step > self._local_step
            if is_usable and is_newer and scan.digests[variable] != own.changes[variable].digest:
                values[variable] = self._record.values[variable]
            elif is_usable and is_newer:
                self._assigned.add(variable)
        self._assigned |= _assign(scan, values)

    def keep_own(self, donor: SnapshotReader, frame: FrameType) -> set[int]:
        """Keep this rank's values instead of the donor's, and put its counters into the donor's graph."""
        graph = donor.graph
        scan = VariableScan(self._contents, frame)
        counters = Counters(scan)
        # A counter that the prologue resets belongs to the epoch. Any other value of the prologue is already right.
        of_prologue = self._recomputed.keys() - set(filter(counters.is_in_wrapping_loop, counters.values))
        steering = (counters.steering() - of_prologue) | (self._donor.volatile & of_prologue)
        if LOADER_LENGTHS_ID in self._donor.differing:
            self.batch_counts = {each.length: each.delivered for each in counters.free_passes}
            self.batch_counts |= self._counters.batch_counts if self._are_counters_newest else {}
        kept = []
        for variable, location in find_locations(graph).items():
            theirs = _read_position(graph, location)
            if theirs is not None and self._donor.is_rank_local(variable):
                live = encode_position(scan.value(variable)) if variable in scan.locations else None
                in_step = self._in_step(variable, theirs, live) if variable in steering else None
                own = (
                    self._recorded(variable, live, is_of_epoch=variable in of_prologue) if in_step is None else in_step
                )
                if own is not None and type(own) is type(theirs):
                    _write_position(graph, location, own)
                    self._positions[variable] = own
                    self._assigned.add(variable)
                    if variable not in scan.locations or scan.cycle_of(variable) is None:
                        continue
            if (
                variable in scan.locations
                and scan.cycle_of(variable) is not None
                and self._donor.is_rank_local(variable)
            ):
                kept.append(Location([location.owners[-2]], location.route[:-2], location.owners[:-2]))
                continue
            if variable not in scan.locations or location.has_entries:
                continue
            if self._donor.is_rank_local(variable):
                is_own = self._has_own_value(variable, scan)
            else:
                is_own = self._has_newer_value(variable, scan) and self._is_as_scanned(donor, variable, location)
            if is_own:
                kept.append(location)
        return keep_live_values(graph, kept)

    def has_own_items(self, frame: FrameType, loop: SourceLoop) -> bool:
        """Return whether the items of a loop differ between ranks."""
        scan = VariableScan(self._contents, frame)
        return not self._donor.differing.isdisjoint(scan.within_targets(loop))

    def take_own_item(self, frame: FrameType, loop: SourceLoop) -> None:
        """Let the innermost loop take an item, which is kept from then on. See ``current_item``."""
        take_items(frame, loop, 1)
        self._has_taken_item = True
        self._assigned |= VariableScan(self._contents, frame).within_targets(loop)

    def _in_step(self, counter: int, theirs: Position, live: Position | None) -> Position | None:
        """Return the position at the donor's step, if the ranks have always made the same progress. Otherwise None."""
        donor = self._donor
        if self._has_taken_item or progress_id(counter) in donor.differing or counter not in donor.origins:
            return None
        origin = self._newest.origins.get(counter)
        if isinstance(theirs, int):
            return None if origin is None else theirs - donor.origins[counter] + origin
        if not isinstance(live, tuple):
            return None
        _, stop, step = live
        if origin is None:  # this rank's range has as many items left as the donor's
            left = len(range(*theirs))
            return range(*live).start + (len(range(*live)) - left) * step, stop, step
        return theirs[0] - donor.origins[counter] + origin, stop, step

    @property
    def _are_counters_newest(self) -> bool:
        """Whether the recorded counters are closer to the donor's step than the live ones."""
        return not self._has_taken_item and self._local_step < min(self._counters.step, self._donor.step)

    def _recorded(self, counter: int, live: Position | None, *, is_of_epoch: bool) -> Position | None:
        """Return a counter's last recorded position, or None if the rules for other values apply."""
        record = self._counters
        is_replaced = is_of_epoch and record.outer_number != self._donor.outer.number
        if is_replaced or not self._are_counters_newest:
            return live if counter in self._assigned or isinstance(live, tuple) else None
        return record.positions.get(counter, live if isinstance(live, tuple) else None)

    def _has_own_value(self, variable: int, scan: VariableScan) -> bool:
        """Return whether a rank-local variable is kept. The setup's value of a large running average is of no use."""
        if self._local_step or variable in self._assigned or variable not in self._donor.volatile:
            return True
        value = scan.value(variable)
        return not (locations.is_floating(value) and locations.element_count(value) > 1)

    def _has_newer_value(self, variable: int, scan: VariableScan) -> bool:
        """Return whether this rank got its value of a variable after the donor's last change."""
        donor = self._donor
        value = scan.value(variable)
        if variable in donor.volatile or locations.element_count(value) > MAX_SHORT_LENGTH:  # its digest is a sample
            return False
        since = donor.unchanged_since(variable)  # this may be later than the donor's state that led to the assignment
        if 0 < since <= self._local_step or (variable in self._assigned and since <= self._record.history.step):
            return True
        # The prologue may have created an object with the rank, which has not been compared yet.
        is_uncompared = variable not in donor.changes or variable in donor.uncompared
        return variable in self._recomputed and is_uncompared and type(value) is int

    def _is_as_scanned(self, donor: SnapshotReader, variable: int, location: Location) -> bool:
        """Return whether the donor's history is known to describe its value. A snapshot may be newer than its scan."""
        if self._donor.step == donor.step:
            return True
        change = self._donor.changes.get(variable)
        return change is not None and not is_node(location.part) and change.digest == locations.digest(location.part)

    def finish(self, frame: FrameType, step: int) -> list[str]:
        """Reseed the rank's generators after the donor's complete state was written. Return the samples that it lacks.

        Args:
            frame: The program's stack frame at the restore point.
            step: The step of the donor's state.
        """
        donor = self._donor
        self.assign_recorded(frame)
        scan = VariableScan(self._contents, frame)
        self._complete_positions(scan)
        process_wide = set(map(id, global_generators().values()))
        for variable in filter(donor.is_rank_local, donor.changes.keys() & scan.locations.keys()):
            value = scan.value(variable)
            is_used_often = variable in donor.volatile or id(value) in process_wide
            is_advanced = is_used_often or not (variable in self._recomputed or self._is_current(variable, scan))
            if rng.is_generator(value) and is_advanced and self._local_step < step:
                self._reseed(value, variable, f"step {step}")
        return sorted(self._lacking_samples(scan))

    def _complete_positions(self, scan: VariableScan) -> None:
        """Set the counters that a write leaves out: a kept cycle's, and one that equals that of the donor's setup."""
        for counter, own in self._positions.items():
            if type(own) is not int or counter not in scan.locations or scan.value(counter) == own:
                continue
            if (cycle := scan.cycle_of(counter)) is None:
                _assign(scan, {counter: serialize(own)})
                continue
            iterator: Any = scan.walk.objects[cycle]
            items: Any = scan.walk.objects[scan.walk.graph[scan.locations[counter].owner].items[0][0]]
            for _ in range((own - scan.value(counter)) % len(items)):
                next(iterator)

    def _lacking_samples(self, scan: VariableScan) -> Iterator[str]:
        donor = self._donor
        shared = (donor.recomputable & donor.samples & self._recomputed.keys()) - donor.rank_local_samples
        is_prologue_right = all(self._recomputed[variable] == donor.changes[variable].digest for variable in shared)
        for variable in donor.rank_local_samples & scan.locations.keys():
            if self._is_shared_by_setups(variable, scan):
                continue
            is_from_first_prologue = donor.unchanged_since(variable) <= 1
            is_recomputed = is_from_first_prologue or (variable in donor.recomputable and variable in self._recomputed)
            is_refuted = self._recorded_digest(variable) is not None  # unless it is current
            if not self._is_current(variable, scan) and (is_refuted or not (is_recomputed and is_prologue_right)):
                yield scan.locations[variable].name

    def _is_shared_by_setups(self, variable: int, scan: VariableScan) -> bool:
        """Return whether samples that were never compared come from this rank's setup, and equal the donor's."""
        part = scan.locations[variable].part
        is_of_setup = is_node(part) and scan.walk.graph[part[0]].first is not None
        is_equal = scan.digests[variable] == self._donor.changes[variable].digest
        return is_of_setup and is_equal and variable not in self._donor.differing

    def _recorded_digest(self, variable: int) -> int | None:
        """Return the digest of the rank's value at the donor's step, if its record has that."""
        own = self._record.history
        change = own.changes.get(variable)
        if change is None or change.since > self._donor.step or own.step < self._donor.unchanged_since(variable):
            return None
        return change.digest

    def _is_current(self, variable: int, scan: VariableScan) -> bool:
        """Return whether this rank had the live value at a step after the donor's last change."""
        is_in_snapshot = self._donor.unchanged_since(variable) <= self._local_step
        return is_in_snapshot or self._recorded_digest(variable) == scan.digests[variable]

    def _reseed(self, generator: object, variable: int, moment: str) -> None:
        setup_seeds = sorted(self._contents.setup_metadata.generators.items())
        rng.seed_generator(generator, locations.digest(ascii((setup_seeds, self._rank, variable, moment))))

    def history(self) -> VariableHistory:
        """Return the history that this rank continues: the donor's, with this rank's own observations."""
        own = self._newest
        history = self._donor
        history.origins = {key: origin for key, origin in history.origins.items() if not history.is_rank_local(key)}
        history.origins |= {key: origin for key, origin in own.origins.items() if history.is_rank_local(key)}
        if history.outer.inputs is not None:
            own_inputs = own.outer.inputs if own.outer.number == history.outer.number else None
            for variable in list(filter(history.is_rank_local, history.outer.inputs)):
                del history.outer.inputs[variable]
            history.outer.inputs.update(own_inputs or {})
        return history


def _read_position(graph: Graph, location: Location) -> Position | None:
    """Return the integer at a location of a captured graph, or the range that an iterator there has left."""
    if not is_node(location.part):
        return 0 if is_first_item(graph, location) else encode_position(location.part)
    node = graph[location.part[0]]
    is_remainder = node.label == "range" and graph[location.owner].kind is Kind.ITERATOR
    return encode_position(range(*node.data)) if is_remainder else None


def _write_position(graph: Graph, location: Location, position: Position) -> None:
    if isinstance(position, int):
        graph[location.owner].set_parts([location.route[-1]], position)
    elif is_node(location.part):
        graph[location.part[0]].data = list(position)


def _assign(scan: VariableScan, values: Mapping[int, bytes]) -> set[int]:
    """Assign serialized values to the variables that exist, and return those that have got them."""
    assigned = set()
    for variable in values.keys() & scan.locations.keys():
        try:
            with torch.no_grad():
                scan.assign(variable, values[variable])
            assigned.add(variable)
        except ValueError as error:  # ``finish`` notices if the samples depend on it
            log.warning("failed to restore a variable that differs between ranks: %s", error)
    return assigned
