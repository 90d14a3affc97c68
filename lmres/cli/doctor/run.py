"""``lmres doctor`` checks of a live run, which compare its nodes with each other and with the local host.

The checks use the records that the agents have published to the store.
"""

import socket
import statistics
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial

from lmres.cli.doctor.finding import CheckResult, run_checks
from lmres.cli.text import sanitize
from lmres.errors import ConfigError, StoreDenied, StoreError, StoreSecretMismatch
from lmres.gemini.protocol.budget import SHORTAGE_MESSAGES
from lmres.gemini.protocol.link_summary import describe_links
from lmres.gemini.vault.replication.announcer import UNREACHABLE
from lmres.observer.client import TIMEOUT_MS, NoSuchRun, Observer, RunAddress, secret_of
from lmres.observer.run import run_policy
from lmres.observer.status import NodeStatus
from lmres.policy.load import load_policy
from lmres.policy.schema import Policy, policy_digest
from lmres.rendezvous.agent.secret import ObserverStore
from lmres.rendezvous.agent.site.advice import MAX_CLOCK_DIFFERENCE_S, ports_advice
from lmres.rendezvous.protocol.records import RunConfig, VaultSummary
from lmres.rendezvous.versions import versions
from lmres.store.backends.store_type import StoreCheck, StoreType
from lmres.store.backends.table import STORE_TYPES, type_of
from lmres.system.formatting import format_bytes, join_truncated, pluralize
from lmres.system.listen import ANY_PORT

LOCAL_HOST_LABEL = "this host"
CONNECT_TIMEOUT_S = 3.0
MAX_CONNECTIONS = 100
"""Number of concurrent connection attempts, so that even a large run behind a firewall is checked in seconds."""
MAX_SLOWDOWN = 5
"""How many times slower than the median a vault may receive peer copies, which share the network with training."""


def check_run(run: RunAddress | None, policy_file: str | None) -> dict[str, CheckResult]:
    """Check a live run's versions, clocks, ports, vault memory and bandwidth, and compare its policy with a file."""
    if run is None:
        summary = "found no single run on this host; give --rdzv-endpoint and --rdzv-id of a run to compare its hosts"
        return {"run": CheckResult("skip", summary)}
    try:
        with Observer(run) as observer:
            status = observer.status()
            policy = run_policy(observer.read().view.config)
    except NoSuchRun as error:
        return {"run": CheckResult("skip", sanitize(error), "if it has started, correct --rdzv-endpoint and --rdzv-id")}

    nodes = [node for node in status.nodes if node.role != "gone"]
    clock_offsets_s = {node.node_id: node.clock_ahead_s for node in nodes if node.clock_ahead_s is not None}
    vaults = {node.node_id: node.state for node in nodes if node.state is not None}
    findings = {
        "run_versions": check_versions(nodes),
        "run_clocks": check_clocks(clock_offsets_s),
        "run_ports": check_ports(nodes),
        "run_memory": check_budgets(vaults),
        "run_bandwidth": check_bandwidth({node_id: vault.bytes_per_s for node_id, vault in vaults.items()}),
        "run_link": check_links(vaults),
    }

    detours = [f"{sanitize(node_id)}: {sanitize(vault.detour)}" for node_id, vault in vaults.items() if vault.detour]
    if detours:
        findings["run_copy_network"] = CheckResult("warn", "\n".join(detours))
    if policy_file is not None:
        findings["run_policy"] = check_same_policy(policy, policy_file)
    return findings


def is_run_private(run: RunAddress) -> bool:
    """Return whether the run is live, and no host has joined it without proving that it knows the secret."""
    with suppress(NoSuchRun, ConfigError), Observer(run) as observer:
        return observer.read().view.config is not None and secret_of(run).is_private
    return False


def is_store_reachable(run: RunAddress) -> bool:
    """Return whether an lmres store responds at the run's endpoint, even if it does not hold this run."""
    with suppress(NoSuchRun, ConfigError), Observer(run) as observer:
        observer.get(observer.keys.key(RunConfig))
        return True
    return False


def check_store_types(run: RunAddress | None) -> dict[str, CheckResult]:
    """Run the checks of the run's store type, and list those of the other types as skipped."""
    checks = {
        name: partial(_check_store, run, store_type, check)
        for store_type in STORE_TYPES.values()
        for name, check in store_type.doctor_checks().items()
    }
    return run_checks(checks)


