"""``lmres doctor``: check this host and the installed plugin before a run.

A check that raises an exception counts as failed. The remaining checks still run.
"""

import argparse
import os
import sys
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict

from lmres.adapters.interpose.table import OPTIONAL, TABLE
from lmres.cli.command import number_in_range
from lmres.cli.doctor import gpu, host, launch, memory, pairs, scheduler, trials
from lmres.cli.doctor.finding import CheckResult, run_checks
from lmres.cli.doctor.run import check_run, check_store_types, is_run_private, is_store_reachable
from lmres.cli.doctor.site import SiteSettings
from lmres.cli.output import CommandOutput
from lmres.cli.run_selection import DEFAULT_RUN_ID, add_run_options, resolve_rdzv_conf, resolve_run_id, select_run
from lmres.drill.cluster import exit_on_signals
from lmres.drill.gpu.assumptions.table import ASSUMPTIONS
from lmres.errors import ConfigError
from lmres.policy.load import load_policy
from lmres.policy.paths import resolve_directory
from lmres.policy.schema import Policy
from lmres.rendezvous.options import file_store_endpoint, parse_options
from lmres.rendezvous.protocol.records import MAX_SLOT
from lmres.store.backends.table import DEFAULT_TYPE, STORE_TYPES
from lmres.system.storage_url import local_directory


