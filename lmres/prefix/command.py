"""Extract the rendezvous options of a torch launch, and distinguish the user's values from torchrun's defaults."""

import argparse
import os
import re
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from torch.distributed.launcher.api import LaunchConfig

from lmres.prefix.reports import RunRequest
from lmres.rendezvous.torch_agent import node_rank_from_args
from lmres.store.address import join_host_port
from lmres.system.addresses import is_loopback_host

TORCH_TIMEOUT_S = 900
TORCH_MASTER_PORT = 29500
_UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
"""Matches the run id that torchrun generates for a single-host run."""
_STANDALONE_ENDPOINT = "localhost:0"
_DEFAULT_ENDPOINTS = (_STANDALONE_ENDPOINT, f"127.0.0.1:{TORCH_MASTER_PORT}")


@dataclass(frozen=True, slots=True, kw_only=True)
class LaunchCommand:
    """The rendezvous options of the wrapped command. An option that the user did not set is None or "".

    Attributes:
        nodes: The minimum and maximum of ``--nnodes``.
        port: The port on which torchrun would have served a ``TCPStore``.
        conf: The entries of ``--rdzv-conf``.
        restarts: The value of ``--max-restarts``.
        is_master: Whether a static rendezvous would have made this host serve that store, regardless of its address.
        program: The worker's command line.
    """

    nodes: tuple[int, int] | None
    backend: str
    endpoint: str
    port: int | None
    run_id: str
    conf: Mapping[str, str]
    restarts: int
    node_rank: int | None
    is_master: bool
    program: Sequence[str]

    @property
    def program_args(self) -> list[str]:
        """The worker's command without the interpreter, whose path may differ between hosts."""
        program = list(self.program)
        if program[1:3] == ["-u", "-m"] and len(program) > 3:
            return program[3:]
        if program[1:2] == ["-u"] and len(program) > 2:
            return program[2:]
        return program


def split_endpoint(endpoint: str) -> tuple[str, int | None]:
    """Return the host and the port of ``HOST[:PORT]``."""
    host, colon, port = endpoint.rpartition(":")
    if colon and re.fullmatch(r"[0-9]{1,5}", port):
        return host.strip("[]"), int(port)
    return endpoint.strip("[]"), None


def read_command(
    request: RunRequest,
    config: LaunchConfig,
    program: Sequence[str],
    args: argparse.Namespace | None,
    argv: Sequence[str],
) -> LaunchCommand:
    """Extract the rendezvous options that the user specified for a launch.

    Args:
        request: The options of ``lmres run``.
        config: The configuration that torch is about to launch.
        program: The worker's command line.
        args: torchrun's parsed arguments, or None if the launch did not come through torchrun.
        argv: torchrun's raw arguments.
    """
    chosen_endpoint = _chosen_endpoint(config)
    endpoint = chosen_endpoint
    if endpoint in _DEFAULT_ENDPOINTS and (config.max_nodes == 1 or request.is_worker):
        endpoint = ""
    is_standalone = config.rdzv_endpoint == _STANDALONE_ENDPOINT  # even if other hosts join, each draws its own id
    has_generated_id = (is_standalone or not endpoint) and _UUID.fullmatch(config.run_id) is not None
    is_static = config.rdzv_backend == "static"

    nodes: tuple[int, int] | None = (config.min_nodes, config.max_nodes)
    rank = config.rdzv_configs.get("rank")
    if args is not None and "accelerate.commands" in sys.modules:  # accelerate always sets the node count and rank
        rank = args.node_rank
    elif args is not None:
        has_default_rendezvous = request.is_worker or has_generated_id or (is_static and not endpoint)
        if has_default_rendezvous and not _specifies_nnodes(args, argv):
            nodes = None
        rank = node_rank_from_args(args, argv, os.environ)
        is_fixed_size = config.min_nodes == config.max_nodes
        if rank is None and is_static and is_fixed_size and not args.rdzv_endpoint and not request.is_worker:
            rank = 0  # with --master-addr, the first host often leaves out --node-rank

    conf = {key: str(value) for key, value in config.rdzv_configs.items()}
    if conf.get("timeout") == str(TORCH_TIMEOUT_S):
        del conf["timeout"]

    run_id = config.run_id
    if has_generated_id or run_id == "none":
        run_id = ""

    _, port = split_endpoint(chosen_endpoint)
    if is_static and port and endpoint.count(":") > 1 and ";" not in endpoint:
        endpoint = join_host_port(split_endpoint(endpoint)[0], port)  # torchrun puts no IPv6 address in brackets
    return LaunchCommand(
        nodes=nodes,
        backend=config.rdzv_backend,
        endpoint=endpoint,
        port=port or None,
        run_id=run_id,
        conf=conf,
        restarts=config.max_restarts,
        node_rank=rank if config.max_nodes > 1 else None,
        is_master=is_static and bool(endpoint) and (rank == 0 or nodes == (1, 1)),
        program=program,
    )


def _chosen_endpoint(config: LaunchConfig) -> str:
    """Return the launch's endpoint, or ``PET_RDZV_ENDPOINT`` if other hosts could not connect to that endpoint.

    A script that was written for one host often passes ``--rdzv-endpoint=localhost:0``, and torchrun prefers the option
    to the variable. The user could then add hosts only by editing the script.
    """
    endpoint: str = config.rdzv_endpoint
    variable = os.environ.get("PET_RDZV_ENDPOINT", "")
    if config.max_nodes == 1 or not variable:
        return endpoint

    host, port = split_endpoint(endpoint)
    variable_host, _ = split_endpoint(variable)
    if port == 0 or (is_loopback_host(host) and not is_loopback_host(variable_host)):
        return variable
    return endpoint


def launcher_options(args: argparse.Namespace | None, argv: Sequence[str]) -> Sequence[str]:
    """Return the words of ``argv`` before the program, or none if the launch did not come through torchrun."""
    if args is None:
        return ()
    script_index = len(argv) - len(args.training_script_args) - 1
    return argv[:script_index]


def _specifies_nnodes(args: argparse.Namespace, argv: Sequence[str]) -> bool:
    """Return whether the user set the node count through ``--nnodes``, ``--standalone`` or ``PET_NNODES``."""
    has_option = any(word.startswith("--nn") for word in launcher_options(args, argv))
    return has_option or args.nnodes != "1:1" or args.standalone or "PET_NNODES" in os.environ
