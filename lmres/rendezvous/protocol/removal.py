"""Remove old records, so that the store and the agents' views do not grow with the age of a run.

When a group has formed, the first decider deletes

- the plans and details of all but the newest ``KEPT_GENERATIONS`` generations, except plans that rules still ask for;
- the records of nodes that have been gone since before these generations. The operator's holds stay, and so does the
  registration of a node that is quarantined or drained. Strikes and quarantines are part of the newest plan.

The store does not report deletions. So the same transaction writes ``Removed``, which names the deleted keys, and each
agent drops them from its view. An agent that has missed one such record reads which keys are left. A plan is committed
only if ``Removed`` is unchanged, because the key of a removed plan is free again.
"""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass

from lmres.rendezvous.protocol import records
from lmres.rendezvous.protocol.groups import group_views
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.records import DETAILS, PLACES, Formed, Gone, GroupFormed, Hold, Member, Removed
from lmres.rendezvous.protocol.rounds import Requests
from lmres.rendezvous.protocol.store_cache import Displaced, StoreCache
from lmres.rendezvous.protocol.view import View
from lmres.store.api import MAX_TXN_OPS, Delete, DeletePrefix, Range, Txn

KEPT_GENERATIONS = 32
"""The store keeps plans, evidence and reports of this many generations, for ``lmres incidents``."""
KEPT_LENGTH = 16 << 20
"""It keeps fewer if their details are longer than this together, because the size of an answer is limited, and in a
large run thousands of ranks may have reported each failure."""
MAX_PATHS = MAX_TXN_OPS - 32
"""What does not fit into one transaction is removed in the next generations."""
MAX_UNANSWERED = 4
"""After so many requests in a row without an answer, a removal waits for the next generation. Or no round would end."""


@dataclass(slots=True)
class RecordRemoval:
    """One agent's part in the removal of old records: ``follow`` updates its view, and ``remove`` deletes."""

    cache: StoreCache
    _view: View | None = None
    _revision: int = 0
    _number: int = 0
    _tidied: int = 0
    """The last generation in which nothing is left to do."""
    _unanswered: int = 0

    def follow(self) -> Requests:
        """Drop what was removed since the last call. Raises Displaced if the own registration is among it."""
        view = self.cache.view
        keys = self.cache.keys
        stored = view.stored.get(keys.of(Removed))
        is_new_view = view is not self._view
        if stored is None:
            self._view = view
            self._revision = 0
            self._number = 0
            return
        if stored.revision == self._revision and not is_new_view:
            return
        removed: Removed = stored.record or Removed(number=0, generation=0, paths=())
        if not stored.problem and (is_new_view or removed.number == self._number + 1):
            paths = {keys.base + path for path in removed.paths}
            folders = tuple(path for path in paths if path.endswith("/"))
            older = (key for key, each in view.stored.items() if each.revision < stored.revision)
            deleted = {key for key in older if key in paths or key.startswith(folders)}
            for node_id in (path.removeprefix(keys.leases) for path in paths if path.startswith(keys.leases)):
                if self.cache.leases.seen(node_id).revision < stored.revision:
                    self.cache.leases.forget(node_id)
        else:
            result = yield Txn(success=(Range(prefix=keys.ctl), Range(prefix=keys.reg)))
            created = {entry.key: entry.create_revision for entries in result.reads for entry in entries}
            known = (key for key in view.stored if key.startswith((keys.ctl, keys.reg)))
            deleted = {key for key in known if key not in created or view.stored[key].created not in (0, created[key])}
            deleted |= _old_details(view, removed.generation).keys()
        if self.cache.registered and keys.of(Member, self.cache.me.node_id) in deleted:
            raise Displaced
        # The answer may be newer than the view, whose newest generation must stay complete until it has the next plan.
        view.drop(key for key in deleted if _generation_of(view.stored[key].record) not in view.in_force)
        self._view, self._revision, self._number = view, stored.revision, removed.number

    def remove(self) -> Requests:
        """Delete old records, once in each generation, if this agent is the first decider."""
        cache = self.cache
        view = self.cache.view
        newest = view.generation
        if self._tidied != newest:
            is_formed = any(own.formed(newest) for own in group_views(view))
        else:
            is_formed = False
        if not is_formed or cache.decider_index() != 0:
            return
        yield from self.follow()
        generation = _newest_old(view)
        paths = list[str]()
        if generation and self._unanswered < MAX_UNANSWERED:
            for together in (*_old_generations(view, generation), *_old_nodes(cache, generation)):
                if len(paths) + len(together) <= MAX_PATHS:
                    paths += together
        if paths := sorted(set(paths)):
            named = tuple(path.removeprefix(cache.keys.base) for path in paths)
            record = Removed(number=self._number + 1, generation=generation, paths=named)
            deletions = (DeletePrefix(prefix=p) if p.endswith("/") else Delete(key=p) for p in paths)
            # A node that was gone may just have registered again.
            compares = tuple(cache.view.unchanged(cache.keys.of(kind)) for kind in (Removed, records.RegistrationFence))
            self._unanswered += 1
            is_done = yield from cache.write(cache.put(record), *deletions, compares=compares)
            self._unanswered = 0
            if not is_done:
                return
            yield from self.follow()
        self._tidied = newest
        self._unanswered = 0