def render(findings: Mapping[str, CheckResult]) -> str:
    """Format the check results as a text table, with advice below each row and a final summary line."""
    width = max(map(len, findings))
    lines = []
    for name, finding in findings.items():
        summary = finding.found.replace("\n", "\n" + " " * (width + 7))
        lines.append(f"{finding.status:<4}  {name:<{width}} {summary}")
        if finding.advice:
            lines.append(f"{'':<{width + 6}} -> {finding.advice}")
    results = [finding.status for finding in findings.values()]
    lines.append(f"{len(results)} checks, {results.count('fail')} failed, {results.count('warn')} with a warning")
    return "\n".join(lines)


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the options of ``lmres doctor`` to its argument parser."""
    host_count = number_in_range(int, 1, MAX_SLOT)
    add_run_options(parser)
    # argparse validates and converts a string default just like a command-line argument.
    parser.add_argument(
        "--max-restarts", metavar="N", type=int, default=os.environ.get("PET_MAX_RESTARTS"), help="as given to torchrun"
    )
    parser.add_argument("--policy", metavar="FILE", help="policy file to check")
    parser.add_argument(
        "--hosts",
        metavar="N",
        type=host_count,
        help="test what N hosts share, and their links and GPUs; run this on each host with the same --rdzv-endpoint",
    )
    parser.add_argument(
        "--total-state-gib",
        metavar="GIB",
        type=number_in_range(float, 0.001, 1e6),
        help=(
            "total size of the model's parameters and optimizer state, to estimate the host memory for snapshots; "
            "with --gpu, to time the pinning of that memory and the exit of the workers"
        ),
    )
    parser.add_argument(
        "--sharded-over",
        metavar="HOSTS",
        type=host_count,
        help="number of hosts over which the training state is sharded (default: 1, each host has all of it)",
    )
    parser.add_argument(
        "--patches", action="store_true", help="list what lmres patches in a worker, instead of running checks"
    )
    parser.add_argument(
        "--gpu",
        action="store_true",
        help="instead of the other checks, try a recovery on all visible GPUs, and check the assumptions about them",
    )
    parser.add_argument(
        "--only",
        metavar="CHECK",
        nargs="+",
        help=f"with --gpu, run only these of {', '.join(gpu.PARTS)}, or single assumptions by their names",
    )
    parser.add_argument(
        "--trial-limit",
        metavar="SECONDS",
        type=number_in_range(float, 0, 3600, "s"),
        help=(
            f"time limit of the trial runs (default: {trials.DEFAULT_TIMEOUT_S:g}, "
            f"with --gpu {gpu.DEFAULT_TIMEOUT_S:g} for each); 0 skips them"
        ),
    )


def _run_trials(policy: Policy | None, limit_s: float | None) -> CheckResult | dict[str, CheckResult]:
    """Run the trials, or return a skipped result if they are disabled or torchelastic could not be imported."""
    if limit_s is None:
        limit_s = trials.DEFAULT_TIMEOUT_S
    if not limit_s:
        return CheckResult("skip", "the trial runs are disabled (--trial-limit 0)")
    if "torch.distributed.elastic" not in sys.modules:
        return CheckResult("skip", "the trial runs need torch.distributed.elastic; see the torch and plugin checks")
    # Deferred because it imports torch, which other commands do not need.
    from lmres.rendezvous.agent.vault_supervisor import durable_directory

    exit_on_signals()
    directory = durable_directory(policy) if policy is not None else None
    return trials.run_trials(directory, limit_s)


def _check_hosts(
    arguments: argparse.Namespace, endpoint: str | None, policy: Policy | None
) -> CheckResult | dict[str, CheckResult]:
    conf = resolve_rdzv_conf(arguments, os.environ)
    try:
        options = parse_options(
            endpoint="localhost", run_id="doctor", min_nodes=1, max_nodes=1, local_addr=None, config=conf
        )
        directory = local_directory(options.effective_policy(policy).checkpoint.durable.directory)
        if directory is not None:
            directory = resolve_directory(directory, what="the checkpoint directory")
    except ConfigError as error:
        return CheckResult("fail", str(error), "give the same --rdzv-conf as to torchrun")
    settings = SiteSettings(ports=options.ports, directory=directory, secret_file=options.store.secret_file)
    return pairs.check_hosts(endpoint, arguments.hosts, settings)


def _list_patches(output: CommandOutput) -> None:
    """Print every patch that lmres can install in a worker, for ``--patches``."""
    rows = []
    blocks = []
    for patch in TABLE:
        row = {"targets": patch.targets, "when": patch.when, "purpose": patch.purpose, "reason": patch.reason}
        rows.append({**row, "mode": patch.mode, "name": patch.name or None, "without": OPTIONAL.get(patch.name)})
        lines = [
            *patch.targets,
            f"  mode: {patch.mode}",
            f"  when: {patch.when}",
            f"  for:  {patch.purpose}",
            f"  why:  {patch.reason}",
        ]
        if patch.name:
            lines.append(f"  off:  workers.disable: [{patch.name}]. {OPTIONAL[patch.name]}")
        blocks.append("\n".join(lines))
    output.emit({"patches": rows}, "\n\n".join(blocks))


def _run_gpu_trials(arguments: argparse.Namespace) -> dict[str, CheckResult]:
    for option in ("policy", "hosts", "patches", "rdzv_endpoint", "rdzv_id"):
        if getattr(arguments, option):
            raise ConfigError(f"--{option.replace('_', '-')}: has no effect with --gpu; run lmres doctor once for each")
    if arguments.trial_limit == 0:
        raise ConfigError("--trial-limit: found 0, which would skip all trials of --gpu; give a positive time limit")
    for name in arguments.only or ():
        if name not in gpu.PARTS and name not in ASSUMPTIONS:
            raise ConfigError(f"--only: found {name!r}, expected one of {', '.join([*gpu.PARTS, *ASSUMPTIONS])}")
    exit_on_signals()
    pinned_bytes = None
    if arguments.total_state_gib is not None:
        pinned_bytes = memory.pinned_bytes(arguments.total_state_gib, arguments.sharded_over or 1)
    return gpu.run_gpu_checks(arguments.trial_limit or gpu.DEFAULT_TIMEOUT_S, pinned_bytes, arguments.only or gpu.PARTS)


def execute(arguments: argparse.Namespace, output: CommandOutput) -> int:
    """Run ``lmres doctor``, and return exit code 1 if any check failed, else 0."""
    if arguments.sharded_over and arguments.total_state_gib is None and not arguments.patches:
        raise ConfigError("--sharded-over: requires the size of the training state; give --total-state-gib too")
    if arguments.gpu:
        return _emit(_run_gpu_trials(arguments), output)
    if arguments.only:
        raise ConfigError("--only: selects among the checks of --gpu; give --gpu too")
    if arguments.patches:
        _list_patches(output)
        return 0

    endpoint = arguments.rdzv_endpoint or os.environ.get("PET_RDZV_ENDPOINT")
    run_id = resolve_run_id(arguments, os.environ)
    # Unless the command names a run, the policy may be that of the next job.
    run_policy_file = arguments.policy if endpoint or run_id else None
    store = None
    try:
        store = select_run(arguments)
        if STORE_TYPES.get(store.conf.get("store_type", "").lower(), DEFAULT_TYPE).has_path_endpoint:
            endpoint = file_store_endpoint(store.endpoint)
    except ConfigError:  # the checks of the endpoint and of the run report what is wrong
        if endpoint and run_id and store is None:
            raise
    run = store if store is not None and (run_id or store.run_id != DEFAULT_RUN_ID) else None
    if run is not None and not arguments.hosts:
        endpoint = endpoint or run.endpoint

    policy = None
    if arguments.policy is not None:
        with suppress(ConfigError):  # the policy check reports what is wrong
            policy = load_policy(arguments.policy)

    vault_bytes = memory.vault_bytes(policy, arguments.total_state_gib, arguments.sharded_over or 1)
    findings = run_checks(
        {
            "torch": launch.check_torch,
            "plugin": launch.check_plugin,
            "torchrun": launch.check_torchrun,
            "max_restarts": lambda: launch.check_max_restarts(arguments.max_restarts),
            "policy": lambda: launch.check_policy(arguments.policy),
            "frameworks": launch.check_frameworks,
            # Forks, so it must run before any check starts a thread.
            "trials": lambda: _run_trials(policy, arguments.trial_limit),
            "endpoint": lambda: host.check_endpoint(endpoint, lambda: store is not None and is_store_reachable(store)),
            "secret": lambda: launch.check_secret(
                (resolve_rdzv_conf(arguments, os.environ) if run is None else run.conf).get("secret_file"),
                endpoint,
                lambda: run is not None and is_run_private(run),
            ),
            "store": lambda: check_store_types(store),
            "host_name": lambda: host.check_host_name(is_needed=not launch.is_loopback_endpoint(endpoint)),
            "copy_network": lambda: host.check_copy_network(policy),
            "memory": lambda: memory.check_memory(policy, arguments.total_state_gib, arguments.sharded_over or 1),
            "shared_memory": host.check_shared_memory,
            "open_files": host.check_open_files,
            "process_control": host.check_process_control,
            "scheduler": lambda: scheduler.check_scheduler(policy, vault_bytes=vault_bytes),
            "health": lambda: host.check_health(policy),
            "run": lambda: check_run(run, run_policy_file),
            "hosts": lambda: _check_hosts(arguments, endpoint, policy) if arguments.hosts else {},
        }
    )
    return _emit(findings, output)


def _emit(findings: Mapping[str, CheckResult], output: CommandOutput) -> int:
    """Print the results, and return the exit code."""
    failed = any(finding.status == "fail" for finding in findings.values())
    checks = [{"check": name, **asdict(finding)} for name, finding in findings.items()]
    output.emit({"ok": not failed, "checks": checks}, render(findings))
    return 1 if failed else 0
