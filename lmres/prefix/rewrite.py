"""Change a launch of torch at its last moment, in the launcher's own process. All other settings stay."""

import argparse
import contextlib
import hashlib
import json
import os
import re
import shlex
import sys
from collections.abc import Iterator, Sequence
from dataclasses import asdict, replace

from torch.distributed.launcher.api import LaunchConfig

from lmres.errors import ConfigError
from lmres.link.environment import PTH_VARIABLE, RUN_VARIABLE, hide_bootstrap
from lmres.policy.paths import escaped
from lmres.prefix import choice
from lmres.prefix.reports import LocalRun, Request, own_folders, report
from lmres.prefix.scheduler import job_in
from lmres.rendezvous.options import STORE_KEYS
from lmres.rendezvous.torch_agent import caller_arguments, node_rank_in

_UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
"""What torchrun makes up for a run of one host."""
_NO_ENDPOINT = ("localhost:0", "127.0.0.1:29500")
"""What torchrun takes if the command names none."""
_REPLACED = frozenset({"nnodes", "standalone", "master_addr", "master_port", "training_script", "training_script_args"})


def _given(
    request: Request, config: LaunchConfig, args: argparse.Namespace | None, words: Sequence[str]
) -> choice.Rendezvous:
    """Return what the command asks for. ``args``: torchrun's, if it was used. ``words``: its command line."""
    is_default = config.rdzv_endpoint in _NO_ENDPOINT and (config.max_nodes == 1 or request.is_worker)
    endpoint = "" if is_default else config.rdzv_endpoint
    is_made_up = not endpoint and _UUID.fullmatch(config.run_id) is not None
    is_static, leaves_nodes_open, rank = config.rdzv_backend == "static", False, config.rdzv_configs.get("rank")
    if args is not None and "accelerate.commands" in sys.modules:  # it always names the machines and their ranks
        rank = args.node_rank
    elif args is not None:
        is_bare = request.is_worker or is_made_up or (is_static and not endpoint)
        leaves_nodes_open = is_bare and args.nnodes == "1:1" and not args.standalone
        if request.is_worker or not is_static:
            rank = node_rank_in(args, words, os.environ)
    return choice.Rendezvous(
        nodes=None if leaves_nodes_open else (config.min_nodes, config.max_nodes),
        backend=config.rdzv_backend,
        endpoint=endpoint,
        run_id="" if is_made_up or config.run_id == "none" else config.run_id,
        conf={key: str(value) for key, value in config.rdzv_configs.items() if (key, value) != ("timeout", 900)},
        restarts=config.max_restarts,
        node_rank=rank if config.max_nodes > 1 else None,
    )


@contextlib.contextmanager
def rewritten(request: Request, config: LaunchConfig, program: Sequence[str]) -> Iterator[None]:
    """Rewrite ``config``, and report the launch and its end. Exits with 64 if no rendezvous can be chosen."""
    before = {name: os.environ[name] for name in (RUN_VARIABLE, PTH_VARIABLE, "PYTHONPATH") if name in os.environ}
    try:
        _rewrite(request, config, program)
        yield
    except SystemExit as end:
        report(request.socket, "exit", str(end.code))
        raise
    finally:
        os.environ.update(before)  # for a later launch


def _rewrite(request: Request, config: LaunchConfig, program: Sequence[str]) -> None:
    digest = hashlib.sha256(os.fsencode("\0".join(program))).hexdigest()
    is_first = report(request.socket, "launch", f"{digest} {request.run_id or config.run_id}") != "later"
    try:
        job, given = job_in(os.environ), _given(request, config, caller_arguments(), sys.argv[1:])
        chosen = choice.choose(request, given, job, program, is_first=is_first)
        if (secret := choice.place_of_secret(chosen, job)) and choice.share_secret(secret):
            chosen = replace(chosen, conf={**chosen.conf, "secret_file": escaped(str(secret))})
        print(f"lmres run: {choice.described(chosen, job, config.nproc_per_node)}", file=sys.stderr, flush=True)
    except ConfigError as error:
        print(f"lmres: {error}", file=sys.stderr, flush=True)
        raise SystemExit(int(error.exit_code)) from error
    config.min_nodes, config.max_nodes = chosen.nodes or (1, 1)
    config.rdzv_backend, config.rdzv_endpoint, config.run_id = chosen.backend, chosen.endpoint, chosen.run_id
    config.rdzv_configs, config.max_restarts = {"timeout": 900, **chosen.conf}, chosen.restarts
    conf = {key: value for key, value in chosen.conf.items() if key in STORE_KEYS}
    report(request.socket, "run", json.dumps(asdict(LocalRun(chosen.endpoint, chosen.run_id, conf, own_folders()))))
    os.environ.pop(RUN_VARIABLE, None)
    hide_bootstrap(os.environ)
    if chosen.node_rank is not None:  # the agent cannot tell a 0 from torchrun's default
        os.environ["PET_NODE_RANK"] = str(chosen.node_rank)


def dry_run(request: Request, words: Sequence[str]) -> tuple[str, str]:
    """Return the line of choices for torchrun with these words, and the command that does the same by itself."""
    from torch.distributed import run

    parser = run.get_args_parser()
    args = parser.parse_args(words)
    filled = vars(args) | {"master_port": args.master_port or 29500}  # as torchrun does before its launch
    filled |= {"rdzv_backend": "c10d", "rdzv_endpoint": "localhost:0", "rdzv_id": "none"} if args.standalone else {}
    config, entrypoint, arguments = run.config_from_args(argparse.Namespace(**filled))
    job, given = job_in(os.environ), _given(request, config, args, words)
    chosen = choice.choose(request, given, job, [str(entrypoint), *arguments], is_first=True)
    if secret := choice.place_of_secret(chosen, job):
        chosen = replace(chosen, conf={**chosen.conf, "secret_file": escaped(str(secret))})
    options = {name: value for name, value in vars(args).items() if value != parser.get_default(name)}
    options = {"nnodes": ":".join(map(str, chosen.nodes or ())), "nproc_per_node": args.nproc_per_node} | {
        name: value for name, value in options.items() if name not in _REPLACED
    }
    options |= {"node_rank": chosen.node_rank, "max_restarts": chosen.restarts, "rdzv_backend": chosen.backend}
    options |= {"rdzv_endpoint": chosen.endpoint, "rdzv_id": chosen.run_id}
    options["rdzv_conf"] = ",".join(f"{key}={value}" for key, value in chosen.conf.items())
    flags = [
        f"--{name.replace('_', '-')}" + ("" if value is True else f"={value}")
        for name, value in options.items()
        if value is not None
    ]
    flags += ["--"] * request.is_worker  # or torchrun may take an argument of the program for an abbreviation
    command = shlex.join(["torchrun", *flags, args.training_script, *args.training_script_args])
    return choice.described(chosen, job, config.nproc_per_node), command
