"""End a replica whose program calls other collectives than the rest, so that they do not wait for each other for ever.

A wait for other replicas raises no alarm, so the workers must find this themselves. The members of a lane begin the
same units in the same order. One may be ahead of another, but never ahead in one process group and behind in another,
and the same unit is the same collective. A member that has waited for a while writes its position to the store. If that
does not fit the position of most members, it ends. Without a majority the lowest slot counts.

A member reads all positions only if its neighbour's does not fit its own.

If sizes differ in a collective, gloo aborts the members with the smaller tensors, which may be the right ones. So a
barrier comes before a size that has not followed the last one yet. If that is new to one member only, all wait instead.
A loop that repeats its collectives needs no such barrier.
"""

from __future__ import annotations

import contextlib
import threading
import time
import traceback
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import timedelta
from itertools import zip_longest
from weakref import WeakKeyDictionary

import msgspec
import torch

from lmres.adapters.runtime.device_waits import is_in_backward
from lmres.quorum.collectives import program_group
from lmres.quorum.collectives.gloo import GlooGroup
from lmres.quorum.collectives.replicas import Replicas
from lmres.quorum.collectives.torch_store import RunStore
from lmres.scout.evidence import NO_MAJORITY
from lmres.scout.hangs.wait_graph import rank_ranges

TURN_S = 3.0
"""A member writes its position after this time, and compares after each further one, when the others have written."""
_COLLECTIVES = ("allreduce", "allgather", "broadcast", "barrier", "monitored_barrier")
_GRADIENTS = "the reduction of gradients"
_FIRST_UNITS = 16
"""So many units of a new group get no barrier, which would delay the step after a death."""
_MAX_PAIRS = 4096


@dataclass(slots=True)
class SizeHistory:
    """The sizes of the units in one group, which are the same on all its members."""

    _units: int = 0
    _last: int = 0
    _pairs: set[tuple[int, int]] = field(default_factory=set)

    def is_unusual(self, size: int) -> bool:
        """Note the size of the next unit, and return whether it needs a barrier."""
        pair = (self._last, size)
        self._last = size
        self._units = self._units + 1
        is_new = pair not in self._pairs
        if is_new and len(self._pairs) < _MAX_PAIRS:
            self._pairs.add(pair)
        return is_new and self._units > _FIRST_UNITS


class LanePosition(msgspec.Struct, frozen=True):
    """``begun``: the units of each process group. ``waits_in``: the unfinished collective, empty without one."""

    begun: tuple[int, ...]
    waits_in: str

    def fits(self, other: LanePosition) -> bool:
        """Return whether one program can come to both positions."""
        leads = {mine > theirs for mine, theirs in zip_longest(self.begun, other.begun, fillvalue=0) if mine != theirs}
        if leads:
            return len(leads) == 1
        return len({self.waits_in, other.waits_in} - {""}) < 2


_DECODER = msgspec.json.Decoder(LanePosition)


def deviation(positions: Mapping[int, LanePosition], rank: int) -> str:
    """Return why this rank must end, or an empty string. ``positions``: those of its lane, by rank."""
    usual, count = Counter(positions[each] for each in sorted(positions)).most_common(1)[0]
    if positions[rank].fits(usual):
        return ""
    others = rank_ranges(each for each, position in positions.items() if position == usual)
    mine, theirs = (each.waits_in or "a collective of its replica" for each in (positions[rank], usual))
    text = f"rank {rank} calls other collectives than the rest: it waits in {mine}, but rank {others} in {theirs}"
    if mine.startswith(_GRADIENTS) != theirs.startswith(_GRADIENTS):
        text += " (ranks with different numbers of batches need DDP's join())"
    if 2 * count > len(positions):
        return text
    return f"{text}; {NO_MAJORITY}"


class DesyncWatch:
    """Compares the position of this process with those of its lane while it waits. ``store``: the folder of the epochs'
    groups. ``end`` ends this process with a reason."""

    def __init__(self, replicas: Replicas, store: RunStore, end: Callable[[str], None]) -> None:
        self._replicas = replicas
        self._store = store
        self._end = end
        store.set_timeout(timedelta(seconds=1))
        self._place: object = None
        self._due_s = 0.0
        self._is_written = False
        self._sizes: WeakKeyDictionary[GlooGroup, SizeHistory] = WeakKeyDictionary()

    def before_unit(self, group: GlooGroup, writes: list[torch.Tensor]) -> None:
        """Run a barrier if the next collective of the program has an unusual size. Raises GroupBroken."""
        if self._sizes.setdefault(group, SizeHistory()).is_unusual(sum(tensor.numel() for tensor in writes)):
            group.run("barrier")

    def look(self) -> None:
        """Compare the positions if the wait for other replicas is long. Call it again and again during that wait."""
        replicas = self._replicas
        now_s = time.monotonic()
        is_program = threading.current_thread() is threading.main_thread() or is_in_backward()
        if not is_program or len(replicas.slots) < 2:
            return
        place = replicas.epoch, [(units.begun, units.finished) for units in replicas.units]
        if place != self._place:
            self._place = place
            self._due_s = now_s + TURN_S
            self._is_written = False
        elif now_s >= self._due_s:
            self._due_s = now_s + TURN_S
            with contextlib.suppress(RuntimeError):  # a member does not wait, or the store is lost
                self._compare()

    def _compare(self) -> None:
        replicas = self._replicas
        store = self._store
        mine = self._position()
        if mine.waits_in.startswith("monitored_barrier"):  # its timeout ends the wait, and the program may rely on that
            return
        size = replicas.ranks.size
        lane = [slot * size + replicas.rank for slot in replicas.slots]
        rank = replicas.slot * size + replicas.rank
        keys = [f"{replicas.epoch}/position/{each}" for each in lane]
        own = keys[lane.index(rank)]
        following = keys[(lane.index(rank) + 1) % len(lane)]
        if not self._is_written:
            store.set(own, msgspec.json.encode(mine))
            self._is_written = True
        elif (found := store.find(following)) is not None and not mine.fits(_DECODER.decode(found)):
            positions = dict(zip(lane, map(_DECODER.decode, store.multi_get(keys)), strict=True))
            if why := deviation(positions, rank):
                self._end(why)

    def _position(self) -> LanePosition:
        frames = (frame.f_code for frame, _ in traceback.walk_stack(None))
        calls = (code.co_name for code in frames if code.co_filename == program_group.__file__)
        name = next((call for call in calls if call in _COLLECTIVES), _GRADIENTS)
        unfinished = [units for units in self._replicas.units if units.finished < units.begun]
        shapes = [f"{str(t.dtype).removeprefix('torch.')}{list(t.shape)}" for u in unfinished for t in u.writes[:1]]
        text = f"{name} ({', '.join(shapes)})" if shapes else name
        if unfinished and unfinished[0].group > 0:
            text += f" of process group {unfinished[0].group}"
        return LanePosition(tuple(units.begun for units in self._replicas.units), text if unfinished else "")
