"""Choose the group size, the store endpoint and the node id for a launch.

The training group consists of the nodes that the command would have used without lmres, minus the standbys.
"""

import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TypeAlias

from lmres.errors import ConfigError
from lmres.policy.schema import Policy
from lmres.prefix.command import LaunchCommand, split_endpoint
from lmres.prefix.scheduler import Job
from lmres.prefix.torch_backends import is_etcd_backend
from lmres.rendezvous.options import BACKEND, DEFAULT_PORT
from lmres.store.address import join_host_port
from lmres.store.backends.table import CLUSTER_TYPE, requested_type
from lmres.system.addresses import default_node_id, free_port, is_loopback_host
from lmres.system.advice import option_names
from lmres.system.formatting import pluralize

_ANY_ADDRESS = ("0.0.0.0", "::")

ClusterVote: TypeAlias = Callable[[Sequence[str], bool], bool]
"""Decides whether a job runs a store cluster on these hosts. Also gets whether this host could run a member."""


@dataclass(frozen=True, slots=True)
class GroupSize:
    """The node counts of a run.

    Attributes:
        training: The number of nodes that are expected to train.
        total: The maximum number of nodes that may join, including standbys.
        elastic_min: The smallest group that may train (``elastic_min_nodes``), or None if the run is not elastic.
    """

    training: int
    total: int
    elastic_min: int | None = None


def choose_size(command: LaunchCommand, job: Job, standbys: int, policy: Policy) -> GroupSize:
    """Decide how many nodes train and how many may join.

    Args:
        command: The rendezvous options of the wrapped command.
        job: The scheduler's job.
        standbys: The value of ``--standbys``.
        policy: The run's policy.

    Raises:
        ConfigError: If all hosts would be standbys, or the command is elastic but quorum mode needs a fixed world size.
    """
    min_nodes, max_nodes = command.nodes or (job.count, job.count)
    is_elastic = min_nodes < max_nodes and command.backend not in (BACKEND, "static")
    hosts = max_nodes
    job_fits = min_nodes <= job.count <= max_nodes or (standbys and job.count > max_nodes)
    if job.count > 1 and job_fits:
        hosts = job.count
    elif min_nodes < max_nodes and not is_elastic and not standbys and command.node_rank is None:
        # torch's static rendezvous requires node ranks, so a range without them must be intended for lmres.
        return GroupSize(min_nodes, max_nodes)

    nnodes = option_names().torchrun("--nnodes")
    if standbys >= hosts:
        raise ConfigError(
            f"--standbys: found {standbys}, but the job has {pluralize(hosts, 'host')}, so none would train. Reduce "
            f"--standbys, or request more hosts from the scheduler or with {nnodes}"
        )
    if command.backend == BACKEND and not standbys:
        return GroupSize(min_nodes, max_nodes)

    training = hosts - standbys
    total = max(max_nodes, hosts)
    if not is_elastic:
        return GroupSize(training, total)
    if policy.mode != "quorum":
        return GroupSize(training, total, elastic_min=min(min_nodes, training))
    if job.count > 1 or standbys:
        return GroupSize(training, total)
    if policy.quorum.world == "dynamic":  # every node that joins becomes a replica
        return GroupSize(min_nodes, max_nodes)
    raise ConfigError(
        f"{nnodes}={min_nodes}:{max_nodes} with the {command.backend} backend is elastic, but quorum mode needs a "
        f"fixed world size. Use {nnodes}={max_nodes}, and set --standbys to the number of spare hosts"
    )


def is_loopback_or_wildcard(host: str) -> bool:
    """Return whether this is a loopback or wildcard address, or a name like ``localhost``."""
    return is_loopback_host(host) or host in _ANY_ADDRESS


