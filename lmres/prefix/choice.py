"""Choose the rendezvous settings for an intercepted launch.

The options of ``lmres run`` take precedence over the wrapped command, which takes precedence over the scheduler.
"""

import contextlib
import hashlib
import os
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from lmres.gemini.files import layout
from lmres.policy.load import load_policy
from lmres.policy.paths import resolve_directory
from lmres.prefix.command import LaunchCommand
from lmres.prefix.group import ClusterVote, GroupSize, choose_endpoint, choose_node_id, choose_size, standby_endpoint
from lmres.prefix.reports import RunRequest
from lmres.prefix.run_ids import checkpoint_modes, derived_id, explicit_id
from lmres.prefix.scheduler import RANK_VARIABLES, Job
from lmres.prefix.torch_backends import is_etcd_backend
from lmres.rendezvous.options import BACKEND, DEFAULT_POLICY, RDZV_CONF_KEYS, policy_file
from lmres.store.backends.table import CLUSTER_TYPE, DEFAULT_TYPE, requested_type
from lmres.system.auth import NO_SECRET
from lmres.system.formatting import pluralize
from lmres.system.storage_url import is_url

DEFAULT_RESTARTS = 100
"""Each agent's restart budget if the command sets none. These restarts are only used to resume from a saved state."""
_POLICY_KEYS = ("lm_resiliency_worker_config", "policy")


@dataclass(frozen=True, slots=True, kw_only=True)
class RendezvousChoice:
    """The torchrun settings that ``lmres run`` has chosen for a launch.

    Attributes:
        size: The node counts for ``--nnodes``.
        endpoint: The value of ``--rdzv-endpoint``.
        run_id: The value of ``--rdzv-id``.
        conf: The entries of ``--rdzv-conf``.
        restarts: The value of ``--max-restarts``.
        node_rank: The value of ``--node-rank``, if any.
        directory: The checkpoint directory that results from these settings, if any.
        mode: The policy's ``mode``.
    """

    size: GroupSize
    endpoint: str
    run_id: str
    conf: Mapping[str, str]
    restarts: int
    node_rank: int | None
    directory: str | None
    mode: str


def effective_job(job: Job, command: LaunchCommand) -> Job:
    """Return ``job``, or an empty job if it was inferred from a ``WORLD_SIZE`` that contradicts ``--nnodes``.

    Scripts use ``WORLD_SIZE`` and ``RANK`` with several meanings, so the command is more reliable.
    """
    if job.scheduler == RANK_VARIABLES and command.nodes is not None:
        _, max_nodes = command.nodes
        if max_nodes not in (1, job.count):
            return Job()
    return job


def choose_rendezvous(request: RunRequest, command: LaunchCommand, job: Job, vote: ClusterVote) -> RendezvousChoice:
    """Combine the options of ``lmres run``, the command and the scheduler's job into rendezvous settings.

    The result is preliminary: ``Registration`` may still change the run id. Raises ConfigError if the settings are
    invalid or incomplete.

    Args:
        request: The options of ``lmres run``.
        command: The rendezvous options of the wrapped command.
        job: The scheduler's job.
        vote: Decides between a store cluster and a store on one host.
    """
    if command.nodes is None and job.tasks_per_host > 1:
        command = replace(command, nodes=(1, 1))

    conf = _user_conf(request, command)
    policy = load_policy(policy_file_of(request, command))
    checkpoint_dir = conf.get("checkpoints") or policy.checkpoint.durable.directory
    if checkpoint_dir:
        checkpoint_dir = resolve_directory(checkpoint_dir, what="the checkpoint directory")

    size = choose_size(command, job, request.standbys, policy)
    endpoint = choose_endpoint(command, job, size.total, vote)
    moved = standby_endpoint(command, job, endpoint) if request.standbys else None
    if moved is not None:
        endpoint = moved
        command = replace(command, is_master=False)
    run_id = explicit_id(request, command)

    derived_conf = _store_conf(command, job, size, endpoint)
    derived_conf["restarts_without_state"] = str(command.restarts)
    if size.elastic_min is not None:
        derived_conf["elastic_min_nodes"] = str(size.elastic_min)
        derived_conf["elastic_standbys"] = str(request.standbys)
    if checkpoint_dir and not run_id:
        derived_conf["check_identity"] = "true"
    if command.nodes is None and size.total > 1 and not (request.is_worker and run_id):
        derived_conf["same_command"] = "true"

    node_rank = command.node_rank
    has_task_index = job.count > 1 and job.index.isdecimal()
    if not node_rank and size.total > 1 and has_task_index and not command.endpoint:
        node_rank = int(job.index)
    # The command's own rank is kept, because its program may connect to the master's host on any port.
    may_choose_standbys = moved is not None or (command.node_rank is None and size.training < size.total)
    if may_choose_standbys and node_rank is not None and "store_type" not in derived_conf:
        derived_conf["hold_back_store_host"] = "true"

    return RendezvousChoice(
        size=size,
        endpoint=endpoint,
        run_id=run_id or derived_id(command, job, size.total, checkpoint_dir),
        conf=conf | {key: value for key, value in derived_conf.items() if key not in conf},
        restarts=command.restarts or DEFAULT_RESTARTS,
        node_rank=node_rank,
        directory=checkpoint_dir,
        mode=policy.mode,
    )


