"""Detect hosts of one launch that have chosen different runs, and would otherwise wait for each other.

Under ``lmres run`` each host derives the run id independently. Runs with different ids do not see each other's records,
so the hosts also publish their choice under a key prefix that belongs to the launch (``launch_group`` in
``--rdzv-conf``). Equal choices share one key, so the number of keys does not grow with the number of hosts.

A store can outlive a run. A different choice is therefore a conflict only if it is current: it was written after this
agent's choice, or its run still sends heartbeats and has not ended.
"""

import hashlib
import logging
import time
from dataclasses import dataclass, replace

from lmres.errors import ConfigError, RecordError, StoreError
from lmres.rendezvous.options import AgentOptions, encode_run_id
from lmres.rendezvous.protocol.codec import decode, encode
from lmres.rendezvous.protocol.joining import unequal_workers_advice
from lmres.rendezvous.protocol.plan import Plan, sanitize_text
from lmres.rendezvous.protocol.records import Finished, RunKeys
from lmres.rendezvous.protocol.view import StoreView
from lmres.store.api import ROOT, Get, Op, Put, Range, Store, Txn, TxnResult
from lmres.system.credentials import redact
from lmres.system.formatting import pluralize

log = logging.getLogger("lmres")

REQUEST_TIMEOUT_MS = 5_000
POLL_INTERVAL_S = 1.0
LINGER_POLLS = 5
"""Number of times that an agent republishes its choice after a conflict, so that slower hosts detect it too."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LaunchChoice:
    """The settings that all hosts of a launch must agree on.

    Attributes:
        run_id: The run id that the host derived.
        nodes: The value of ``--nnodes``, as ``MIN:MAX``.
        workers: The number of workers per node.
        node_id: One of the nodes that made this choice.
        arguments: A short digest of each argument of the worker's command. The plain arguments may contain secrets.
    """

    run_id: str
    nodes: str
    workers: int
    node_id: str = ""
    arguments: tuple[str, ...] = ()


def _digest(text: str, length: int) -> str:
    return hashlib.sha256(text.encode(errors="replace")).hexdigest()[:length]


class UnequalHostsCheck:
    """Ends an agent that waits in vain, because a host with another number of workers was refused.

    This needs no ``launch_group``. It applies only before the first plan, and only if the run has no spare hosts.
    """

    def __init__(self) -> None:
        self._refused_s: float | None = None

    def poll(self, view: StoreView) -> None:
        """Raise ConfigError once the refusal has stood for long enough that slower hosts have seen it too."""
        config = view.config
        if view.generation or config is None or config.min_nodes != config.max_nodes or config.elastic is not None:
            return
        refusal = next((each for each in view.refusals() if each.has_other_size), None)
        if refusal is None:
            self._refused_s = None
        elif self._refused_s is None:
            self._refused_s = time.monotonic()
        elif time.monotonic() - self._refused_s >= LINGER_POLLS * POLL_INTERVAL_S:
            raise ConfigError(sanitize_text(refusal.reason))


class LaunchCheck:
    """Compares this agent's choice with those of the other hosts, until the run has its first plan.

    Args:
        store: A connection that only this object uses.
        options: The agent's options, with a ``launch_group``.
        node_id: This node.
        workers: The number of workers on this node.
        arguments: The worker's command, without the interpreter.
    """

    def __init__(
        self, store: Store, options: AgentOptions, *, node_id: str, workers: int, arguments: tuple[str, ...]
    ) -> None:
        self._store = store
        self._arguments = arguments
        digests = tuple(_digest(argument, 4) for argument in arguments)
        common_choice = LaunchChoice(
            run_id=options.run_id,
            nodes=f"{options.min_nodes}:{options.max_nodes}",
            workers=workers,
            arguments=digests if options.same_command else (),
        )
        self._local_choice = replace(common_choice, node_id=node_id, arguments=digests)
        self._prefix = f"{ROOT}/~launch-{_digest(options.launch_group or '', 16)}/posted/"
        self._key = self._prefix + _digest(encode(common_choice), 16)
        self._revision = 0
        self._polled_s = 0.0

    def begin(self, heartbeat_interval_s: float) -> None:
        """Publish this agent's choice. Raises ConfigError if it conflicts with a current one."""
        try:
            result = self._publish()
            self._revision = result.revision
            earlier_choices = [
                choice for choice in self._other_choices(result) if self._is_running(choice, since_revision=0)
            ]
            if earlier_choices:
                time.sleep(4 * heartbeat_interval_s)
            for choice in earlier_choices:
                if self._is_running(choice, since_revision=self._revision):
                    self._raise_conflict(choice)
        except StoreError as error:
            log.warning("failed to compare this host's launch with the other hosts: %s; continuing anyway", error)

    def poll(self) -> None:
        """Raise ConfigError if another host has published a different choice since ``begin``."""
        if not self._revision or time.monotonic() - self._polled_s < POLL_INTERVAL_S:
            return
        self._polled_s = time.monotonic()
        try:
            result = self._transact(Range(prefix=self._prefix, min_mod_revision=self._revision))
        except StoreError:
            return  # The control loop reports a lasting outage.
        for choice in self._other_choices(result):
            self._raise_conflict(choice)

    def close(self) -> None:
        self._store.close()

    def _transact(self, *ops: Op) -> TxnResult:
        return self._store.transact(Txn(success=ops), timeout_ms=REQUEST_TIMEOUT_MS)

    def _publish(self) -> TxnResult:
        return self._transact(Put(key=self._key, value=encode(self._local_choice)), Range(prefix=self._prefix))

    def _other_choices(self, result: TxnResult) -> list[LaunchChoice]:
        choices = []
        for entry in result.reads[0]:
            try:
                if entry.key != self._key:
                    choices.append(decode(LaunchChoice, entry.value))
            except RecordError as error:
                log.debug("ignoring %s: %s", entry.key, error)
        return choices

    def _is_running(self, choice: LaunchChoice, *, since_revision: int) -> bool:
        """Return whether the run of this choice has not ended, and has had a heartbeat since the revision."""
        keys = RunKeys(run=encode_run_id(choice.run_id))
        result = self._transact(
            Range(prefix=keys.leases, min_mod_revision=since_revision, limit=1),
            Get(key=keys.key(Finished)),
            Range(prefix=keys.key(Plan)),
        )
        heartbeats, finished, plans = result.reads
        try:
            is_stopped = any(decode(Plan, entry.value).action == "stop" for entry in plans)
        except RecordError:
            return False  # An unreadable record does not prove a conflict.
        return bool(heartbeats) and not finished and not is_stopped

    def _raise_conflict(self, remote: LaunchChoice) -> None:
        """Keep republishing this agent's choice for the slower hosts, then raise ConfigError."""
        for _ in range(LINGER_POLLS):
            try:
                self._publish()
            except StoreError:
                break
            time.sleep(POLL_INTERVAL_S)
        raise ConfigError(sanitize_text(self._describe_conflict(remote)))

    def _describe_conflict(self, remote: LaunchChoice) -> str:
        local = self._local_choice
        if local.workers != remote.workers:
            return (
                f"this host has {pluralize(local.workers, 'worker')}, but {remote.node_id} has {remote.workers}. "
                f"{unequal_workers_advice(local.workers, remote.workers)}"
            )
        if local.nodes != remote.nodes:
            return (
                f"this host has --nnodes={local.nodes}, but {remote.node_id} has --nnodes={remote.nodes}. Give all "
                "hosts the same value, and the same --standbys"
            )

        differences = []
        if local.run_id != remote.run_id:
            differences.append(f"this host has the run id {local.run_id!r}, but {remote.node_id} has {remote.run_id!r}")
        with_digests = zip(self._arguments, local.arguments, strict=True)
        local_only = [argument for argument, digest in with_digests if digest not in remote.arguments]
        if local_only:
            argument = redact(repr(local_only[0]))
            differences.append(f"the argument {argument:.100} is not in the command of {remote.node_id}")
        elif local.arguments != remote.arguments:
            differences.append(f"the command of {remote.node_id} has different arguments")
        return (
            f"the hosts launched different runs on the same endpoint: {'; '.join(differences)}. If they should train "
            "together, give lmres run the same --id on all hosts. Otherwise give each run its own port, or --nnodes=1 "
            "(PET_NNODES=1)"
        )
