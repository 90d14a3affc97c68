"""Switch a torch launch to the lmres backend, inside the launcher's process and just before its agent starts.

Only the rendezvous settings and the restart budget are changed.
"""

import argparse
import contextlib
import json
import os
import shlex
import sys
from collections.abc import Iterator, Sequence
from dataclasses import asdict, replace
from pathlib import Path

from torch.distributed.elastic.multiprocessing import SignalException
from torch.distributed.launcher.api import LaunchConfig

from lmres.errors import ConfigError, LmresError, exit_code_for_signal
from lmres.link.environment import COMMAND_ID_VARIABLE, PTH_VARIABLE, REHEARSAL_VARIABLE, RUN_VARIABLE, hide_bootstrap
from lmres.policy.messages import format_value
from lmres.policy.values import parse_number
from lmres.prefix import choice, roll_call
from lmres.prefix.choice import RendezvousChoice
from lmres.prefix.command import (
    TORCH_MASTER_PORT,
    TORCH_TIMEOUT_S,
    LaunchCommand,
    launcher_options,
    read_command,
    split_endpoint,
)
from lmres.prefix.group import is_hosted_at_endpoint
from lmres.prefix.launch_identity import record_launch
from lmres.prefix.registration import Registration
from lmres.prefix.reports import LocalRun, RunRequest, context_dirs, send_to_supervisor
from lmres.prefix.run_ids import command_digest, command_inputs, explicit_id, runs_module
from lmres.prefix.scheduler import RANK_VARIABLES, Job, detect_job
from lmres.prefix.store_vote import StoreVote
from lmres.rendezvous.options import BACKEND, DEFAULT_PORT, STORE_KEYS
from lmres.rendezvous.torch_agent import find_torchrun_args
from lmres.store.address import join_host_port
from lmres.system.addresses import is_loopback, is_loopback_host
from lmres.system.advice import record_lmres_run
from lmres.system.container import leave_exit_code
from lmres.system.user_secret import secret_dirs

_REPLACED_OPTIONS = frozenset(
    {"nnodes", "standalone", "master_addr", "master_port", "training_script", "training_script_args"}
)
_RESTORED_VARIABLES = (RUN_VARIABLE, PTH_VARIABLE, "PYTHONPATH")


@contextlib.contextmanager
def rewrite_launch(request: RunRequest, config: LaunchConfig, program: Sequence[str]) -> Iterator[None]:
    """Reconfigure a launch to use lmres, and report its start and exit to the supervisor.

    The caller runs torch's ``launch_agent`` inside this context.

    Args:
        request: The options of ``lmres run``.
        config: torch's launch configuration, which is modified in place.
        program: The worker's command line.

    Raises:
        SystemExit: If no rendezvous can be chosen. The code is 64 for a configuration error.
    """
    saved_env = {name: os.environ[name] for name in _RESTORED_VARIABLES if name in os.environ}
    is_first = send_to_supervisor(request.socket, "launch") != "again"
    record_lmres_run(os.environ, launcher_options(find_torchrun_args(), sys.argv[1:]))
    try:
        with contextlib.ExitStack() as stack:
            try:
                rendezvous = _prepare(request, config, program, stack, is_first=is_first)
            except LmresError as error:
                _print_stderr(f"lmres: {error}")
                raise SystemExit(int(error.exit_code)) from error

            _apply(rendezvous, config)
            conf = {key: value for key, value in rendezvous.conf.items() if key in STORE_KEYS}
            run = LocalRun(rendezvous.endpoint, rendezvous.run_id, conf, context_dirs(), secret_dirs())
            send_to_supervisor(request.socket, "run", json.dumps(asdict(run)))
            yield
    except SystemExit as system_exit:
        send_to_supervisor(request.socket, "exit", str(system_exit.code))
        raise
    except SignalException as error:
        send_to_supervisor(
            request.socket, "exit", str(leave_exit_code() or int(exit_code_for_signal(error.sigval.name)))
        )
        raise
    finally:
        os.environ.update(saved_env)  # for a later launch in this process


def _print_stderr(text: str) -> None:
    sys.stderr.write(f"{text}\n")  # one write, because several hosts may share the stream
    sys.stderr.flush()


