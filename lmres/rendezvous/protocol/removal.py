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
from lmres.store.api import MAX_TXN_OPS, Delete, DeletePrefix, Range, Txn, TxnResult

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
            deleted = _keys_under(view, paths, before_revision=stored.revision)
            self._forget_leases(paths, before_revision=stored.revision)
        else:
            result = yield Txn(success=(Range(prefix=keys.ctl), Range(prefix=keys.reg)))
            deleted = _missing_keys(view, result)
            deleted |= _old_details(view, removed.generation).keys()

        if self.cache.registered and keys.of(Member, self.cache.me.node_id) in deleted:
            raise Displaced

        # The answer may be newer than the view, whose newest generation must stay complete until it has the next plan.
        view.drop(key for key in deleted if _generation_of(view.stored[key].record) not in view.in_force)
        self._view = view
        self._revision = stored.revision
        self._number = removed.number

    def _forget_leases(self, paths: set[str], *, before_revision: int) -> None:
        """Forget the leases among the deleted ``paths``, unless they were renewed after the deletion."""
        prefix = self.cache.keys.leases
        for path in paths:
            if path.startswith(prefix):
                node_id = path.removeprefix(prefix)
                if self.cache.leases.seen(node_id).revision < before_revision:
                    self.cache.leases.forget(node_id)

    def remove(self) -> Requests:
        """Delete old records, once in each generation, if this agent is the first decider."""
        cache = self.cache
        view = cache.view
        newest_generation = view.generation
        if self._tidied == newest_generation:
            return
        is_formed = any(subview.formed(newest_generation) for subview in group_views(view))
        if not is_formed or cache.decider_index() != 0:
            return

        yield from self.follow()
        cutoff = _newest_old(view)
        paths: list[str] = []
        if cutoff and self._unanswered < MAX_UNANSWERED:
            for batch in (*_old_generations(view, cutoff), *_old_nodes(cache, cutoff)):
                if len(paths) + len(batch) <= MAX_PATHS:
                    paths += batch
        paths = sorted(set(paths))

        if paths:
            relative_paths = tuple(path.removeprefix(cache.keys.base) for path in paths)
            record = Removed(number=self._number + 1, generation=cutoff, paths=relative_paths)
            deletions = (DeletePrefix(prefix=path) if path.endswith("/") else Delete(key=path) for path in paths)
            # A node that was gone may just have registered again.
            compares = tuple(cache.view.unchanged(cache.keys.of(kind)) for kind in (Removed, records.RegistrationFence))

            self._unanswered += 1
            committed = yield from cache.write(cache.put(record), *deletions, compares=compares)
            self._unanswered = 0
            if not committed:
                return
            yield from self.follow()

        self._tidied = newest_generation
        self._unanswered = 0


def _keys_under(view: View, paths: set[str], *, before_revision: int) -> set[str]:
    """Return the view's keys that match the deleted ``paths`` and were not rewritten after the deletion."""
    prefixes = tuple(path for path in paths if path.endswith("/"))
    older_keys = (key for key, stored in view.stored.items() if stored.revision < before_revision)
    return {key for key in older_keys if key in paths or key.startswith(prefixes)}


def _missing_keys(view: View, listing: TxnResult) -> set[str]:
    """Return the view's keys that a full listing of ``ctl`` and ``reg`` shows to be deleted or recreated."""
    create_revisions = {entry.key: entry.create_revision for entries in listing.reads for entry in entries}
    prefixes = (view.keys.ctl, view.keys.reg)
    missing = set()
    for key, stored in view.stored.items():
        if not key.startswith(prefixes):
            continue
        # A record that was taken from the roster has create revision 0.
        if key not in create_revisions or stored.created not in (0, create_revisions[key]):
            missing.add(key)
    return missing


def _newest_old(view: View) -> int:
    """Return the newest generation whose details are not kept."""
    newest_generation = view.generation
    cutoff = max(view.removed_generation, newest_generation - KEPT_GENERATIONS)

    lengths = Counter[int]()
    for stored in view.stored.values():
        if type(stored.record) in DETAILS:
            lengths[stored.record.generation] += stored.length

    total_length = 0
    for generation, length in sorted(lengths.items(), reverse=True):
        total_length += length
        if total_length > KEPT_LENGTH and generation < newest_generation:
            return max(cutoff, generation)
    return cutoff


def _generation_of(record: object) -> int | None:
    """Return the generation in the key of a record, None if there is none."""
    if record and PLACES[type(record)].is_of_generation:
        return getattr(record, "generation", None)
    return None


def _old_details(view: View, generation: int) -> dict[str, str]:
    """Return the keys of the details up to this generation, each with its folder. Those in force are left out."""
    prefix_by_key = {}
    for key, stored in view.stored.items():
        record_generation = _generation_of(stored.record) or 0
        if (
            isinstance(stored.record, (*DETAILS, GroupFormed))
            and record_generation <= generation
            and record_generation not in view.in_force
        ):
            prefix_by_key[key] = view.keys.of(type(stored.record), record_generation)
    return prefix_by_key


def _old_generations(view: View, generation: int) -> Iterator[list[str]]:
    """Yield the keys and folders of old generations. The plan of ``generation`` stays: the next one starts from it.

    Rules read some plans at any age. The first shows whether the job began from files. The one with the most steps
    shows whether the policy's rehearsal is past. A replica may still run by an old plan.
    """
    for prefix in sorted(set(_old_details(view, generation).values())):
        yield [prefix]

    keys = view.keys
    plans = view.plans_after(0)
    furthest = max(reversed(plans), key=lambda plan: max(plan.steps_made, plan.recovery_step), default=None)
    for plan in plans:
        if 1 < plan.generation < generation and plan is not furthest and plan.generation not in view.in_force:
            paths = [keys.of_record(plan)]
            if plan.parts:
                paths.append(keys.starts(plan.generation))
            yield paths

    for _, formed in view.under(Formed):
        if formed.generation < generation:
            yield [keys.of_record(formed)]


def _old_nodes(cache: StoreCache, generation: int) -> Iterator[list[str]]:
    """Yield the keys of each node that was gone before this generation began, or that was refused before it."""
    view = cache.view
    keys = cache.keys
    plan = view.newest_plan()
    cutoff_revision = view.revision_of(Plan, generation)
    if plan is not None:
        active = {node.node_id for node in plan.active}
    else:
        active = set()

    keys_by_node: dict[str, list[str]] = {}
    for key, stored in view.stored.items():
        pattern = PLACES.get(type(stored.record))
        if pattern is not None and not pattern.is_of_generation and not isinstance(stored.record, Hold):
            for part in sorted({"node_id", "by"}.intersection(pattern.parts)):
                keys_by_node.setdefault(getattr(stored.record, part), []).append(key)

    for node_id, node_keys in sorted(keys_by_node.items()):
        member_key = keys.of(Member, node_id)
        if member_key not in view.stored:
            yield [key for key in node_keys if view.mod_revision(key) < cutoff_revision]
            continue
        if view.gone(node_id) is None or view.revision_of(Gone, node_id) >= cutoff_revision or node_id in active:
            continue

        registration_keys = [member_key, keys.of(Gone, node_id)]
        other_keys = [key for key in node_keys if key not in registration_keys]
        paths = other_keys[: MAX_PATHS // 2]
        if cache.leases.seen(node_id).revision:
            paths.append(keys.lease(node_id))
        if view.quarantine_reason(node_id) is None:
            paths += registration_keys
        yield paths
