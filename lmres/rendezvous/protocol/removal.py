"""Prune old records, so that the store and the agents' views do not grow with the age of a run.

After a worker group has formed, the first decider deletes:

- The plans and reports of all but the newest ``KEPT_GENERATIONS`` generations, except for plans that the planner still
  reads.
- The records of nodes that were gone before the retained generations. ``NodeOverride`` records are kept, as are the
  registrations of quarantined or drained nodes. Strikes and quarantines survive as part of the newest plan.

The store does not report deletions, so the same transaction lists the deleted keys in ``RemovedKeys``, and each agent
drops them from its view. An agent that has missed a ``RemovedKeys`` update lists the remaining keys instead. Committing
a plan requires ``RemovedKeys`` to be unchanged, because the key of a pruned plan looks unused.
"""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass

from lmres.rendezvous.protocol import records
from lmres.rendezvous.protocol.control_cycle import StoreRequests
from lmres.rendezvous.protocol.groups import group_views
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.records import (
    KEY_PATTERNS,
    PER_GENERATION_TYPES,
    Formed,
    Gone,
    GroupFormed,
    Member,
    NodeOverride,
    RemovedKeys,
)
from lmres.rendezvous.protocol.store_cache import RegistrationLost, StoreCache
from lmres.rendezvous.protocol.view import StoreView
from lmres.store.api import MAX_TXN_OPS, Delete, DeletePrefix, Range, Txn, TxnResult

KEPT_GENERATIONS = 32
"""The store keeps plans, evidence and reports of this many generations, for ``lmres incidents``."""
MAX_KEPT_CHARS = 16 << 20
"""Fewer generations are retained if their reports exceed this total length. Store responses are limited in size, and in
a large run thousands of ranks may report each failure.
"""
MAX_PATHS = MAX_TXN_OPS - 32
"""The maximum number of deletions in one transaction. The remainder is pruned in later generations."""
MAX_UNANSWERED = 4
"""After this many consecutive unanswered requests, pruning is deferred to the next generation. Otherwise, no control
cycle would ever complete.
"""


@dataclass(slots=True)
class RecordPruner:
    """Deletes old records from the store (``prune``) and drops deleted records from the view (``sync_view``)."""

    cache: StoreCache
    _view: StoreView | None = None
    _revision: int = 0
    _removal_number: int = 0
    _pruned_generation: int = 0
    """The latest generation in which pruning has completed or was skipped."""
    _unanswered: int = 0

    def sync_view(self) -> StoreRequests:
        """Drop the records that were pruned since the last call from the view.

        Raises:
            RegistrationLost: If this agent's registration was pruned.
        """
        view = self.cache.view
        keys = self.cache.keys
        stored = view.stored.get(keys.key(RemovedKeys))
        is_new_view = view is not self._view
        if stored is None:
            self._view = view
            self._revision = 0
            self._removal_number = 0
            return
        if stored.revision == self._revision and not is_new_view:
            return

        removed: RemovedKeys = stored.record or RemovedKeys(number=0, generation=0, paths=())
        if not stored.decode_error and (is_new_view or removed.number == self._removal_number + 1):
            paths = {keys.base + path for path in removed.paths}
            deleted = _keys_under(view, paths, before_revision=stored.revision)
            self._forget_leases(paths, before_revision=stored.revision)
        else:
            result = yield Txn(success=(Range(prefix=keys.ctl), Range(prefix=keys.reg)))
            deleted = _missing_keys(view, result)
            deleted |= _expired_records(view, removed.generation).keys()

        if self.cache.registered and keys.key(Member, self.cache.me.node_id) in deleted:
            raise RegistrationLost

        # The listing may be newer than the view. Keep the view's active generations intact until it has the next plan.
        view.drop(key for key in deleted if _generation_of(view.stored[key].record) not in view.active_generations)
        self._view = view
        self._revision = stored.revision
        self._removal_number = removed.number

    def _forget_leases(self, paths: set[str], *, before_revision: int) -> None:
        """Forget the leases among the deleted ``paths``, unless they were renewed after the deletion."""
        prefix = self.cache.keys.leases
        for path in paths:
            if path.startswith(prefix):
                node_id = path.removeprefix(prefix)
                if self.cache.leases.last_seen(node_id).revision < before_revision:
                    self.cache.leases.forget(node_id)

    def prune(self) -> StoreRequests:
        """Delete old records, once in each generation, if this agent is the first decider."""
        cache = self.cache
        view = cache.view
        newest_generation = view.generation
        if self._pruned_generation == newest_generation:
            return
        is_formed = any(subview.formed(newest_generation) for subview in group_views(view))
        if not is_formed or cache.decider_index() != 0:
            return

        yield from self.sync_view()
        cutoff = _cutoff_generation(view)
        paths: list[str] = []
        if cutoff and self._unanswered < MAX_UNANSWERED:
            for batch in (*_expired_generation_paths(view, cutoff), *_expired_node_keys(cache, cutoff)):
                if len(paths) + len(batch) <= MAX_PATHS:
                    paths += batch
        paths = sorted(set(paths))

        if paths:
            relative_paths = tuple(path.removeprefix(cache.keys.base) for path in paths)
            record = RemovedKeys(number=self._removal_number + 1, generation=cutoff, paths=relative_paths)
            deletions = (DeletePrefix(prefix=path) if path.endswith("/") else Delete(key=path) for path in paths)
            # A node that was gone may just have registered again.
            compares = tuple(
                cache.view.compare_unchanged(cache.keys.key(kind)) for kind in (RemovedKeys, records.RegistrationFence)
            )

            self._unanswered += 1
            committed = yield from cache.write(cache.put_op(record), *deletions, compares=compares)
            self._unanswered = 0
            if not committed:
                return
            yield from self.sync_view()

        self._pruned_generation = newest_generation
        self._unanswered = 0