def _newest_old(view: View) -> int:
    """Return the newest generation whose details are not kept."""
    newest = view.generation
    length = 0
    lengths = Counter[int]()
    old = max(view.removed_generation, newest - KEPT_GENERATIONS)
    for stored in view.stored.values():
        if type(stored.record) in DETAILS:
            lengths[stored.record.generation] += stored.length
    for generation, of_this in sorted(lengths.items(), reverse=True):
        length += of_this
        if length > KEPT_LENGTH and generation < newest:
            return max(old, generation)
    return old


def _generation_of(record: object) -> int | None:
    """Return the generation in the key of a record, None if there is none."""
    if record and PLACES[type(record)].is_of_generation:
        return getattr(record, "generation", None)
    return None


def _old_details(view: View, generation: int) -> dict[str, str]:
    """Return the keys of the details up to this generation, each with its folder. Those in force are left out."""
    found = {}
    for key, stored in view.stored.items():
        number = _generation_of(stored.record) or 0
        if isinstance(stored.record, (*DETAILS, GroupFormed)) and number <= generation and number not in view.in_force:
            found[key] = view.keys.of(type(stored.record), number)
    return found


def _old_generations(view: View, generation: int) -> Iterator[list[str]]:
    """Yield the keys and folders of old generations. The plan of ``generation`` stays: the next one starts from it.

    Rules read some plans at any age. The first shows whether the job began from files. The one with the most steps
    shows whether the policy's rehearsal is past. A replica may still run by an old plan.
    """
    yield from ([folder] for folder in sorted(set(_old_details(view, generation).values())))
    keys = view.keys
    plans = view.plans_after(0)
    furthest = max(reversed(plans), key=lambda plan: max(plan.steps_made, plan.recovery_step), default=None)
    for plan in plans:
        if 1 < plan.generation < generation and plan is not furthest and plan.generation not in view.in_force:
            yield [keys.of_record(plan), *([keys.starts(plan.generation)] if plan.parts else [])]
    yield from ([keys.of_record(formed)] for _, formed in view.under(Formed) if formed.generation < generation)


def _old_nodes(cache: StoreCache, generation: int) -> Iterator[list[str]]:
    """Yield the keys of each node that was gone before this generation began, or that was refused before it."""
    view = cache.view
    keys = cache.keys
    plan = cache.view.newest_plan()
    before = view.revision_of(Plan, generation)
    if plan is not None:
        active = {node.node_id for node in plan.active}
    else:
        active = set()
    by_node: dict[str, list[str]] = {}
    for key, stored in view.stored.items():
        place = PLACES.get(type(stored.record))
        if place is not None and not place.is_of_generation and not isinstance(stored.record, Hold):
            for part in sorted({"node_id", "by"}.intersection(place.parts)):
                by_node.setdefault(getattr(stored.record, part), []).append(key)
    for node_id, found in sorted(by_node.items()):
        own = [keys.of(kind, node_id) for kind in (Member, Gone)]
        if own[0] not in view.stored:
            yield [key for key in found if view.mod_revision(key) < before]
        elif view.gone(node_id) is not None and view.revision_of(Gone, node_id) < before and node_id not in active:
            others = [key for key in found if key not in own][: MAX_PATHS // 2]
            lease = [keys.lease(node_id)] if cache.leases.seen(node_id).revision else []
            yield [*others, *lease, *(own if view.quarantine_reason(node_id) is None else ())]
