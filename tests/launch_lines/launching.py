"""Run torch's launcher in this process, and capture its configuration before and after ``lmres run`` rewrites it."""

import contextlib
import copy
import io
import os
import socket
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType
from unittest.mock import MagicMock, patch

import pytest
import torch
from torch.distributed import launch as legacy_launcher
from torch.distributed import run as torchrun
from torch.distributed.launcher import api

from lmres.prefix import roll_call
from lmres.prefix.reports import RunRequest
from lmres.prefix.rewrite import rewrite_launch
from lmres.prefix.store_vote import StoreVote
from lmres.rendezvous.torch_agent import explicit_node_rank, host_index
from tests.launch_lines.table import Task

GPUS_PER_HOST = 8
REFUSAL_EXIT_CODE = 64


@dataclass(kw_only=True)
class Launch:
    """The configuration that one task's agent would start with.

    Attributes:
        plain: The configuration without ``lmres run``.
        prefixed: The configuration with ``lmres run``, or None if the launch was refused.
        refusal: The message of the refusal.
        node_rank: The explicit node rank that the lmres agent would register.
        host_index: The scheduler's host index that the lmres agent would register.
    """

    task: Task
    plain: api.LaunchConfig
    prefixed: api.LaunchConfig | None = None
    refusal: str = ""
    node_rank: int | None = None
    host_index: int | None = None


@contextlib.contextmanager
def isolated(folder: Path) -> Iterator[None]:
    """Disable the network, simulate GPUs, and keep all files in ``folder``."""
    server = MagicMock()  # lmres opens a loopback server to find a free port
    server.return_value.__enter__.return_value.getsockname.return_value = ("127.0.0.1", 45000)
    server.return_value.__enter__.return_value.accept.return_value = (MagicMock(), ("127.0.0.1", 45001))
    with pytest.MonkeyPatch.context() as patches:
        for lookup in ("getaddrinfo", "gethostbyname", "gethostbyname_ex", "gethostbyaddr"):
            patches.setattr(socket, lookup, _no_network)
        for method in ("connect", "connect_ex"):
            patches.setattr(socket.socket, method, _no_network)
        patches.setattr(socket, "create_server", server)
        patches.setattr(socket, "create_connection", MagicMock())
        patches.setattr(roll_call, "address_seen_by_peers", lambda port, timeout_s: None)
        patches.setattr(StoreVote, "wants_cluster", lambda self, hosts, is_able: is_able)
        patches.setattr(torchrun, "determine_local_world_size", _worker_count)
        patches.setattr(torchrun.logger, "disabled", True)
        patches.setattr(torch.multiprocessing, "_set_thread_name", lambda name: None, raising=False)
        patches.setattr(tempfile, "tempdir", str(folder))
        patches.chdir(folder)
        yield


def _no_network(*args, **kwargs):
    raise socket.gaierror("the network is disabled in this test")


def _worker_count(option: str) -> int:
    if option in ("gpu", "auto"):
        return GPUS_PER_HOST
    return int(option)


def capture_launch(task: Task, request: RunRequest, program: list[str], search_path: Path) -> Launch:
    """Run the task's launcher up to the point where the agent would start. Call this within ``isolated``.

    Args:
        task: The launcher's options and environment.
        request: The options of ``lmres run``.
        program: The training script and its arguments.
        search_path: The task's ``PATH``, which decides whether lmres finds etcd.
    """
    launches = []

    def launch_agent(config, entrypoint, arguments, **kwargs):
        launches.append(_apply_prefix(task, request, config, [entrypoint, *arguments]))

    arguments = [*task.options, *program]
    environment = {"HOME": str(Path.cwd()), "PATH": str(search_path), **task.environment}
    with patch.dict(os.environ, environment, clear=True), pytest.MonkeyPatch.context() as patches:
        patches.setattr(api, "launch_agent", launch_agent)
        patches.setattr(socket, "gethostname", lambda: task.host.partition(".")[0])
        if task.launcher == "accelerate":
            # accelerate calls torchrun's run() in its own process, so sys.argv lacks torchrun's options.
            patches.setitem(sys.modules, "accelerate.commands", ModuleType("accelerate.commands"))
            patches.setattr(sys, "argv", ["accelerate", "launch", *program])
        else:
            patches.delitem(sys.modules, "accelerate.commands", raising=False)
            patches.setattr(sys, "argv", [task.launcher, *arguments])
        if task.launcher == "torch.distributed.launch":
            legacy_launcher.launch(legacy_launcher.parse_args(arguments))
        else:
            torchrun.run(torchrun.parse_args(arguments))
    return launches[0]


def _apply_prefix(task: Task, request: RunRequest, config: api.LaunchConfig, command: list[str]) -> Launch:
    launch = Launch(task=task, plain=copy.deepcopy(config))
    stderr = io.StringIO()
    try:
        with contextlib.redirect_stderr(stderr), rewrite_launch(request, config, command):
            launch.prefixed = config
            launch.node_rank = explicit_node_rank()
            launch.host_index = host_index()
            raise InterruptedError  # after a success, the next task's launch would be a new training
    except InterruptedError:
        return launch
    except SystemExit as error:
        assert error.code == REFUSAL_EXIT_CODE
        launch.refusal = stderr.getvalue()
    return launch