def _keys_under(view: StoreView, paths: set[str], *, before_revision: int) -> set[str]:
    """Return the view's keys that match the deleted ``paths`` and were not rewritten after the deletion."""
    prefixes = tuple(path for path in paths if path.endswith("/"))
    older_keys = (key for key, stored in view.stored.items() if stored.revision < before_revision)
    return {key for key in older_keys if key in paths or key.startswith(prefixes)}


def _missing_keys(view: StoreView, listing: TxnResult) -> set[str]:
    """Return the view's keys that a full listing of ``ctl`` and ``reg`` shows to be deleted or recreated."""
    create_revisions = {entry.key: entry.create_revision for entries in listing.reads for entry in entries}
    prefixes = (view.keys.ctl, view.keys.reg)
    missing = set()
    for key, stored in view.stored.items():
        if not key.startswith(prefixes):
            continue
        # A record that was taken from the roster has create revision 0.
        if key not in create_revisions or stored.create_revision not in (0, create_revisions[key]):
            missing.add(key)
    return missing


def _cutoff_generation(view: StoreView) -> int:
    """Return the newest generation whose reports should be pruned, or 0 if there is none."""
    newest_generation = view.generation
    cutoff = max(view.removed_generation, newest_generation - KEPT_GENERATIONS)

    lengths = Counter[int]()
    for stored in view.stored.values():
        if type(stored.record) in PER_GENERATION_TYPES:
            lengths[stored.record.generation] += stored.length

    total_length = 0
    for generation, length in sorted(lengths.items(), reverse=True):
        total_length += length
        if total_length > MAX_KEPT_CHARS and generation < newest_generation:
            return max(cutoff, generation)
    return cutoff


def _generation_of(record: object) -> int | None:
    """Return the generation in the key of a record, None if there is none."""
    if record and KEY_PATTERNS[type(record)].is_per_generation:
        return getattr(record, "generation", None)
    return None


def _expired_records(view: StoreView, generation: int) -> dict[str, str]:
    """Map the key of each per-generation record up to ``generation`` to its prefix, except in active generations."""
    prefix_by_key = {}
    for key, stored in view.stored.items():
        record_generation = _generation_of(stored.record) or 0
        if (
            isinstance(stored.record, (*PER_GENERATION_TYPES, GroupFormed))
            and record_generation <= generation
            and record_generation not in view.active_generations
        ):
            prefix_by_key[key] = view.keys.key(type(stored.record), record_generation)
    return prefix_by_key


def _expired_generation_paths(view: StoreView, generation: int) -> Iterator[list[str]]:
    """Yield batches of keys and prefixes to delete for the generations up to ``generation``.

    These plans are kept:

    - The plan of ``generation``, which the next plan starts from.
    - The first plan, which shows whether the job started from a checkpoint.
    - The plan with the most steps, which shows whether the policy's rehearsal step has passed.
    - Any plan under which a replica group is still running.
    """
    for prefix in sorted(set(_expired_records(view, generation).values())):
        yield [prefix]

    keys = view.keys
    plans = view.plans_after(0)
    furthest = max(reversed(plans), key=lambda plan: max(plan.steps_made, plan.recovery_step), default=None)
    for plan in plans:
        if 1 < plan.generation < generation and plan is not furthest and plan.generation not in view.active_generations:
            paths = [keys.record_key(plan)]
            if plan.parts:
                paths.append(keys.replica_start_prefix(plan.generation))
            yield paths

    for _, formed in view.scan(Formed):
        if formed.generation < generation:
            yield [keys.record_key(formed)]


def _expired_node_keys(cache: StoreCache, generation: int) -> Iterator[list[str]]:
    """Yield a batch of keys to delete for each node that was gone or refused before ``generation`` began."""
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
        pattern = KEY_PATTERNS.get(type(stored.record))
        if pattern is not None and not pattern.is_per_generation and not isinstance(stored.record, NodeOverride):
            for part in sorted({"node_id", "by"}.intersection(pattern.parts)):
                keys_by_node.setdefault(getattr(stored.record, part), []).append(key)

    for node_id, node_keys in sorted(keys_by_node.items()):
        member_key = keys.key(Member, node_id)
        if member_key not in view.stored:
            yield [key for key in node_keys if view.mod_revision(key) < cutoff_revision]
            continue
        if view.gone(node_id) is None or view.revision_of(Gone, node_id) >= cutoff_revision or node_id in active:
            continue

        registration_keys = [member_key, keys.key(Gone, node_id)]
        other_keys = [key for key in node_keys if key not in registration_keys]
        paths = other_keys[: MAX_PATHS // 2]
        if cache.leases.last_seen(node_id).revision:
            paths.append(keys.lease(node_id))
        if view.quarantine_reason(node_id) is None:
            paths += registration_keys
        yield paths