def _user_conf(request: RunRequest, command: LaunchCommand) -> dict[str, str]:
    """Return the ``--rdzv-conf`` entries that come from the command and from the options of ``lmres run``."""
    conf = {key: value for key, value in command.conf.items() if key in RDZV_CONF_KEYS or command.backend == BACKEND}
    if request.policy is not None or conf.keys().isdisjoint(_POLICY_KEYS):
        conf.pop("lm_resiliency_worker_config", None)
        conf["policy"] = request.policy or DEFAULT_POLICY
    if request.checkpoints is not None:
        conf["checkpoints"] = request.checkpoints
    if request.report_only:
        conf["report_only"] = "true"
    if request.is_worker:
        conf["slot_variables"] = "true"
    if command.backend == "static" and "timeout" in conf:  # the static backend uses it as the join timeout
        conf.setdefault("join_timeout", conf["timeout"])
    return conf


def _store_conf(command: LaunchCommand, job: Job, size: GroupSize, endpoint: str) -> dict[str, str]:
    """Derive the ``--rdzv-conf`` entries for the store, the node id, the master port and the launch group.

    Args:
        command: The rendezvous options of the wrapped command.
        job: The scheduler's job.
        size: The chosen node counts.
        endpoint: The chosen store endpoint, or etcd endpoints separated by semicolons.
    """
    conf = {}
    store_type = requested_type(command.conf)
    has_store_service = is_etcd_backend(command.backend) or (
        store_type is not None and not store_type.is_hosted_by_one_agent
    )
    if ";" in endpoint or has_store_service:
        conf["store_type"] = command.conf.get("store_type", CLUSTER_TYPE.name)
    elif command.is_master:
        conf["is_host"] = "true"

    if size.total > 1:
        node_id = choose_node_id(command, job, endpoint)
        if node_id:
            conf["node_id"] = node_id
    if command.backend == BACKEND:
        return conf

    if not command.endpoint and size.total > 1:
        conf["master_port"] = str(job.port)
    elif command.port is not None and not has_store_service:
        conf["master_port"] = str(command.port)

    is_shared_service = has_store_service or ";" in command.endpoint
    if command.run_id or not is_shared_service:  # on a shared store, only a run id distinguishes unrelated jobs
        conf["launch_group"] = hashlib.sha256(os.fsencode(command.run_id)).hexdigest()[:8]
    return conf


def _policy_path(conf: Mapping[str, str]) -> str:
    return next(conf[key] for key in _POLICY_KEYS if key in conf)


def policy_file_of(request: RunRequest, command: LaunchCommand) -> str | None:
    """Return the policy file that a launch would use, or None for the default policy."""
    return policy_file(_policy_path(_user_conf(request, command)))


def _describe_secret(rendezvous: RendezvousChoice) -> str:
    """Describe the user's choice. Without one, only the agent finds out whether the run has a secret, and logs that."""
    file = rendezvous.conf.get("secret_file")
    if file is None:
        return ""
    return "no secret" if file.lower() == NO_SECRET else f"secret {file}"


def describe_choice(rendezvous: RendezvousChoice, job: Job, workers: int) -> str:
    """Summarize the chosen settings in one line for the user. ``workers`` is the number of workers per host."""
    size = rendezvous.size
    conf = rendezvous.conf
    name = f"run {rendezvous.run_id}"
    if job.scheduler:
        name += f" of {job.scheduler}"

    hosts = f"{pluralize(size.training, 'host')} with {pluralize(workers, 'worker')}"
    if size.training > 1:
        hosts += " each"
    standbys = size.total - size.training
    if size.elastic_min is not None:
        hosts += f" (elastic, at least {size.elastic_min})"
        standbys = int(conf["elastic_standbys"])

    restarts = pluralize(rendezvous.restarts, "restart")
    if conf["restarts_without_state"] == "0":
        restarts += " from a saved state"

    parts = (
        name,
        hosts,
        pluralize(standbys, "standby"),
        f"store {conf.get('store_type', DEFAULT_TYPE.name)} at {rendezvous.endpoint}",
        f"policy {_policy_path(conf)}",
        f"checkpoints in {rendezvous.directory}" if rendezvous.directory else "no checkpoint directory",
        restarts,
        _describe_secret(rendezvous),
    )
    line = ", ".join(filter(None, parts))

    if size.total == 1 and job.count > 1:
        line += f". It trains separately from the {pluralize(job.count - 1, 'other task')} of this job"
    if advice := _unused_checkpoints_advice(rendezvous):
        line += f". {advice}"
    return line


def _unused_checkpoints_advice(rendezvous: RendezvousChoice) -> str:
    """If this job will use none of the directory's checkpoints, say what happens instead. Buckets are not checked."""
    folder = rendezvous.directory
    if not folder or is_url(folder):
        return ""
    modes = checkpoint_modes(folder, rendezvous.run_id)
    if rendezvous.mode in modes:
        return ""
    if modes:
        return (
            "It cannot start, because this run's checkpoints were written in another mode. To continue from them, set"
            f" 'mode: {modes[0]}' in the policy; to train from the beginning, pass another --id"
        )
    with contextlib.suppress(OSError):  # the agent reports a directory that cannot be used
        steps = Path(folder).glob("*/step-*-g*")
        if any(path.parent != layout.run_folder(Path(folder), layout.ENABLE_RUN_ID) for path in steps):
            return (
                "It begins at step 0. To continue an earlier run instead, pass its --id (see 'lmres checkpoints list')"
            )
    return ""