def _check_store(run: RunAddress | None, store_type: StoreType, check: StoreCheck) -> CheckResult:
    name = store_type.name
    if run is None or type_of(run.store) is not store_type:
        return CheckResult("skip", f"no {name} given; give --rdzv-endpoint and --store-type {name} to check one")
    try:
        with closing(ObserverStore(run.store, "doctor")) as store:
            finding = check(store, f"{run.keys.base}doctor/", TIMEOUT_MS)
    except (StoreDenied, StoreSecretMismatch, ConfigError) as error:
        return CheckResult("fail", str(error), "give the same --rdzv-conf as to torchrun")
    except StoreError as error:
        remark = ", which is fine if the agents will start it" if store_type.cluster_size else ""
        return CheckResult("skip", f"{name} is not reachable{remark}: {error}")
    return CheckResult(finding.status, finding.found, finding.advice)


def check_versions(nodes: Sequence[NodeStatus]) -> CheckResult:
    """Check that all nodes and the local host have the same software versions."""
    local_versions = versions()
    mismatches: list[str] = []
    for name, version in local_versions.items():
        text = describe_differences(
            {LOCAL_HOST_LABEL: str(version), **{node.node_id: getattr(node, name) for node in nodes}}
        )
        if text:
            mismatches.append(f"{name}: {text}")

    if mismatches:
        advice = "install the same versions on all hosts; different versions may give different results or be slower"
        return CheckResult("warn", "\n".join(mismatches), advice)
    return CheckResult(
        "ok",
        f"{pluralize(len(nodes), 'node')} and {LOCAL_HOST_LABEL} have the same versions of {', '.join(local_versions)}",
    )


def describe_differences(values: Mapping[str, str]) -> str:
    """Describe which hosts have which value, or return an empty string if all non-empty values are equal."""
    hosts: dict[str, list[str]] = {}
    for host, value in values.items():
        if value:
            hosts.setdefault(value, []).append(host)
    if len(hosts) < 2:
        return ""
    return "; ".join(f"{sanitize(value)} on {sanitize(join_truncated(names, 20))}" for value, names in hosts.items())


def check_clocks(ahead_s: Mapping[str, float]) -> CheckResult:
    """Check for clock skew, given the seconds by which each node's clock is ahead of the local clock."""
    if not ahead_s:
        return CheckResult("skip", "no node has sent a heartbeat with its time")
    all_clocks = {LOCAL_HOST_LABEL: 0.0, **ahead_s}
    earliest = min(all_clocks, key=all_clocks.__getitem__)
    latest = max(all_clocks, key=all_clocks.__getitem__)
    skew_s = all_clocks[latest] - all_clocks[earliest]
    if skew_s > MAX_CLOCK_DIFFERENCE_S:
        summary = f"the clock of {sanitize(latest)} is {skew_s:.1f} s ahead of that of {sanitize(earliest)}"
        advice = "synchronize the clocks (chrony or ntpd); training continues, but logs and incidents show wrong times"
        return CheckResult("warn", summary, advice)
    clocks = f"the clocks of {pluralize(len(ahead_s), 'node')} and {LOCAL_HOST_LABEL}"
    return CheckResult("ok", f"{clocks} agree within {MAX_CLOCK_DIFFERENCE_S:g} s")


def check_ports(nodes: Sequence[NodeStatus]) -> CheckResult:
    """Check that this host can connect to every agent, and that no vault reports an unreachable peer."""
    with ThreadPoolExecutor(MAX_CONNECTIONS) as pool:
        problems = list(filter(None, pool.map(_connect_error, (node for node in nodes if node.pulse_port))))
    vault_problems = {node.node_id: node.state.problem for node in nodes if node.state is not None}
    problems += [
        f"{sanitize(node_id)}: {sanitize(problem)}"
        for node_id, problem in vault_problems.items()
        if UNREACHABLE in problem
    ]
    if problems:
        return CheckResult("fail", "\n".join(problems), ports_advice(ANY_PORT))
    return CheckResult("ok", f"this host reaches the agents of {pluralize(len(nodes), 'node')}")


def check_bandwidth(bytes_per_s: Mapping[str, int]) -> CheckResult:
    """Warn about vaults that receive peer copies much more slowly than the median.

    The check uses rates that the vaults have already measured, because a test transfer would slow down training.

    Args:
        bytes_per_s: Each vault's receive rate by node id, or 0 if it is unknown.
    """
    rates = {node_id: rate / 1e6 for node_id, rate in bytes_per_s.items() if rate}
    if not rates:
        return CheckResult(
            "skip", "no snapshot copy was large enough to measure; state that replicas share is not copied"
        )

    median_rate = statistics.median_high(rates.values())
    summary = f"vaults receive copies with {median_rate:.0f} MB/s (median of {len(rates)})"
    slow = [
        f"{sanitize(node_id)} with {rate:.0f} MB/s"
        for node_id, rate in rates.items()
        if rate * MAX_SLOWDOWN < median_rate
    ]
    if slow:
        advice = "check the links of these hosts and of their peers; checkpoint.copy_network chooses the network"
        return CheckResult("warn", f"{summary}, but {join_truncated(slow, 20)}", advice)
    return CheckResult("ok", summary)


