"""The agent's side of ``mode: quorum``: validates the node count and builds the workers' environment."""

from dataclasses import replace

import msgspec

from lmres.errors import ConfigError
from lmres.link.environment import REPLICA_VARIABLE
from lmres.policy.paths import escape_dollars
from lmres.policy.schema import Policy, Quorum
from lmres.quorum.collectives.direct_link import HealAddresses
from lmres.quorum.endpoint import ENDPOINT_ENV, HEAL_ADDRESSES_ENV, RUN_ID_ENV, ReplicaSettings
from lmres.quorum.lighthouse.client import CONF_ENV, LOCAL_ADDR_ENV
from lmres.quorum.versions import VERSION_ENV, ReplicaVersion
from lmres.rendezvous.options import PATH_KEYS, AgentOptions
from lmres.rendezvous.protocol.plan import Plan
from lmres.store.address import StoreAddress
from lmres.system.advice import option_names
from lmres.system.auth import NO_SECRET
from lmres.system.listen import ANY_PORT
from lmres.system.networks import address_in_network

_ATTACH_FUNCTION = "lmres.quorum.transparent.worker:attach"
"""The workers' entry point. It is not imported here, so that the agent does not depend on torch's internals."""


def check_node_count(options: AgentOptions, quorum: Quorum) -> None:
    """Raise ConfigError if the run's node counts are incompatible with the policy's quorum settings."""
    min_nodes = options.min_nodes
    replica_nodes = quorum.replica_nodes
    if options.elastic_min_nodes is not None:
        raise ConfigError("elastic_min_nodes needs mode: restart. In quorum mode, use quorum.world: dynamic instead")
    nnodes = option_names().torchrun("--nnodes")
    if min_nodes % replica_nodes:
        raise ConfigError(
            f"{nnodes}: found {min_nodes} as the minimum; expected a multiple of quorum.replica_nodes ({replica_nodes})"
        )

    max_active_nodes = min_nodes if quorum.world == "fixed" else options.max_nodes
    max_replicas = max_active_nodes // replica_nodes
    if quorum.min_replicas > max_replicas:
        raise ConfigError(
            f"quorum.min_replicas: found {quorum.min_replicas}, but {nnodes} allows at most {max_replicas}"
        )


def _heal_addresses(options: AgentOptions, policy: Policy, address: str, others: tuple[str, ...]) -> HealAddresses:
    network = policy.checkpoint.copy_network
    if network is not None:
        chosen = address_in_network(network)
        others = () if chosen is None else (chosen,)
    return HealAddresses(main=address, others=others, is_chosen=network is not None, ports=options.ports)


def replica_env(
    options: AgentOptions,
    policy: Policy,
    store: StoreAddress,
    address: str,
    plan: Plan,
    other_addresses: tuple[str, ...] = (),
) -> dict[str, str]:
    """Return the environment variables that configure a group's workers as one replica.

    Args:
        options: The agent's options.
        policy: The run's policy.
        store: The run's store, with the secret that the run has.
        address: The address at which other replicas reach this host.
        plan: The sub-plan that starts the group.
        other_addresses: The host's further addresses, among which healing chooses the fastest link.
    """
    options = replace(options, store=store)
    quorum = policy.quorum
    version = ReplicaVersion(
        number=plan.code_version.number,
        from_step=plan.code_version.from_step,
        trial_until_step=plan.trial.until_step if plan.trial is not None else 0,
        is_rollback=plan.rejected_code is not None,
        group=plan.group or 0,
        generation=plan.generation,
    )
    env = {
        VERSION_ENV: msgspec.json.encode(version).decode(),
        HEAL_ADDRESSES_ENV: msgspec.json.encode(_heal_addresses(options, policy, address, other_addresses)).decode(),
    }
    # The program enters its training loop from the beginning.
    step_zero_env = {"LMRES_RESUME_STEP": "0", "LM_RESILIENCY_TORCHRUN_CHECKPOINT_STEP": "0"}
    if quorum.world == "dynamic":
        return {
            **env,
            **step_zero_env,
            ENDPOINT_ENV: options.endpoint,
            CONF_ENV: replica_rdzv_conf(options),
            LOCAL_ADDR_ENV: address,
            RUN_ID_ENV: options.run_id,
            "REPLICA_GROUP_ID": str(version.group),
            "NUM_REPLICA_GROUPS": str(options.max_nodes // quorum.replica_nodes),
        }

    policy = replace(policy, observe=replace(policy.observe, webhook=None))  # the webhook URL may be a secret
    settings = ReplicaSettings(options.run_key, options.store, address, options.ports, policy)
    env[REPLICA_VARIABLE] = f"{_ATTACH_FUNCTION} {msgspec.json.encode(settings).decode()}"
    return {**env, **step_zero_env}


def replica_rdzv_conf(options: AgentOptions) -> str:
    """Return the ``--rdzv-conf`` for the workers of a program that uses ``lmres.quorum``."""
    conf = {**options.store.rdzv_conf, "is_host": "false", "read_timeout": str(options.read_timeout_s)}
    conf.setdefault("secret_file", NO_SECRET)
    if options.ports != ANY_PORT:
        conf["ports"] = "{}-{}".format(*options.ports)
    for key, value in conf.items():
        if key in PATH_KEYS:
            conf[key] = escape_dollars(value)
    return ",".join(f"{key}={value}" for key, value in conf.items())
