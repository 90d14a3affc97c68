"""What an agent in ``mode: quorum`` checks before it joins, and what it passes to its workers."""

from __future__ import annotations

from lmres.errors import ConfigError
from lmres.link.environment import REPLICA_VARIABLE
from lmres.policy.paths import escaped
from lmres.policy.schema import Policy, Quorum
from lmres.quorum.corruption.search import SearchSettings
from lmres.quorum.endpoint import ENDPOINT, RUN
from lmres.quorum.lighthouse.address import ADDRESS
from lmres.quorum.lighthouse.client import CONF
from lmres.quorum.transparent.worker import ReplicaSettings
from lmres.rendezvous.options import PATH_KEYS, AgentOptions
from lmres.system.listen import ANY


def check_nodes(options: AgentOptions, quorum: Quorum) -> None:
    """Raise ConfigError if the policy needs other numbers of nodes than those of the run."""
    nodes, size = options.min_nodes, quorum.replica_nodes
    if nodes % size:
        raise ConfigError(
            f"--nnodes: found {nodes} as the least number, which is no multiple of quorum.replica_nodes ({size})"
        )
    most = (nodes if quorum.world == "fixed" else options.max_nodes) // size
    if quorum.min_replicas > most:
        raise ConfigError(f"quorum.min_replicas: found {quorum.min_replicas}, but --nnodes allows at most {most}")


def replica_env(options: AgentOptions, policy: Policy, address: str, group: int) -> dict[str, str]:
    """Return the variables that make the workers of this group one replica. ``address``: that of this host."""
    quorum = policy.quorum
    first = dict.fromkeys(("LMRES_RESUME_STEP", "LM_RESILIENCY_TORCHRUN_CHECKPOINT_STEP"), "0")  # the loop begins anew
    if quorum.world == "dynamic":
        return first | {
            ENDPOINT: options.endpoint,
            CONF: conf_of_replicas(options),
            ADDRESS: address,
            RUN: options.run_id,
            "REPLICA_GROUP_ID": str(group),
            "NUM_REPLICA_GROUPS": str(options.max_nodes // quorum.replica_nodes),
        }
    settings = ReplicaSettings(
        run=options.run_key,
        nodes=quorum.replica_nodes,
        store=options.store,
        address=address,
        ports=options.ports,
        least=quorum.min_replicas,
        algorithm=quorum.algorithm,
        sync_every=quorum.sync_every,
        backend=quorum.backend,
        timeout_s=policy.heartbeat.timeout_s,
        adapter=policy.adapter,
        log_level=policy.observe.log_level,
        search=SearchSettings.of(policy),
    )
    starts_itself = policy.workers.resume == "env"  # only then the program may know the stored step
    return {REPLICA_VARIABLE: settings.encode(), **({} if starts_itself else first)}


def conf_of_replicas(options: AgentOptions) -> str:
    """Return the ``--rdzv-conf`` for the workers of a program that uses ``lmres.quorum``."""
    conf = {**options.store.conf, "is_host": "false", "read_timeout": str(options.read_timeout_s)}
    if options.ports != ANY:
        conf["ports"] = "{}-{}".format(*options.ports)
    return ",".join(f"{key}={escaped(value) if key in PATH_KEYS else value}" for key, value in conf.items())
