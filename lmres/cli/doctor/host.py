"""``lmres doctor`` checks of the local host: network reachability, resource limits and hardware health."""

import errno
import os
import resource
import socket
from collections.abc import Callable
from pathlib import Path
from tempfile import gettempdir

from lmres.cli.doctor.finding import CheckResult, Status
from lmres.errors import ConfigError, StoreUnavailable
from lmres.policy.schema import Policy
from lmres.rendezvous.options import parse_endpoint
from lmres.scout.health.probes.run import CHECK_CLASSES, CheckedHost, run_checks_once
from lmres.system import addresses as network
from lmres.system import cgroups, networks
from lmres.system.formatting import format_bytes

NETWORK_TIMEOUT_S = 3.0
MIN_OPEN_FILES = 4096
MIN_SHARED_BYTES = 1 << 30


def check_endpoint(endpoint: str | None, store_answers: Callable[[], bool] = lambda: False) -> CheckResult:
    """Check that the rendezvous endpoint's port is available if it is local, or reachable if it is remote.

    Args:
        endpoint: The value of ``--rdzv-endpoint``. For several endpoints separated by ``;``, the worst result is
            returned.
        store_answers: Returns whether an lmres store responds at the endpoint. Called if a local port is in use.
    """
    if not endpoint:
        return CheckResult("skip", "no endpoint given; give --rdzv-endpoint HOST:PORT to check it")
    if ";" in endpoint:
        results = [check_endpoint(part.strip(), store_answers) for part in endpoint.split(";") if part.strip()]
        return max(results, key=lambda result: ("ok", "skip", "warn", "fail").index(result.status))
    try:
        host, port = parse_endpoint(endpoint)
        addresses = network.resolve(host, timeout_s=NETWORK_TIMEOUT_S)
    except (ConfigError, StoreUnavailable) as error:
        return CheckResult("fail", str(error), "correct --rdzv-endpoint or DNS")
    label = f"{endpoint} ({', '.join(addresses)} port {port})"
    if network.is_local_endpoint(addresses, override=None):
        return _check_local_port(addresses[0], port, label, store_answers)
    try:
        socket.create_connection((addresses[0], port), timeout=NETWORK_TIMEOUT_S).close()
    except ConnectionRefusedError:
        advice = "fine if the run has not started on that host yet"
        return CheckResult("warn", f"{label} is another host; it answers, but no process listens on the port", advice)
    except OSError as error:
        advice = "check the address, the route and the firewall between the hosts"
        return CheckResult("fail", f"{label} is another host and cannot be reached: {error}", advice)
    return CheckResult("ok", f"{label} is another host, and a process listens there")


def _check_local_port(address: str, port: int, label: str, store_answers: Callable[[], bool]) -> CheckResult:
    """Check that a local port is either free or in use by an lmres store.

    Args:
        address: The local IP address to bind.
        port: The port to bind.
        label: The description of the endpoint in the result.
        store_answers: Returns whether an lmres store responds on the port.
    """
    with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_STREAM) as probe:
        # Set SO_REUSEADDR as servers do, so that connections in TIME_WAIT do not make the port look busy.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((address, port))
        except OSError as error:
            if error.errno == errno.EADDRINUSE and store_answers():
                return CheckResult("ok", f"{label} is this host, and the store of a run uses the port")
            if error.errno == errno.EADDRINUSE:
                advice = "it is not an lmres store: choose another port, or stop the process that uses it"
                return CheckResult("warn", f"{label} is this host, and the port is in use", advice)
            advice = "choose a port from 1024 to 65535"
            return CheckResult("fail", f"{label} is this host, and the port cannot be used: {error.strerror}", advice)
    return CheckResult("ok", f"{label} is this host, and the port is free")


