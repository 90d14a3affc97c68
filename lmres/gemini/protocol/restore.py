"""Choose the step that a new group restores: the newest one that every rank can restore completely. Pure.

The input is what the live vaults report. A part may come from any vault that has the same content. All ranks restore
the same key, so states of different steps or generations never mix. A key is skipped if

- it is banned, because it led to a failure before;
- it holds values that are not finite;
- it is doubted, because silent corruption may have reached it, unless nothing else is left (``choose_despite``);
- its replicas differ, and the group had no time to compare them;
- it belongs to a group of another shape. If such a key is complete in files, no older one is chosen either.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Literal, TypeAlias

from lmres.gemini.protocol.inventory import (
    PART_NAMES,
    Copy,
    Doubt,
    Holdings,
    Key,
    StatePart,
    Trust,
    newest_first,
    whole_in_files,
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


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoreChoice:
    """The step to restore. ``reason`` continues the sentence "resumes at ...".

    ``source``: for each slot, the most distant place that any part of its ranks comes from. ``local``: the node's own
    memory; ``replica``: the shared part of another live rank; ``peer``: a copy in another vault; ``durable``: files.
    """

    step: int
    origin: int
    source: dict[int, Source]
    trust: Trust
    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class NothingToRestore:
    """No step can be restored. ``lost``: there was a state; otherwise the run begins at step 0.

    ``refused``: there is a state, but of a group of another shape.
    """

    reason: str
    lost: bool
    refused: bool = False


def choose(
    holdings: Iterable[Holdings] | Stock,
    *,
    slots: Mapping[int, str],
    local_world_size: int,
    topology: str,
    banned: frozenset[tuple[int, int]] = frozenset(),
    trusted: tuple[int, int] | None = None,
    doubts: tuple[Doubt, ...] = (),
) -> RestoreChoice | NothingToRestore:
    """Return the newest key that all ranks can restore, or why there is none.

    ``holdings``: one fresh record for each live vault. ``slots``: the node of each slot in the new group. ``trusted``:
    the newest key that may be restored, None for no limit. ``doubts``: those of earlier generations.
    """
    stock = holdings if isinstance(holdings, Stock) else Stock.of(holdings)
    homes = {s * local_world_size + i: slots[s] for s in sorted(slots) for i in range(local_world_size)}
    refused: list[str] = []
    other: Copy | None = None
    for key in newest_first(c for copies in stock.copies.values() for c in copies):
        copies = [c for c in stock.copies[key] if c.topology == topology]
        if not copies:
            if other is None and _is_in_files(stock.copies[key]):
                other = None if _excluded(key, stock.copies[key], banned, trusted, doubts) else stock.copies[key][0]
            continue
        why = _excluded(key, stock.copies[key], banned, trusted, doubts) or _differing(stock, key, topology)
        by_rank: dict[int, list[Copy]] = {}
        for c in copies:
            by_rank.setdefault(c.rank, []).append(c)
        files = [_Availability(source="durable", trust=c.trust) for c in copies if c.for_all][:1]
        found = {r: _best(stock, by_rank.get(r, []), home, files) for r, home in homes.items()} if not why else {}
        missing = {rank: found[rank].missing for rank in found if found[rank].missing}
        if not why and not missing and other is not None:
            held = f"the newest state that is held, {_key_text(other.key)}, is of {other.topology}"
            reason = f"{held}; this group is of {topology}, which only the earlier {_key_text(key)} fits"
            return NothingToRestore(reason=reason, lost=True, refused=True)
        if not why and not missing:
            return _choice(key, found, slots, local_world_size, refused)
        refused.append(f"{_key_text(key)} {why or _missing_text(missing)}")
    return _nothing(stock, topology, refused)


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


# -- stock ------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class Stock:
    """All reported copies, indexed for ``choose``. Building it must stay cheap for thousands of nodes.

    ``memory``: for each part (digest and length), the nodes that hold it and the ranks whose snapshots contain it.
    ``unlisted``, ``unreadable``: those of ``Holdings``, by node. While one of them is not empty, files may hold a state
    that is not in ``copies``.
    """

    copies: dict[Key, list[Copy]] = field(default_factory=dict)
    memory: dict[tuple[str, int], tuple[set[str], set[int]]] = field(default_factory=dict)
    durable: set[tuple[str, int]] = field(default_factory=set)
    problems: list[str] = field(default_factory=list)
    ever: list[str] = field(default_factory=list)
    unlisted: dict[str, str] = field(default_factory=dict)
    unreadable: dict[str, str] = field(default_factory=dict)

    @staticmethod
    def of(holdings: Iterable[Holdings]) -> Stock:
        stock = Stock()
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
                stock.copies.setdefault(copy.key, []).append(copy)
                for part in copy.held():
                    content = part.digest, part.length
                    if copy.place == "durable":
                        stock.durable.add(content)
                        continue
                    if content not in stock.memory:
                        stock.memory[content] = set(), set()
                    nodes, ranks = stock.memory[content]
                    nodes.add(h.node_id)
                    ranks.add(copy.rank)
        return stock


@dataclass(frozen=True, slots=True, kw_only=True)
class _Availability:
    source: Source = "local"
    missing: tuple[str, ...] = ()
    trust: Trust = "unverified"


def _best(stock: Stock, copies: list[Copy], home: str, files: list[_Availability]) -> _Availability:
    """Return the nearest complete copy of one rank's snapshot. Vaults may disagree about its digests."""
    candidates = [*(_availability(stock, copy, home) for copy in copies), *files]
    if not candidates:
        return _Availability(missing=PART_NAMES)
    return min(candidates, key=lambda f: (len(f.missing), _FARTHEST[f.source], f.trust != "verified"))


