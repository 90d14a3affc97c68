"""Start and end the process of one try in a check of hosts (``pair_process.py``)."""

from __future__ import annotations

import contextlib
import gc
import json
import os
import signal
import socket
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import psutil
import torch

from lmres.scout.health import rdma
from lmres.scout.health.probes import pair_process, readers
from lmres.scout.health.probes.run import CheckedHost

_END_S = 5.0
_GPU_DRIVERS = (Path("/dev/nvidiactl"), Path("/dev/kfd"))


def has_gpus() -> bool:
    """Return whether torch could use a GPU here. Asking torch would start the driver in this process."""
    return bool(torch.version.cuda or torch.version.hip) and any(path.exists() for path in _GPU_DRIVERS)


class Messages:
    """The parent's end of the socket. The end of the process reads as an error."""

    def __init__(self, channel: socket.socket) -> None:
        self._channel, self._rest = channel, b""

    def send(self, message: Mapping[str, object]) -> None:
        with contextlib.suppress(ConnectionError):  # ``read`` reports it
            self._channel.sendall(json.dumps(message).encode() + b"\n")

    def read(self) -> list[dict[str, Any]]:
        try:
            data = self._channel.recv(1 << 16, socket.MSG_DONTWAIT)
        except BlockingIOError:
            return []
        except ConnectionError:
            data = b""
        *lines, self._rest = (self._rest + data).split(b"\n")
        return [json.loads(line) for line in lines] if data else [{"error": "the process of the check has crashed"}]


@contextlib.contextmanager
def started(host: CheckedHost, rank: int | None, devices: int) -> Iterator[Messages]:
    """Start a try. Without GPUs it is a fork, which has torch already, so a host that trains hardly notices it."""
    environ = {} if devices else _gloo_interface(host.address())
    task = {"rank": rank, "devices": devices, "environ": environ}
    ours, theirs = socket.socketpair()
    with ours:
        with theirs:
            pid = _spawn(theirs, task) if devices else _fork(theirs, task)
        process = psutil.Process(pid)
        try:
            host.on_spawn(pid)
            yield Messages(ours)
        finally:
            with contextlib.suppress(psutil.Error):  # a process may be stuck in a driver
                process.kill()
                process.wait(_END_S)
            host.on_gone(pid)


def _spawn(channel: socket.socket, task: Mapping[str, object]) -> int:
    quiet = [(os.POSIX_SPAWN_OPEN, fd, os.devnull, os.O_WRONLY, 0) for fd in (1, 2)]
    command = [sys.executable, "-m", pair_process.__name__, json.dumps(task)]
    actions: list[Any] = [(os.POSIX_SPAWN_DUP2, channel.fileno(), 0), *quiet]
    return os.posix_spawn(sys.executable, command, os.environ, file_actions=actions, setsigmask=signal.valid_signals())


def _fork(channel: socket.socket, task: Mapping[str, object]) -> int:
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # the agent's handlers are not the child's
    pid = -1
    try:
        if pid := os.fork():
            return pid
    finally:
        if pid:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    try:
        gc.disable()  # the agent's objects would close descriptors that are in use again
        os.dup2(channel.fileno(), 0)
        for fd in (1, 2):
            os.dup2(os.open(os.devnull, os.O_WRONLY), fd)
        os.closerange(3, os.sysconf("SC_OPEN_MAX"))  # or other hosts would not notice the end of the agent
        pair_process.serve(socket.socket(fileno=0), task)
    finally:
        os._exit(0)


def _gloo_interface(address: str) -> dict[str, str]:
    """Return the variable that leads gloo over the network of the program, or else over that of the agents."""
    wanted = os.environ.get("NCCL_SOCKET_IFNAME", "") if has_gpus() else ""
    if os.environ.get("GLOO_SOCKET_IFNAME") and not wanted:
        return {}
    known = [(name, each) for name, each in readers.interface_addresses() if name != "lo" or each == address]
    names = [name for name, each in known if each == address and rdma.is_selected(wanted, name)]
    names += [name for name, _ in known if wanted and rdma.is_selected(wanted, name)]
    return {"GLOO_SOCKET_IFNAME": names[0]} if names else {}