def check_links(states: Mapping[str, VaultSummary]) -> CheckResult:
    """Name the slowest link over which a vault fetches snapshots, and warn about links that do not work."""
    links = {node_id: state.link for node_id, state in states.items() if state.link is not None}
    if not links:
        return CheckResult("skip", "no vault has fetched a snapshot from another host yet")
    state_bytes = max(state.state_bytes for state in states.values())
    summary = "\n".join(map(sanitize, describe_links(links, state_bytes)))
    if any(link.problem for link in links.values()):
        advice = "check that network and its firewall, or choose one with checkpoint.copy_network"
        return CheckResult("warn", summary, advice)
    return CheckResult("ok", summary)


def check_budgets(states: Mapping[str, VaultSummary]) -> CheckResult:
    """Check that no node's vault reports a shortage of memory for its snapshot buffers."""
    sized_vaults = {
        node_id: state for node_id, state in states.items() if state.buffers is not None and state.state_bytes
    }
    if not sized_vaults:
        return CheckResult("skip", "no vault knows the size of the training state yet")
    for shortage, text in SHORTAGE_MESSAGES.items():
        nodes = [node_id for node_id, state in sized_vaults.items() if state.lacks == shortage]
        if nodes:
            summary = f"{sanitize(join_truncated(nodes, 20))}: {text}"
            return CheckResult(
                "fail" if shortage == "state" else "warn", summary, sanitize(sized_vaults[nodes[0]].shortage)
            )
    largest = max(sized_vaults.values(), key=lambda state: state.memory_bytes)
    used = f"{format_bytes(largest.memory_bytes)} of {format_bytes(largest.memory_limit_bytes)}"
    return CheckResult("ok", f"everything fits into {pluralize(len(sized_vaults), 'vault')}; the largest uses {used}")


def _connect_error(node: NodeStatus) -> str:
    """Try a TCP connection to the node's agent. Return an error message, or an empty string on success."""
    try:
        socket.create_connection((node.address, node.pulse_port), timeout=CONNECT_TIMEOUT_S).close()
    except (OSError, OverflowError, ValueError) as error:  # the address and port from the store may be malformed
        return (
            f"{LOCAL_HOST_LABEL} cannot reach {sanitize(node.node_id)} "
            f"at {sanitize(node.address)} port {node.pulse_port}: {error}"
        )
    return ""


def _with_launch_options(local: Policy, running: Policy) -> Policy:
    """Apply to a policy file what the run's command may have overridden (see ``AgentOptions.effective_policy``)."""
    if running.checkpoint.durable.directory is not None:  # --checkpoints
        durable = replace(local.checkpoint.durable, directory=running.checkpoint.durable.directory)
        local = replace(local, checkpoint=replace(local.checkpoint, durable=durable))
    if running.only_reports:  # --report-only
        local = replace(local, detection=replace(local.detection, action="report"))
    if (local.recovery.on_no_standby, running.recovery.on_no_standby) == ("wait", "shrink"):  # an elastic range
        local = replace(local, recovery=replace(local.recovery, on_no_standby="shrink"))
    return local


def check_same_policy(policy: Policy | None, file: str) -> CheckResult:
    """Check that the local policy file matches the policy of the live run."""
    try:
        local_policy = load_policy(file)
    except ConfigError:
        return CheckResult("skip", "the policy file has errors; see the policy check")

    summary = f"{file} is the policy of the run"
    if policy is not None and (launched := _with_launch_options(local_policy, policy)) != local_policy:
        local_policy = launched
        summary += ", if the command has the same --checkpoints, --report-only and --nnodes"
    advice = "copy the file from a host of the run; an agent with another policy is refused (exit code 64)"
    if policy is None or policy_digest(policy) != policy_digest(replace(local_policy, heartbeat=policy.heartbeat)):
        return CheckResult("fail", f"{file} is not the policy of the run", advice)
    if policy.heartbeat != local_policy.heartbeat:
        summary = f"{file} is the policy of the run, except for its heartbeat"
        return CheckResult("warn", summary, f"unless the agents get lm_resiliency_heartbeat_timeout_ms, {advice}")
    return CheckResult("ok", summary)