def check_host_name(*, is_needed: bool = True) -> CheckResult:
    """Check that this host's name resolves to an address that other hosts can use. Skip unless ``is_needed``."""
    if not is_needed:
        return CheckResult("skip", "no other host can reach this endpoint")
    name = socket.gethostname()
    route_address = network.default_route_address(socket.AF_INET) or network.default_route_address(socket.AF_INET6)
    if route_address:
        advice = f"give --local-addr, here {route_address}"
    else:
        advice = "give --local-addr with an address of this host"
    try:
        addresses = network.system_lookup(name)
    except (OSError, UnicodeError) as error:
        advice = f"do not use it as endpoint; {advice}"
        return CheckResult("warn", f"the name of this host, {name}, does not resolve ({error})", advice)

    summary = f"{name} resolves to {', '.join(addresses) or 'no address'}"
    summary += f"; the default route uses {route_address or 'no address'}"
    fqdn = socket.getfqdn(name)
    if network.is_reverse_name(fqdn):
        return CheckResult("warn", f"{summary}; its full name is {fqdn}", advice)
    if not addresses or any(map(network.is_loopback, addresses)):
        advice = f"do not use the name as endpoint unless other hosts resolve it to a real address; {advice}"
        return CheckResult("warn", f"{summary}; on this host the name resolves to loopback", advice)
    return CheckResult("ok", summary)


def check_copy_network(policy: Policy | None) -> CheckResult | dict[str, CheckResult]:
    """Check that this host has an address in ``checkpoint.copy_network``. Return no result if that is not set."""
    if policy is None or policy.checkpoint.copy_network is None:
        return {}

    name = policy.checkpoint.copy_network
    address = networks.address_in_network(name)
    if address is None:
        advice = (
            "correct checkpoint.copy_network, or bring the interface up; "
            "otherwise snapshots are copied over the store's network"
        )
        return CheckResult("warn", networks.describe_missing_network(name), advice)
    return CheckResult("ok", f"snapshot copies use {address} ({name})")


def check_shared_memory(folder: Path = Path("/dev/shm")) -> CheckResult:
    """Check the size of ``/dev/shm``, through which data loaders and NCCL pass data. Containers often have 64 MiB."""
    try:
        stats = os.statvfs(folder)
    except OSError as error:
        return CheckResult("warn", f"no {folder}: {error.strerror}", "mount a tmpfs there; data loaders need it")
    size = stats.f_frsize * stats.f_blocks
    summary = f"{format_bytes(size)} in {folder}"
    if size < MIN_SHARED_BYTES:
        advice = "docker run --shm-size=16g; in Kubernetes an emptyDir with medium: Memory at /dev/shm"
        return CheckResult("warn", f"only {summary}; a data loader that needs more dies with a bus error", advice)
    return CheckResult("ok", summary)


def check_open_files() -> CheckResult:
    """Check that the soft limit on open file descriptors is at least ``MIN_OPEN_FILES``."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return CheckResult("ok", "open files in a process: no limit")
    if soft >= MIN_OPEN_FILES:
        return CheckResult("ok", f"open files in a process: {soft}")

    suggested = MIN_OPEN_FILES if hard == resource.RLIM_INFINITY else min(hard, 65536)
    return CheckResult("warn", f"at most {soft} open files in a process", f"run: ulimit -n {suggested}")


def check_process_control() -> CheckResult:
    """Check that the kernel's ptrace restrictions allow the agent to inspect hung workers."""
    scope = cgroups.read_counter(Path("/proc/sys/kernel/yama/ptrace_scope")) or 0
    if scope >= 2 and os.geteuid() != 0:
        advice = "set kernel.yama.ptrace_scope to 1, so that the agent can inspect the stacks of hung workers"
        return CheckResult("warn", f"only administrators may use ptrace (ptrace_scope {scope})", advice)
    return CheckResult("ok", f"ptrace_scope is {scope}")


_STATUS: dict[str, Status] = {"fit": "ok", "unfit": "fail", "skipped": "skip"}


def check_health(policy: Policy | None) -> dict[str, CheckResult]:
    """Run the agent's host health checks once, including the policy's health command if one is set."""
    address = (
        network.default_route_address(socket.AF_INET) or network.default_route_address(socket.AF_INET6) or "127.0.0.1"
    )
    host = CheckedHost(folder=Path(gettempdir()), address=lambda: address)

    results = {}
    for reading in run_checks_once((policy or Policy()).detection.health, host):
        check_class = CHECK_CLASSES[reading.check]
        if check_class.watches_events:  # a single run would observe nothing
            continue
        advice = check_class.advice if reading.status == "unfit" else ""
        results[f"health_{reading.check}"] = CheckResult(_STATUS[reading.status], reading.summary, advice)
    return results