def choose_endpoint(command: LaunchCommand, job: Job, total: int, vote: ClusterVote) -> str:
    """Choose the store's endpoint.

    Args:
        command: The rendezvous options of the wrapped command.
        job: The scheduler's job.
        total: The maximum number of nodes in the run.
        vote: Is asked if the job qualifies for a cluster.

    Returns:
        A single endpoint, or the endpoints of etcd members separated by semicolons.

    Raises:
        ConfigError: If the run has several nodes, and neither the command nor the scheduler names a host.
    """
    store_type = requested_type(command.conf)
    if ";" in command.endpoint or (store_type is not None and store_type.has_path_endpoint):
        return command.endpoint

    host, port = split_endpoint(command.endpoint)
    endpoint = command.endpoint
    if not host or port == 0:
        if total == 1:
            return f"127.0.0.1:{free_port()}"
        if not job.hosts:
            raise ConfigError(_missing_endpoint_message(job, total))
        host = job.hosts[0]
        port = job.port
        endpoint = join_host_port(host, port)
    elif is_loopback_or_wildcard(host) and total > 1 and job.count > 1 and job.hosts:
        host = job.hosts[0]
        endpoint = join_host_port(host, port or DEFAULT_PORT)
    elif host in _ANY_ADDRESS:
        endpoint = join_host_port("127.0.0.1", port or DEFAULT_PORT)

    members, is_able = _cluster_hosts(command, job, total)
    if members and job.has_host(host) and vote(members, is_able):
        return ";".join(join_host_port(member, port or job.port) for member in members)
    return endpoint


def standby_endpoint(command: LaunchCommand, job: Job, endpoint: str) -> str | None:
    """Move the ``tcp`` store of a run with standbys to the last pod of a Kubeflow job, so that the first can train.

    Under other schedulers the store stays on the first host, because that host also runs the job's script or launcher.
    A store elsewhere would be a second single point of failure.

    Args:
        command: The rendezvous options of the wrapped command.
        job: The scheduler's job.
        endpoint: The result of ``choose_endpoint``.

    Returns:
        The new endpoint. None if the user has placed the store, or the name of the last pod is unknown.
    """
    is_movable = is_hosted_at_endpoint(command.conf) and not is_etcd_backend(command.backend)
    if job.scheduler != "Kubeflow" or not is_movable or "is_host" in command.conf or len(job.hosts) != job.count:
        return None

    host, port = split_endpoint(endpoint)
    command_host, command_port = split_endpoint(command.endpoint)
    is_named = bool(command_host) and command_port != 0
    is_set_by_platform = command.backend == "static"  # through PET_MASTER_ADDR
    if job.count == 1 or host != job.hosts[0] or (is_named and not is_set_by_platform):
        return None
    return join_host_port(job.hosts[-1], port or DEFAULT_PORT)


def is_hosted_at_endpoint(conf: Mapping[str, str]) -> bool:
    """Return whether, with this ``--rdzv-conf``, one agent runs the store on the host that the endpoint names."""
    store_type = requested_type(conf)
    return store_type is not None and store_type.is_hosted_by_one_agent and not store_type.has_path_endpoint


def _cluster_hosts(command: LaunchCommand, job: Job, total: int) -> tuple[Sequence[str], bool]:
    """Return the hosts for the run's own store cluster, if it may have one, and whether this host can run a member."""
    store_type = requested_type(command.conf, default=CLUSTER_TYPE)
    if store_type is None or "is_host" in command.conf:
        return (), False
    if store_type.cluster_size <= len(job.hosts) <= job.count <= total:
        return job.hosts[: store_type.cluster_size], store_type.can_start_cluster()
    return (), False


def _missing_endpoint_message(job: Job, total: int) -> str:
    advice = "Set the environment variable PET_RDZV_ENDPOINT=HOST:PORT, with the same value on every host"
    if job.count > 1:
        advice = (
            f"To train together, set PET_NNODES={total} and PET_RDZV_ENDPOINT=HOST:{DEFAULT_PORT} on all hosts (with "
            "Open MPI: mpirun -N 1 --bind-to none -x NAME=VALUE). To train separately on each host, set PET_NNODES=1"
        )
    source = job.scheduler or "a scheduler"
    return f"the run has {total} hosts, but neither the command nor {source} provides a rendezvous endpoint. {advice}"


def choose_node_id(command: LaunchCommand, job: Job, endpoint: str) -> str:
    """Return a node id that is unique even if several agents share a host, or "" if the default id suffices."""
    if job.node and job.count > 1:
        return job.node

    store_host, _ = split_endpoint(endpoint)
    if job.index and job.count > 1:
        suffix = job.index
    elif command.node_rank is not None and command.backend in ("static", BACKEND):
        suffix = str(command.node_rank)
    elif is_loopback_host(store_host):
        suffix = str(os.getpid())
    else:
        return ""
    return f"{default_node_id()[-100:]}-{suffix}"
