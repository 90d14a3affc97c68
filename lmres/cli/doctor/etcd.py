"""Find an etcd that does not compact its history. Each heartbeat adds to it, until etcd refuses all writes.

No request returns etcd's settings. But it cancels a watch that begins before its last compaction (``compact_revision``
in ``WatchResponse`` of its API), and the client reports that as a possible change. So a watch from the first revision,
of keys that nobody writes, ends early only if etcd has compacted.
"""

from __future__ import annotations

from contextlib import closing

from lmres.cli.doctor.finding import CheckResult
from lmres.errors import ConfigError, StoreDenied, StoreError
from lmres.observer.client import TIMEOUT_MS, RunAddress
from lmres.store.api import Get, Txn
from lmres.store.open import open_store

WATCH_MS = 2_000
"""etcd looks at such a watch every 100 ms."""


def check_compaction(run: RunAddress | None) -> CheckResult:
    if run is None or run.store.type != "etcd":
        return CheckResult("skip", "no etcd given; give --rdzv-endpoint and --store-type etcd to check one")
    unused = f"{run.keys.base}doctor/"
    try:
        with closing(open_store(run.store, client_id="doctor", role="observer")) as store:
            revision = store.transact(Txn(success=(Get(key=unused),)), timeout_ms=TIMEOUT_MS).revision
            has_compacted = store.wait((unused,), after_revision=0, timeout_ms=WATCH_MS)
    except (StoreDenied, ConfigError) as error:
        return CheckResult("fail", str(error), "give the same --rdzv-conf as to torchrun")
    except StoreError as error:
        return CheckResult("skip", f"no etcd answers, which is fine if the agents are to start it: {error}")
    if has_compacted:
        return CheckResult("ok", f"etcd has compacted its history (it is at revision {revision})")
    return CheckResult(
        "warn",
        f"etcd has never compacted its history (it is at revision {revision}); a long run would fill it",
        "start etcd with --auto-compaction-retention=5m; one that has it, or that agents started, is just too young",
    )
