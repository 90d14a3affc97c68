"""Builds the rendezvous handler that torchrun uses, from the agent's options and policy.

Quorum mode, the metrics, the history and the webhook depend on ``lmres.rendezvous``, which therefore cannot import
them. This module imports them on demand and passes them to the handler as ``Extensions``.
"""

import logging
import os
import uuid
from dataclasses import replace
from functools import partial

from torch.distributed.elastic.rendezvous import RendezvousParameters

from lmres.errors import ConfigError
from lmres.policy.load import load_policy, resolve_webhook, unsupported_reason
from lmres.policy.schema import Policy, diff_policies, policy_to_dict
from lmres.prefix.launch_identity import current_job, current_launch
from lmres.rendezvous.agent.context import Extensions, HistorySink, MetricsSink, Notifier
from lmres.rendezvous.agent.reporting.log_output import setup_logging
from lmres.rendezvous.agent.secret import ObserverStore
from lmres.rendezvous.handler import LmresHandler
from lmres.rendezvous.options import POLL_KEY, AgentOptions, parse_options, policy_file
from lmres.rendezvous.protocol.records import RunKeys
from lmres.store.api import Store
from lmres.system import credentials
from lmres.system.addresses import default_node_id
from lmres.system.advice import option_names

log = logging.getLogger("lmres")


def make_handler(parameters: RendezvousParameters) -> LmresHandler:
    """Create the rendezvous handler from torchrun's parameters.

    Raises:
        ConfigError: If an option or the policy is invalid.
    """
    options = parse_options(
        endpoint=parameters.endpoint,
        run_id=parameters.run_id,
        min_nodes=parameters.min_nodes,
        max_nodes=parameters.max_nodes,
        local_addr=parameters.local_addr,
        config=parameters.config,
    )

    policy = None
    notes: list[str] = []
    if options.policy_path is not None:
        policy = options.effective_policy(load_policy(policy_file(options.policy_path), notes.append))
        problem = unsupported_reason(policy)
        if problem is not None:
            raise ConfigError(f"{options.policy_path}: {problem}")

    setup_logging(policy.observe.log_level if policy is not None else "info")
    for note in notes:
        log.warning("policy %s: %s", options.policy_path, note)
    if POLL_KEY in parameters.config:
        log.warning("ignoring %s: agents do not poll, the store notifies them of changes", POLL_KEY)
    is_file_store = options.endpoint != parameters.endpoint  # only a path is replaced by another endpoint
    if is_file_store and options.max_nodes > 1:
        log.warning(
            "store_type=file connects only the agents of this host; agents on other hosts would train separately and "
            "write to the same directory. For several hosts, use store_type=tcp and %s=HOST:PORT",
            option_names().endpoint,
        )

    extensions = Extensions(
        start_metrics=partial(_start_metrics, options, policy or Policy()),
        start_history=partial(_start_history, options),
        launch=current_launch(),
        job_hosts=current_job().hosts,
    )
    if policy is not None:
        warn_of_unused_settings(policy)
        extensions = replace(extensions, notifier=_start_webhook(options, policy))
    if policy is not None and policy.mode == "quorum":
        from lmres.quorum.launch import check_node_count, replica_env

        check_node_count(options, policy.quorum)
        extensions = replace(extensions, replica_env=partial(replica_env, options, policy))
    return LmresHandler(options, policy, extensions)


def _start_metrics(options: AgentOptions, policy: Policy, node_id: str, address: str) -> MetricsSink | None:
    """Start the agent's metrics exporter, or return None if neither Prometheus nor OpenTelemetry is configured.

    Args:
        options: The agent's options, which provide the run id and the allowed port range.
        policy: The policy, which provides the Prometheus port.
        node_id: The id of this node.
        address: The address of this host.
    """
    port = policy.observe.prometheus_port
    if not port and not any(name.startswith("OTEL_EXPORTER_OTLP_") for name in os.environ):
        return None
    from lmres.observer.client import Observer, RunAddress
    from lmres.observer.exporter import AgentMetrics

    def connect() -> Observer:
        run = RunAddress(options.endpoint, options.run_id, {"store_type": options.store.type})
        return Observer(run, ObserverStore(options.store, uuid.uuid4().hex))

    return AgentMetrics(
        run_id=options.run_id, node_id=node_id, port=port, address=address, ports=options.ports, connect=connect
    )


def _start_history(options: AgentOptions, directory: str, store: Store) -> HistorySink:
    from lmres.observer.client import RunAddress
    from lmres.observer.recorder import HistoryRecorder

    run = RunAddress(options.endpoint, options.run_id, {"store_type": options.store.type})
    return HistoryRecorder(run, directory, store)


def _start_webhook(options: AgentOptions, policy: Policy) -> Notifier | None:
    """Create the webhook notifier, or return None if no webhook is configured."""
    url = resolve_webhook(policy)
    if url is None:
        return None
    from lmres.observer.webhook.messages import MessageRules
    from lmres.observer.webhook.notifier import WebhookNotifier

    credentials.remember(credentials.credentials_of_setting("webhook", url))  # its variable may have any name
    rules = MessageRules(policy=policy, run_id=options.run_id, node_id=options.node_id or default_node_id())
    store = ObserverStore(options.store, uuid.uuid4().hex)
    return WebhookNotifier(url, rules, store, RunKeys(run=options.run_key).webhook_claims)


# An exact resume is impossible in quorum mode, because no replica trains the batches of a missing replica.
_UNUSED_IN_QUORUM_MODE = ("recovery.accept: mine 'exact'",)


def warn_of_unused_settings(policy: Policy) -> None:
    """Warn about non-default settings that have no effect given the policy's ``mode`` and ``workers.warm``."""
    differences = diff_policies(policy_to_dict(policy), policy_to_dict(Policy()), ("mine", "default"))
    unused_prefixes = _UNUSED_IN_QUORUM_MODE if policy.mode == "quorum" else ("quorum.",)
    unused_fields = [line.split(":")[0] for line in differences if line.startswith(unused_prefixes)]
    if policy.workers.preload and not policy.workers.warm:
        unused_fields.append("workers.preload")
    if unused_fields:
        log.warning(
            "these settings of the policy have no effect with its values of mode and workers.warm: %s",
            ", ".join(unused_fields),
        )
