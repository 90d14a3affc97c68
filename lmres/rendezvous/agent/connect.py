"""Connect this agent to the run's store, and start the store if this host is an endpoint.

The store's type does both (``lmres.store.backends``). An unrelated service at the endpoint is a configuration error.
"""

import uuid
from pathlib import Path

from lmres.rendezvous.agent.secret import choose_secret, sealed_key
from lmres.rendezvous.options import AgentOptions
from lmres.store.backends.table import type_of
from lmres.store.connection import ConnectRequest
from lmres.store.connection import StoreConnection as StoreConnection  # noqa: PLC0414 (re-exported)
from lmres.store.run_secret import SecretChoice
from lmres.system.addresses import current_addresses
from lmres.system.auth import read_secret


def new_incarnation() -> str:
    """Return a random id for one registration of an agent."""
    return uuid.uuid4().hex[:16]


def _listed_hosts(options: AgentOptions, job_hosts: tuple[str, ...]) -> tuple[str, ...]:
    """Return the job's hosts if every agent of the run must connect from an address of one of them, or else none.

    A run with more places than its job has hosts expects agents from other jobs. If the endpoint is on a second
    network, agents connect from addresses to which their names do not resolve.
    """
    if len(job_hosts) < options.max_nodes:
        return ()
    if options.host in job_hosts or set(current_addresses(options.host)) & set(current_addresses(job_hosts[0])):
        return job_hosts
    return ()


def connect(
    options: AgentOptions,
    *,
    client_id: str,
    state_dir: Path,
    heartbeat_timeout_s: float | None,
    secrets: SecretChoice | None = None,
    job_hosts: tuple[str, ...] = (),
) -> StoreConnection:
    """Connect to the run's store, starting it first if this host must host it.

    Args:
        options: The agent's launch options.
        client_id: The id by which the store identifies this client.
        state_dir: The directory for the files of a store that is started here.
        heartbeat_timeout_s: The lease timeout, or None if this process sends no heartbeats to the store.
        secrets: The secrets to use. By default, those of a run without a checkpoint directory.
        job_hosts: The hosts that the scheduler lists for this job, if any.

    Raises:
        ConfigError: If the secret is unusable or rejected, or another program occupies the endpoint.
        StoreLost: If the store does not respond in time.
    """
    if secrets is None:
        secrets = choose_secret(options.store, max_nodes=options.max_nodes)
    request = ConnectRequest(
        store=options.store,
        endpoint=options.endpoint,
        client_id=client_id,
        state_dir=state_dir,
        secrets=secrets,
        secret=read_secret(secrets.own),  # Validate the secret before starting any process.
        sealed_key=sealed_key(options.store),
        hosting_options=dict(options.hosting_options),
        is_host=options.is_host,
        local_addr=options.local_addr,
        launch_group=options.launch_group,
        listed_hosts=_listed_hosts(options, job_hosts) if secrets.user_files else (),
        max_nodes=options.max_nodes,
        timeout_s=options.timeout_s,
        join_timeout_s=options.join_timeout_s,
        read_timeout_s=options.read_timeout_s,
        heartbeat_timeout_s=heartbeat_timeout_s,
    )
    return type_of(options.store).connect(request)