def _prepare(
    request: RunRequest, config: LaunchConfig, program: Sequence[str], stack: contextlib.ExitStack, *, is_first: bool
) -> RendezvousChoice:
    """Choose the final rendezvous settings, register the launch, and print a summary.

    Args:
        request: The options of ``lmres run``.
        config: torch's original launch configuration.
        program: The worker's command line.
        stack: Keeps the launch registered until the caller closes this stack.
        is_first: Whether the wrapped command has launched no training before.
    """
    command = read_command(request, config, program, find_torchrun_args(), sys.argv[1:])
    if rehearsal_folder := os.environ.get(REHEARSAL_VARIABLE):
        from lmres.prefix.rehearsal import isolate

        request, command = isolate(request, command, Path(rehearsal_folder))
        job = Job()
    else:
        job = choice.effective_job(detect_job(os.environ), command)
    if _needs_roll_call(request, command, job) and not _all_hosts_run_same_command(
        request, command, job, config.nproc_per_node
    ):
        command = replace(command, nodes=(1, 1))

    vote = stack.enter_context(contextlib.closing(StoreVote(job, _print_stderr)))
    rendezvous = _with_reachable_endpoint(choice.choose_rendezvous(request, command, job, vote.wants_cluster), command)
    rendezvous = stack.enter_context(Registration(request, command, job, rendezvous).running())
    is_named = explicit_id(request, command) != ""
    record_launch(command.program_args, is_module=runs_module(command), is_named=is_named, is_first=is_first)

    is_group_from_command = not request.is_worker and (command.nodes is not None or rendezvous.size.total == 1)
    if is_group_from_command and not request.run_id:
        os.environ[COMMAND_ID_VARIABLE] = config.run_id
    else:
        os.environ[COMMAND_ID_VARIABLE] = ""

    _print_stderr(f"lmres run: {choice.describe_choice(rendezvous, job, config.nproc_per_node)}")
    return rendezvous


def _needs_roll_call(request: RunRequest, command: LaunchCommand, job: Job) -> bool:
    """Return whether the job has several hosts, although the command does not say how many nodes should train."""
    is_group_requested = request.is_worker or request.standbys > 0 or command.nodes is not None
    return not is_group_requested and job.count > 1 and job.tasks_per_host == 1 and bool(job.hosts)


def _all_hosts_run_same_command(request: RunRequest, command: LaunchCommand, job: Job, workers: int) -> bool:
    """Return whether all hosts of the job are launching the same command, and should therefore form one group.

    The supervisor remembers a failed roll call, so that later launches of the same command skip it.

    Args:
        request: The options of ``lmres run``.
        command: The rendezvous options of the wrapped command.
        job: The scheduler's job.
        workers: The number of workers per host.
    """
    if send_to_supervisor(request.socket, "is-alone") == "yes":
        return False
    if job.scheduler == RANK_VARIABLES and job.count == workers and is_loopback_host(job.hosts[0]):
        return False  # WORLD_SIZE counts this host's workers, not hosts

    inputs = command_inputs(command)
    del inputs["PWD"]
    settings = [
        workers,
        request.run_id,
        request.checkpoints,
        command.run_id,
        inputs,
        os.path.realpath(command.program_args[0]),
    ]

    _print_stderr(
        f"lmres: the command has no --nnodes; checking whether the other hosts of this job ({job.scheduler}) run the "
        "same command"
    )
    verdict = roll_call.compare_commands(job, command_digest([*command.program_args, json.dumps(settings)]))
    if verdict == "same":
        return True
    if verdict == "incomplete" and roll_call.is_listening(job.hosts[0], job.port):
        return True  # the other hosts formed a group earlier, and this agent was restarted

    if verdict == "incomplete":
        reason = f"not all hosts started torchrun within {roll_call.ROLL_CALL_TIMEOUT_S:.0f} s"
    else:
        reason = "the hosts have different commands or environment variables"
    advice = f"Pass --nnodes=1 to skip this check, or --nnodes={job.count} to train as one group"
    _print_stderr(f"lmres: {reason}, so this host trains alone, as it would without lmres. {advice}")
    send_to_supervisor(request.socket, "alone")
    return False


def _with_reachable_endpoint(rendezvous: RendezvousChoice, command: LaunchCommand) -> RendezvousChoice:
    """Replace a loopback endpoint on the store's host by the address through which the other hosts connect."""
    host, port = split_endpoint(rendezvous.endpoint)
    may_host = command.is_master or command.backend == "c10d"
    if not (may_host and is_hosted_at_endpoint(rendezvous.conf) and is_loopback_host(host)) or command.nodes is None:
        return rendezvous
    min_nodes, _ = command.nodes
    if min_nodes == 1:
        return rendezvous

    port = port or DEFAULT_PORT
    timeout_s = parse_number(rendezvous.conf.get("join_timeout", ""), "s") or TORCH_TIMEOUT_S
    _print_stderr(
        f"lmres: waiting up to {timeout_s:.0f} s for another of the {min_nodes} nodes to connect to port {port}"
    )
    address = roll_call.address_seen_by_peers(port, timeout_s)
    if address is None or is_loopback(address):
        return rendezvous
    return replace(rendezvous, endpoint=join_host_port(address, port))


