"""Choose the step that a new group restores: the newest one that every rank can restore completely. Pure.

The input is what the live vaults report. A part may come from any vault that has the same content. All ranks restore
the same key, so states of different steps or generations never mix. A key is skipped if

- it is banned, because it is damaged or has led to a failure;
- it holds values that are not finite;
- it is doubted, because silent corruption may have reached it, unless nothing else is left (``choose_despite``);
- its replicas differ, and the group had no time to compare them;
- it belongs to a group of another shape, and the new group can not reshard it. If such a key is complete in files, no
  older one is chosen either.

A key of another number of ranks is complete if all its old ranks are, since each new rank may need any of them.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, field, replace
from itertools import groupby, islice
from typing import Literal, TypeAlias

from lmres.gemini.protocol.inventory import (
    PART_NAMES,
    Copy,
    Doubt,
    Holdings,
    Key,
    StatePart,
    Trust,
    complete_in_files,
    donor_of,
    group_shape,
    newest_first,
    topology_words,
)

Source: TypeAlias = Literal["local", "replica", "peer", "durable"]
_FARTHEST: dict[Source, int] = {"local": 0, "replica": 1, "peer": 2, "durable": 3}
_WORDS: dict[Source, str] = {
    "local": "own memory",
    "replica": "live replicas",
    "peer": "copies on peers",
    "durable": "files",
}
_MAX_SHOWN = 3
_HOLDERS = 2
"""How many of the nodes that have a part are named to a slot that lacks it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoreChoice:
    """The step to restore. ``reason`` continues the sentence "resumes at ...".

    ``source``: for each slot, the most distant place that any part of its ranks comes from. ``local``: the node's own
    memory; ``replica``: the shared part of another live rank; ``peer``: a copy in another vault; ``durable``: files.
    ``holders``: for each slot, the few other nodes whose reports describe its snapshots, or that have parts it lacks.
    ``incomplete``: the newer keys that are skipped only because parts of them are in no report.

    ``topology``: that of the key, if it is not the new group's. If its number of ranks differs too, ``source`` is that
    of the slot's donors (``durable`` if any old rank needs files), and ``holders`` is by slot of the *old* group.
    """

    step: int
    origin: int
    source: dict[int, Source]
    trust: Trust
    reason: str
    topology: str = ""
    holders: dict[int, tuple[str, ...]] = field(default_factory=dict, compare=False)
    incomplete: tuple[Key, ...] = field(default=(), compare=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class NothingToRestore:
    """No step can be restored. ``lost``: there was a state; otherwise the run begins at step 0.

    ``refused``: there is a state, but of a group of another shape. ``incomplete``: as in ``RestoreChoice``.
    """

    reason: str
    lost: bool
    refused: bool = False
    incomplete: tuple[Key, ...] = field(default=(), compare=False)


def choose(
    holdings: Iterable[Holdings] | Stock,
    *,
    slots: Mapping[int, str],
    local_world_size: int,
    topology: str,
    banned: frozenset[tuple[int, int]] = frozenset(),
    trusted: tuple[int, int] | None = None,
    doubts: tuple[Doubt, ...] = (),
    reshards: bool = False,
) -> RestoreChoice | NothingToRestore:
    """Return the newest key that all ranks can restore, or why there is none.

    ``holdings``: one fresh record for each live vault. ``slots``: the node of each slot in the new group. ``trusted``:
    the newest key that may be restored, None for no limit. ``doubts``: those of earlier generations.
    ``reshards``: a key of another topology may be chosen.
    """
    stock = holdings if isinstance(holdings, Stock) else Stock.of(holdings)
    if trusted is not None:
        doubts = (*doubts, Doubt(step=trusted[0], origin=trusted[1], until=sys.maxsize))
    refused: list[str] = []
    incomplete: list[Key] = []
    other: Copy | None = None
    for key in newest_first(stock.samples):
        own, homes, size = topology, slots, local_world_size  # the group that has captured the key
        old = group_shape(stock.copies[key][0].topology) if reshards else None
        if old is not None:
            own = stock.copies[key][0].topology
            if old.world_size != len(slots) * local_world_size:
                homes = dict.fromkeys(range(old.nodes), "")
                size = old.local_world_size
        step = stock.step(key, own, size)
        why = _excluded(step, banned, doubts)
        if not step.by_rank:
            if other is None and not why and stock.is_in_files(key):
                other = stock.copies[key][0]
            continue
        if len(refused) >= _MAX_SHOWN and step.for_all is None and len(step.by_rank) < len(homes) * size:
            refused.append(f"{_key_text(key)} is incomplete")  # only counted; a search would read all other keys
            incomplete += [] if why else [key]
            continue
        why = why or differing(stock, key, own)
        found = {} if why else _find(stock, step, homes)
        missing = {rank: f.missing for rank, f in found.items() if f.missing}
        if not why and not missing and other is not None:
            held = f"the newest state that is held, {_key_text(other.key)}, is of {topology_words(other.topology)}"
            fits = f"which only the earlier {_key_text(key)} fits"
            reason = f"{held}; this group is of {topology_words(topology)}, {fits}"
            return NothingToRestore(reason=reason, lost=True, refused=True)
        if not why and not missing:
            is_resized = homes is not slots
            if is_resized:
                source = _of_donors(step, found, slots, local_world_size)
            else:
                source = _of_slots(step, found, slots)
            choice = _choice(step, found, homes, source, refused, "" if own == topology else own)
            return replace(choice, incomplete=tuple(incomplete))
        refused.append(f"{_key_text(key)} {why or _missing_text(missing)}")
        incomplete += [] if why else [key]
    return replace(_nothing(stock, topology, refused), incomplete=tuple(incomplete))


def choose_despite(
    choose_with: Callable[[tuple[Doubt, ...]], RestoreChoice | NothingToRestore],
    earlier: tuple[Doubt, ...],
    doubts: tuple[Doubt, ...],
) -> tuple[RestoreChoice, tuple[Doubt, ...]] | None:
    """Return a doubted state and the doubts that remain, if no other state is left. That is better than step 0.

    A state that only the newest doubt covers is preferred to one that an ``earlier`` doubt has rolled back. States that
    the run has given up, with a doubt about all steps, are never taken.
    """
    for kept in (earlier, tuple(d for d in earlier if not d.step)):
        found = choose_with(kept)
        if isinstance(found, RestoreChoice):
            left = tuple(d for d in dict.fromkeys((*earlier, *doubts)) if not d.covers((found.step, found.origin)))
            reason = f"{found.reason}; it is unverified and may be corrupt, but no trusted state is left"
            return replace(found, trust="unverified", reason=reason), left
    return None


def copies_of(holdings: Iterable[Holdings], key: tuple[int, int], ranks: Iterable[int]) -> tuple[Copy, ...]:
    """Return the copies of one key for some ranks. A vault that prepares the key learns the digests from them."""
    wanted = set(ranks)
    return tuple(c for h in holdings for c in h.copies if c.key == key and (c.rank in wanted or c.for_all))


@dataclass(frozen=True, slots=True, kw_only=True)
class Stock:
    """All reported copies, by key. Thousands of nodes report some hundred thousand, so little is done for each.

    ``nodes``: for each of ``copies``, the node that has reported it. ``samples``: enough copies to order the keys.
    ``unlisted``, ``unreadable``: those of ``Holdings``, by node. While one of them is not empty, files may hold a state
    that is not in ``copies``.
    """

    copies: dict[Key, list[Copy]] = field(default_factory=dict)
    nodes: dict[Key, list[str]] = field(default_factory=dict)
    samples: list[Copy] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    ever: list[str] = field(default_factory=list)
    unlisted: dict[str, str] = field(default_factory=dict)
    unreadable: dict[str, str] = field(default_factory=dict)
    _steps: dict[tuple[Key, str, int], _Step] = field(default_factory=dict)

    @staticmethod
    def of(holdings: Iterable[Holdings]) -> Stock:
        stock = Stock()
        lists: dict[tuple[int, int], tuple[list[Copy], list[str]]] = {}
        for h in sorted(holdings, key=lambda h: h.node_id):
            if h.ever:
                stock.ever.append(h.node_id)
            if h.problem:
                stock.problems.append(f"{h.node_id}: {h.problem}")
            if h.unlisted:
                stock.unlisted[h.node_id] = h.unlisted
            if h.unreadable:
                stock.unreadable[h.node_id] = h.unreadable
            for copy in h.copies:
                found = lists.get((copy.step, copy.origin))
                if found is None:
                    found = [], []
                    lists[copy.key] = found
                    stock.copies[copy.key], stock.nodes[copy.key] = found
                if not found[0] or copy.is_banned or copy.history != found[0][0].history:
                    stock.samples.append(copy)
                found[0].append(copy)
                found[1].append(h.node_id)
        return stock

    @property
    def has_files(self) -> bool:
        return any(copy.place == "durable" and copy.has for copies in self.copies.values() for copy in copies)

    def is_in_files(self, key: Key) -> bool:
        files = {copy.rank: copy for copy in self.copies[key] if copy.place == "durable"}
        return any(copy.for_all for copy in self.copies[key]) or bool(complete_in_files(files.values()))

    def step(self, key: Key, topology: str, local_world_size: int) -> _Step:
        """Return the copies of one key by rank. A decision asks again for each group that it considers."""
        if (key, topology, local_world_size) not in self._steps:
            step = _Step(key, local_world_size)
            self._steps[key, topology, local_world_size] = step
            step.add(zip(self.copies[key], self.nodes[key], strict=True), topology)
        return self._steps[key, topology, local_world_size]

    def places(self, digests: Set[str], key: Key, homes: Set[str] | None) -> _Places:
        """Return where the parts with these digests are. Of other keys, look only at ``homes``, unless that is None."""
        places = _Places()
        for of, copies in self.copies.items() if digests else ():
            pairs: Iterable[tuple[Copy, str]] = zip(copies, self.nodes[of], strict=True)
            if homes is not None and of != key:
                pairs = ((copies[i], node) for i, node in enumerate(self.nodes[of]) if node in homes)
            for copy, node in pairs:
                if copy.shared.digest not in digests and copy.own.digest not in digests:
                    continue
                for content in [(part.digest, part.length) for part in copy.held() if part.digest in digests]:
                    if copy.place == "durable":
                        places.durable.add(content)
                    else:
                        places.nodes[content][node] = None
                        places.ranks[content].add(copy.rank)
        return places


@dataclass(slots=True)
class _Step:
    """The copies of one key.

    - ``by_rank``: those that fit the group. ``for_all``: one of them that stands for complete files, with its node.
    - ``describers``: by slot, the nodes that have reported one of them.
    - ``in_memory``: by node, the digest and length of the parts in its memory.
    """

    key: Key
    local_world_size: int
    finite: bool = True
    for_all: tuple[Copy, str] | None = None
    by_rank: defaultdict[int, list[Copy]] = field(default_factory=lambda: defaultdict(list))
    describers: defaultdict[int, dict[str, None]] = field(default_factory=lambda: defaultdict(dict))
    in_memory: defaultdict[str, dict[str, int]] = field(default_factory=lambda: defaultdict(dict))
    _trusts: dict[tuple[int, str], tuple[Trust | None, ...]] = field(default_factory=dict)

    def add(self, copies: Iterable[tuple[Copy, str]], topology: str) -> None:
        for copy, node in copies:
            if not copy.finite:
                self.finite = False
            if copy.place == "memory":
                parts = self.in_memory[node]
                for name in copy.has:
                    part = getattr(copy, name)
                    parts[part.digest] = part.length
            if copy.topology == topology:
                self.by_rank[copy.rank].append(copy)
                self.describers[copy.rank // self.local_world_size][node] = None
                if copy.for_all and self.for_all is None:
                    self.for_all = copy, node

    def ranks(self, slot: int) -> range:
        return range(slot * self.local_world_size, (slot + 1) * self.local_world_size)

    def trusts(self, slot: int, home: str) -> tuple[Trust | None, ...]:
        """Return for each rank of the slot how far its snapshot on this node is trusted, None if it is not there."""
        if (slot, home) not in self._trusts:
            parts = self.in_memory.get(home, {})
            self._trusts[slot, home] = tuple(_trust_at_home(self.by_rank.get(r, ()), parts) for r in self.ranks(slot))
        return self._trusts[slot, home]


@dataclass(frozen=True, slots=True)
class _Places:
    """For each part (digest and length): the ``nodes`` that have it in memory, and the ``ranks`` whose it is there."""

    nodes: defaultdict[tuple[str, int], dict[str, None]] = field(default_factory=lambda: defaultdict(dict))
    ranks: defaultdict[tuple[str, int], set[int]] = field(default_factory=lambda: defaultdict(set))
    durable: set[tuple[str, int]] = field(default_factory=set)


@dataclass(frozen=True, slots=True, kw_only=True)
class _Availability:
    """``holders``: for each part that must come from another vault, the nodes that have it."""

    source: Source = "local"
    missing: tuple[str, ...] = ()
    trust: Trust = "unverified"
    holders: tuple[Collection[str], ...] = ()

    def distance(self) -> tuple[int, int, bool]:
        return len(self.missing), _FARTHEST[self.source], self.trust != "verified"


def _find(stock: Stock, step: _Step, slots: Mapping[int, str]) -> dict[int, _Availability]:
    """Return where the ranks get their snapshots that their own node can not serve. Only they need a search."""
    away = {
        rank: home
        for slot, home in slots.items()
        if None in step.trusts(slot, home)
        for rank, trust in zip(step.ranks(slot), step.trusts(slot, home), strict=True)
        if trust is None
    }
    copies = {rank: step.by_rank.get(rank, []) for rank in away}
    digests = {part.digest for of_rank in copies.values() for c in of_rank for part in (c.shared, c.own)}
    if step.for_all is None:
        files = []
    else:
        files = [_Availability(source="durable", trust=step.for_all[0].trust)]
    for homes in (set(away.values()), None):  # another node seldom has a part in a copy of another key
        places = stock.places(digests, step.key, homes)
        found = {}
        for rank, home in away.items():  # the nearest complete copy counts; vaults may disagree about the digests
            candidates = [*(_availability(places, copy, home) for copy in copies[rank]), *files]
            found[rank] = min(candidates, key=_Availability.distance, default=_Availability(missing=PART_NAMES))
        if not any(copies[rank] and (f.missing or f.source == "durable") for rank, f in found.items()):
            break
    return found


def _trust_at_home(copies: Sequence[Copy], parts: Mapping[str, int]) -> Trust | None:
    """Return the trust of a rank's most trusted copy, None if not all of that copy is among these parts."""
    best = copies[0] if copies else None
    for copy in copies:
        if copy.trust == "verified":
            best = copy
    if best is None:
        return None
    for part in (best.shared, best.own):
        if part.length and parts.get(part.digest) != part.length:
            return None
    return best.trust


def _availability(places: _Places, copy: Copy, home: str) -> _Availability:
    sources: list[Source] = ["local"]
    missing = []
    others = []
    for name, part in copy.parts():
        content = part.digest, part.length
        holders = places.nodes[content]
        ranks = places.ranks[content]
        if part.length == 0 or home in holders:
            continue
        if holders:
            elsewhere = len(ranks) > 1 or copy.rank not in ranks
            sources.append("replica" if name == "shared" and elsewhere else "peer")
            others.append(holders)
        elif content in places.durable:
            sources.append("durable")
        else:
            missing.append(name)
    if sources.count("replica") and "durable" not in sources:
        sources = ["replica"]
    source = max(sources, key=_FARTHEST.__getitem__)
    return _Availability(source=source, missing=tuple(missing), trust=copy.trust, holders=tuple(others))


def _of_slots(step: _Step, found: dict[int, _Availability], slots: Mapping[int, str]) -> dict[int, Source]:
    source: dict[int, Source] = dict.fromkeys(sorted(slots), "local")
    for rank, availability in found.items():
        slot = rank // step.local_world_size
        source[slot] = max(source[slot], availability.source, key=_FARTHEST.__getitem__)
    return source


def _of_donors(
    step: _Step, found: dict[int, _Availability], slots: Mapping[int, str], local_world_size: int
) -> dict[int, Source]:
    """Return ``RestoreChoice.source`` for a key of another number of ranks. ``found``: all of these."""
    if any(availability.source == "durable" for availability in found.values()):
        return dict.fromkeys(sorted(slots), "durable")

    def is_local(slot: int) -> bool:
        parts = step.in_memory.get(slots[slot], {})
        first = slot * local_world_size
        donors = (donor_of(rank, len(found)) for rank in range(first, first + local_world_size))
        return all(_trust_at_home(step.by_rank[donor], parts) for donor in donors)

    return {slot: "local" if is_local(slot) else "peer" for slot in sorted(slots)}


def _holders(step: _Step, found: dict[int, _Availability], slots: Mapping[int, str]) -> dict[int, tuple[str, ...]]:
    more: defaultdict[int, set[str]] = defaultdict(set)
    for rank, availability in found.items():
        slot = rank // step.local_world_size
        for holders in availability.holders:
            if not any(node in holders for node in (*step.describers[slot], *more[slot])):
                more[slot].update(islice(holders, _HOLDERS))
    of_all = () if step.for_all is None else (step.for_all[1],)
    return {s: tuple(sorted({*step.describers.get(s, ()), *more.get(s, ()), *of_all} - {slots[s]})) for s in slots}


def _excluded(step: _Step, banned: frozenset[tuple[int, int]], doubts: tuple[Doubt, ...]) -> str:
    if any(doubt.covers(step.key) for doubt in doubts):
        return "is not trusted any more"
    if step.key in banned:
        return "is banned, because it is damaged or has led to a failure"
    if step.finite:
        return ""
    return "holds values that are not finite"


def differing(stock: Stock, key: Key, topology: str) -> str:
    """Return why the key is corrupt, or "". Compares ranks that were equal in the newest verified key.

    A failure may come before the group has compared its newest snapshots.
    """

    def shared(of: Key) -> dict[int, StatePart]:
        return {c.rank: c.shared for c in stock.copies[of] if c.topology == topology and c.place == "memory"}

    if any(c.trust == "verified" for c in stock.copies[key]):
        return ""
    older = (k for k in stock.copies if k < key and any(c.trust == "verified" for c in stock.copies[k]))
    verified = max((k for k in older if shared(k)), default=None)
    if verified is None:
        return ""
    now = shared(key)
    digests_now: dict[str, set[str]] = {}
    for rank, part in shared(verified).items():
        if part.length and rank in now:
            digests_now.setdefault(part.digest, set()).add(now[rank].digest)
    if any(len(d) > 1 for d in digests_now.values()):
        return "differs between ranks that were equal before"
    return ""


def _choice(
    step: _Step,
    found: dict[int, _Availability],
    slots: Mapping[int, str],
    source: dict[int, Source],
    refused: list[str],
    other_topology: str,
) -> RestoreChoice:
    key = step.key
    if other_topology:
        saved_by = f"saved by {topology_words(other_topology)}; "
    else:
        saved_by = ""
    by_source = {name: [s for s in source if source[s] == name] for name in _FARTHEST}
    origins = ", ".join(f"{_WORDS[n]}: slot{'s' * (len(s) > 1)} {_spans(s)}" for n, s in by_source.items() if s)
    newer = f"; {_first_few(refused)}" if refused else ""
    verified = all(f.trust == "verified" for f in found.values())
    verified = verified and not any("unverified" in step.trusts(slot, home) for slot, home in slots.items())
    return RestoreChoice(
        step=key.step,
        origin=key.origin,
        source=source,
        trust="verified" if verified else "unverified",
        reason=f"step {key.step} ({saved_by}from {origins}){newer}",
        topology=other_topology,
        holders=_holders(step, found, slots),
    )


def _nothing(stock: Stock, topology: str, refused: list[str]) -> NothingToRestore:
    others = sorted({c.topology for copies in stock.copies.values() for c in copies if c.topology != topology})
    problems = f" ({_first_few(stock.problems)})" if stock.problems else ""
    if others and not refused:
        newest = max(c.key for copies in stock.copies.values() for c in copies)
        held = (
            f"the newest state that is held, {_key_text(newest)}, is of {_first_few(list(map(topology_words, others)))}"
        )
        reason = f"{held}; this group is of {topology_words(topology)}"
        return NothingToRestore(reason=reason, lost=True, refused=True)
    if not stock.ever:
        reason = _first_few(refused) or "no state has been captured yet"
        return NothingToRestore(reason=f"{reason}{problems}", lost=False)
    held = _first_few(refused) or "no node has a copy any more"
    return NothingToRestore(reason=f"no state is left that all ranks could restore: {held}{problems}", lost=True)


def _key_text(key: Key) -> str:
    return f"step {key.step} captured in generation {key.origin}"


def _missing_text(missing: dict[int, tuple[str, ...]]) -> str:
    if all(names == PART_NAMES for names in missing.values()):
        whole = ""
    else:
        whole = " whole"
    return f"is incomplete (no{whole} copy of the state of rank{'s' * (len(missing) > 1)} {_spans(sorted(missing))})"


def _spans(numbers: list[int]) -> str:
    """Format 1, 2, 3, 7 as "1-3, 7"."""
    spans = [[number for _, number in run] for _, run in groupby(enumerate(numbers), lambda at: at[1] - at[0])]
    return ", ".join(str(s[0]) if len(s) == 1 else f"{s[0]}-{s[-1]}" for s in spans)


def _first_few(texts: list[str]) -> str:
    shown = "; ".join(texts[:_MAX_SHOWN])
    if len(texts) > _MAX_SHOWN:
        return f"{shown}; and {len(texts) - _MAX_SHOWN} more"
    return shown