def _availability(stock: Stock, copy: Copy, home: str) -> _Availability:
    sources: list[Source] = ["local"]
    missing = []
    for name, part in copy.parts():
        content = part.digest, part.length
        holders, ranks = stock.memory.get(content, (None, None))
        if part.length == 0 or (holders is not None and home in holders):
            continue
        if ranks is not None:
            elsewhere = len(ranks) > 1 or copy.rank not in ranks
            sources.append("replica" if name == "shared" and elsewhere else "peer")
        elif content in stock.durable:
            sources.append("durable")
        else:
            missing.append(name)
    if sources.count("replica") and "durable" not in sources:
        sources = ["replica"]
    return _Availability(source=max(sources, key=_FARTHEST.__getitem__), missing=tuple(missing), trust=copy.trust)


def _is_in_files(copies: list[Copy]) -> bool:
    """Return whether these copies of one key are complete in files."""
    files = {c.rank: c for c in copies if c.place == "durable"}
    return any(c.for_all for c in copies) or bool(whole_in_files(files.values()))


def _excluded(
    key: Key,
    copies: list[Copy],
    banned: frozenset[tuple[int, int]],
    trusted: tuple[int, int] | None,
    doubts: tuple[Doubt, ...],
) -> str:
    if (trusted is not None and key > trusted) or any(d.covers(key) for d in doubts):
        return "is not trusted any more"
    if key in banned:
        return "is banned, because it led to a failure before"
    if not all(c.finite for c in copies):
        return "holds values that are not finite"
    return ""


def _differing(stock: Stock, key: Key, topology: str) -> str:
    """Return why the key is corrupt, or "". Compares ranks that were equal in the newest verified key.

    A failure may come before the group has compared its newest snapshots.
    """

    def shared(of: Key) -> dict[int, StatePart]:
        return {c.rank: c.shared for c in stock.copies[of] if c.topology == topology and c.place == "memory"}

    older = (k for k in stock.copies if k < key and any(c.trust == "verified" for c in stock.copies[k]))
    verified = max((k for k in older if shared(k)), default=None)
    if verified is None or any(c.trust == "verified" for c in stock.copies[key]):
        return ""
    now = shared(key)
    digests_now: dict[str, set[str]] = {}
    for rank, part in shared(verified).items():
        if part.length and rank in now:
            digests_now.setdefault(part.digest, set()).add(now[rank].digest)
    return "differs between ranks that were equal before" if any(len(d) > 1 for d in digests_now.values()) else ""


# -- words ------------------------------------------------------------------------------------------------------------


def _choice(
    key: Key, found: dict[int, _Availability], slots: Mapping[int, str], local_world_size: int, refused: list[str]
) -> RestoreChoice:
    source = {
        s: max((found[s * local_world_size + i].source for i in range(local_world_size)), key=_FARTHEST.__getitem__)
        for s in sorted(slots)
    }
    by_source = {name: [s for s in source if source[s] == name] for name in _FARTHEST}
    origins = ", ".join(f"{_WORDS[n]}: slot{'s' * (len(s) > 1)} {_spans(s)}" for n, s in by_source.items() if s)
    newer = f"; {_first_few(refused)}" if refused else ""
    verified = all(f.trust == "verified" for f in found.values())
    return RestoreChoice(
        step=key.step,
        origin=key.origin,
        source=source,
        trust="verified" if verified else "unverified",
        reason=f"step {key.step} (from {origins}){newer}",
    )


def _nothing(stock: Stock, topology: str, refused: list[str]) -> NothingToRestore:
    others = sorted({c.topology for copies in stock.copies.values() for c in copies if c.topology != topology})
    problems = f" ({_first_few(stock.problems)})" if stock.problems else ""
    if others and not refused:
        newest = max(c.key for copies in stock.copies.values() for c in copies)
        held = f"the newest state that is held, {_key_text(newest)}, is of {_first_few(others)}"
        reason = f"{held}; this group is of {topology}"
        return NothingToRestore(reason=reason, lost=True, refused=True)
    if not stock.ever:
        reason = _first_few(refused) or "no state has been captured yet"
        return NothingToRestore(reason=f"{reason}{problems}", lost=False)
    held = _first_few(refused) or "no node has a copy any more"
    return NothingToRestore(reason=f"no state is left that all ranks could restore: {held}{problems}", lost=True)


def _key_text(key: Key) -> str:
    return f"step {key.step} captured in generation {key.origin}"


def _missing_text(missing: dict[int, tuple[str, ...]]) -> str:
    whole = "" if all(names == PART_NAMES for names in missing.values()) else " whole"
    return f"is incomplete (no{whole} copy of the state of rank{'s' * (len(missing) > 1)} {_spans(sorted(missing))})"


def _spans(numbers: list[int]) -> str:
    """Format 1, 2, 3, 7 as "1-3, 7"."""
    spans: list[list[int]] = []
    for n in numbers:
        if spans and spans[-1][-1] == n - 1:
            spans[-1].append(n)
        else:
            spans.append([n])
    return ", ".join(str(s[0]) if len(s) == 1 else f"{s[0]}-{s[-1]}" for s in spans)


def _first_few(texts: list[str]) -> str:
    shown = "; ".join(texts[:_MAX_SHOWN])
    return f"{shown}; and {len(texts) - _MAX_SHOWN} more" if len(texts) > _MAX_SHOWN else shown