def _apply(rendezvous: RendezvousChoice, config: LaunchConfig) -> None:
    """Write the chosen settings to ``config``, and keep child processes from inheriting the ``lmres run`` hooks."""
    config.min_nodes = rendezvous.size.training
    config.max_nodes = rendezvous.size.total
    config.rdzv_backend = BACKEND
    config.rdzv_endpoint = rendezvous.endpoint
    config.run_id = rendezvous.run_id
    config.rdzv_configs = {"timeout": TORCH_TIMEOUT_S, **rendezvous.conf}
    config.max_restarts = rendezvous.restarts

    os.environ.pop(RUN_VARIABLE, None)
    hide_bootstrap(os.environ)
    if rendezvous.node_rank is not None:
        # In the arguments alone, the agent cannot distinguish an explicit 0 from torchrun's default.
        os.environ["PET_NODE_RANK"] = str(rendezvous.node_rank)
        args = find_torchrun_args()
        if args is not None:
            args.node_rank = rendezvous.node_rank


def dry_run(request: RunRequest, argv: Sequence[str]) -> tuple[str, str]:
    """Work out how a torchrun launch with the arguments ``argv`` would be rewritten, without starting it.

    Returns:
        A one-line summary of the settings, and an equivalent torchrun command that does not need ``lmres run``.
    """
    from torch.distributed import run

    parser = run.get_args_parser()
    args = parser.parse_args(argv)
    # Apply the same defaults as torchrun does before a launch.
    effective_args = vars(args) | {"master_port": args.master_port or TORCH_MASTER_PORT}
    if args.standalone:
        effective_args |= {"rdzv_backend": "c10d", "rdzv_endpoint": "localhost:0", "rdzv_id": "none"}
    config, entrypoint, arguments = run.config_from_args(argparse.Namespace(**effective_args))

    command = read_command(request, config, [str(entrypoint), *arguments], args, argv)
    job = choice.effective_job(detect_job(os.environ), command)
    rendezvous = choice.choose_rendezvous(request, command, job, lambda _hosts, is_able: is_able)
    rendezvous = Registration(request, command, job, rendezvous).predict()

    summary = choice.describe_choice(rendezvous, job, config.nproc_per_node)
    if _needs_roll_call(request, command, job):
        summary += ". If the hosts' commands differ, each host trains alone instead"

    flags = _torchrun_flags(rendezvous, args, parser)
    if request.is_worker:
        flags.append("--")  # otherwise torchrun may mistake a program argument for an abbreviated option
    return summary, shlex.join(["torchrun", *flags, args.training_script, *args.training_script_args])


def _torchrun_flags(
    rendezvous: RendezvousChoice, args: argparse.Namespace, parser: argparse.ArgumentParser
) -> list[str]:
    """Return the torchrun flags for the chosen settings, together with the user's other non-default options."""
    for key, value in rendezvous.conf.items():
        if "," in value:
            raise ConfigError(
                f"--dry-run: {key} is {format_value(value)}, but torchrun splits its settings at every comma, so no "
                "torchrun command is equivalent. lmres run itself accepts the value; to get a command, use a path "
                "without a comma, such as a symbolic link"
            )

    non_default = {name: value for name, value in vars(args).items() if value != parser.get_default(name)}
    options = {
        "nnodes": f"{rendezvous.size.training}:{rendezvous.size.total}",
        "nproc_per_node": args.nproc_per_node,
        **{name: value for name, value in non_default.items() if name not in _REPLACED_OPTIONS},
        "node_rank": rendezvous.node_rank,
        "max_restarts": rendezvous.restarts,
        "rdzv_backend": BACKEND,
        "rdzv_endpoint": rendezvous.endpoint,
        "rdzv_id": rendezvous.run_id,
        "rdzv_conf": ",".join(f"{key}={value}" for key, value in rendezvous.conf.items()),
    }

    flags = []
    for name, value in options.items():
        flag = f"--{name.replace('_', '-')}"
        if value is True:
            flags.append(flag)
        elif value is not None:
            flags.append(f"{flag}={value}")
    return flags
