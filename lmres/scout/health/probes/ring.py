"""Run this host's part of a pairwise check (``lmres.scout.health.pairs``) in a background thread.

The caller publishes ``RingCheck.record`` and passes the partners' records to ``update_partners``. The collective
backends also rendezvous through these records, so the check opens no port of its own. Each test runs in a *probe*
subprocess (``pair_process.py``) with a time limit.
"""

import contextlib
import gc
import json
import logging
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import psutil
import torch

from lmres.scout.device_errors import classify_device_error
from lmres.scout.health import rdma
from lmres.scout.health.pairs import PairCheck, PairResult, diagnose_host, is_suspect, ring_partners
from lmres.scout.health.probes import pair_process, readers
from lmres.scout.health.probes.run import CheckedHost
from lmres.scout.health.rules import one_line
from lmres.system.nccl_selector import is_selected

log = logging.getLogger("lmres")

PROBE_TIMEOUT_S = 10.0
GPU_PROBE_TIMEOUT_S = 90.0
"""Timeout of a GPU probe, which must import torch and create a context and a communicator for each GPU."""
MAX_PAIRINGS = 3
_POLL_S = 0.01
_KILL_TIMEOUT_S = 5.0
_GPU_DRIVERS = (Path("/dev/nvidiactl"), Path("/dev/kfd"))


class _Cancelled(Exception):
    pass


class RingCheck:
    """Tests this host with a matmul, and with an all-reduce with each of its ring neighbors.

    The constructor starts the check in a background thread.

    Args:
        record: This host's initial record.
        ring: All participating hosts, in ring order.
        host: This host's address and subprocess callbacks.
        gpus: The number of GPUs that the matmul may use, or None if this host only serves as a partner for other hosts.
        shares_gpus: Whether the all-reduces also use these GPUs.
        on_change: Called whenever ``record`` changes.

    Attributes:
        record: The current progress, which the caller must publish to the partners.
        fault: This host's result from ``diagnose_host``. Valid once ``record.is_done`` is set.
    """

    def __init__(
        self,
        record: PairCheck,
        ring: tuple[str, ...],
        host: CheckedHost,
        *,
        gpus: int | None,
        shares_gpus: bool = False,
        on_change: Callable[[], None] = lambda: None,
    ) -> None:
        self.record = record
        self.partners = ring_partners(ring, record.by)
        self.fault: str | None = None
        self._host = host
        self._gpus = gpus
        self._shares_gpus = shares_gpus
        self._on_change = on_change
        self._partner_records: dict[str, PairCheck] = {}
        self._cancelled = threading.Event()
        self._thread = threading.Thread(target=self._run, name="lmres-pair-check", daemon=True)
        try:
            self._thread.start()
        except RuntimeError as error:  # the process cannot start more threads
            self._give_up(error)

    def update_partners(self, records: Iterable[PairCheck | None]) -> None:
        """Provide the partners' latest records. Missing records and records of other checks are ignored."""
        self._partner_records = {
            record.by: record for record in records if record is not None and record.token == self.record.token
        }

    def cancel(self, wait_s: float = 0.0) -> None:
        """Stop the check, and wait up to ``wait_s`` for its thread to exit."""
        self._cancelled.set()
        if self._thread.is_alive():
            self._thread.join(wait_s)

    def _run(self) -> None:
        try:
            self.fault = self._check()
        except _Cancelled:
            pass
        except Exception as error:
            self._give_up(error)
        self._publish(partner="", values={}, is_done=True)

    def _give_up(self, error: Exception) -> None:
        log.warning("skipping the pairwise network check of this host, because the check itself failed: %r", error)
        self._publish(is_done=True)

    def _check(self) -> str | None:
        """Run all tests, wait for the partners' results if they are needed, and return this host's diagnosis."""
        self._publish(has_rdma=rdma.is_any_active(readers.read_ports()))
        if self._gpus is not None:
            self._check_matmul(self._gpus if has_gpus() else 0)

        if not self.record.product:
            for partner in self.partners:
                result = self._check_link(partner)
                if result is not None:
                    self._publish(results={**self.record.results, partner: result})
        self._publish(partner="", values={})

        if self._gpus is not None and not self.record.product and is_suspect(self.record):
            for _ in self._poll_for(MAX_PAIRINGS * _probe_timeout_s(self.record.devices)):
                partner_records = filter(None, map(self._partner_records.get, self.partners))
                if all(record.is_done or len(record.results) >= len(self.partners) for record in partner_records):
                    break
        return diagnose_host(self.record, list(self._partner_records.values()), is_alone=not self.partners)

    def _publish(self, **changes: Any) -> None:
        self.record = replace(self.record, **changes)
        self._on_change()

    def _poll_for(self, limit_s: float) -> Iterator[None]:
        """Yield once per polling interval for ``limit_s`` seconds. Raise ``_Cancelled`` if the check is cancelled."""
        deadline_s = time.monotonic() + limit_s
        while time.monotonic() < deadline_s:
            yield
            if self._cancelled.wait(_POLL_S):
                raise _Cancelled

    def _check_matmul(self, gpus: int) -> None:
        """Run the matmul test and publish its outcome.

        Only a wrong result or a hardware error is a fault. Other errors skip the test, because they can have harmless
        causes, such as another job that holds the GPU memory.
        """
        with start_probe(self._host, None, gpus) as messages:
            timeout_reply = {"error": f"no result within {_probe_timeout_s(gpus):g} s"}
            replies = (message for _ in self._poll_for(_probe_timeout_s(gpus)) for message in messages.read())
            reply = next(replies, timeout_reply)

        error = reply.get("error", "")
        if "wrong" in reply or classify_device_error(error) == "hardware":
            self._publish(product=one_line(reply.get("wrong", error)))
        elif error:
            log.warning("skipping the matrix product test of this host, because it could not run: %s", one_line(error))
            self._publish(unchecked=one_line(error))
        elif self._shares_gpus:
            self._publish(devices=reply["devices"])

    def _check_link(self, partner: str) -> PairResult | None:
        """Wait for ``partner`` to be ready, and test the link to it. Return None if the partner never joins."""
        local_id = self.record.by
        self._publish(partner=partner, values={})
        for _ in self._poll_for(MAX_PAIRINGS * _probe_timeout_s(self.record.devices)):
            partner_record = self._partner_records.get(partner)
            if partner_record is not None and (local_id in partner_record.results or partner_record.is_done):
                return partner_record.results.get(local_id)
            if partner_record is not None and partner_record.partner == local_id:
                return self._run_collective(partner_record)
        return None

    def _run_collective(self, peer: PairCheck) -> PairResult | None:
        """Run the all-reduce probe with ``peer``, relaying the backends' store entries through the records.

        If the peer publishes a result first, this host adopts that result and stops its own probe.
        """
        local_id = self.record.by
        devices = min(self.record.devices, peer.devices)
        rank = 1 if local_id > peer.by else 0
        sent_values: dict[str, str] = {}
        with start_probe(self._host, rank, devices) as messages:
            for _ in self._poll_for(_probe_timeout_s(devices)):
                peer = self._partner_records.get(peer.by, peer)
                if local_id in peer.results or peer.is_done:
                    return peer.results.get(local_id)
                if peer.partner == local_id and peer.values != sent_values:
                    sent_values = peer.values
                    messages.send({"set": sent_values})
                for message in messages.read():
                    if "set" in message:
                        self._publish(values={**self.record.values, **message["set"]})
                        continue
                    error = one_line(message.get("error", ""))
                    result = PairResult(devices=devices, seconds=message.get("seconds", 0.0), error=error)
                    self._publish(results={**self.record.results, peer.by: result})
                    # Keep the probe alive until the partner also has a result, or it would see a broken link.
                    for _ in self._poll_for(PROBE_TIMEOUT_S):
                        if local_id in self._partner_records[peer.by].results or self._partner_records[peer.by].is_done:
                            break
                    return result
        return PairResult(devices=devices, error=f"no result within {_probe_timeout_s(devices):g} s")


def _probe_timeout_s(devices: int) -> float:
    return GPU_PROBE_TIMEOUT_S if devices else PROBE_TIMEOUT_S


# -- the probe subprocess ---------------------------------------------------------------------------------------------


def has_gpus() -> bool:
    """Return whether torch could use a GPU on this host, without initializing the driver in this process."""
    return bool(torch.version.cuda or torch.version.hip) and any(path.exists() for path in _GPU_DRIVERS)


class ProbeChannel:
    """The parent's end of the JSON-lines socket to a probe subprocess."""

    def __init__(self, channel: socket.socket) -> None:
        self._channel = channel
        self._partial_line = b""

    def send(self, message: Mapping[str, object]) -> None:
        with contextlib.suppress(ConnectionError):  # ``read`` reports a dead probe
            self._channel.sendall(json.dumps(message).encode() + b"\n")

    def read(self) -> list[dict[str, Any]]:
        """Return the messages received so far without blocking, or an error message if the probe has exited."""
        try:
            data = self._channel.recv(1 << 16, socket.MSG_DONTWAIT)
        except BlockingIOError:
            return []
        except ConnectionError:
            data = b""
        *lines, self._partial_line = (self._partial_line + data).split(b"\n")
        if data:
            return [json.loads(line) for line in lines]
        return [{"error": "the health check subprocess crashed"}]


@contextlib.contextmanager
def start_probe(host: CheckedHost, rank: int | None, devices: int) -> Iterator[ProbeChannel]:
    """Start a probe subprocess, yield the channel to it, and kill the probe on exit.

    A CPU probe is forked, so it does not import torch again and barely disturbs a host that is training.

    Args:
        host: This host's address and subprocess callbacks.
        rank: This host's rank in the all-reduce test (0 or 1), or None to run the matmul test.
        devices: The number of GPUs to use, or 0 for the CPU.
    """
    environ = {} if devices else _gloo_interface(host.address())
    task = {"rank": rank, "devices": devices, "environ": environ}
    parent_socket, child_socket = socket.socketpair()
    with parent_socket:
        with child_socket:
            if devices:
                command = [sys.executable, "-m", pair_process.__name__, json.dumps(task)]
                actions: list[Any] = [(os.POSIX_SPAWN_DUP2, child_socket.fileno(), 0)]
                actions += [(os.POSIX_SPAWN_OPEN, fd, os.devnull, os.O_WRONLY, 0) for fd in (1, 2)]
                blocked = signal.valid_signals()
                pid = os.posix_spawn(sys.executable, command, os.environ, file_actions=actions, setsigmask=blocked)
            else:
                pid = _fork(child_socket, task)
        process = psutil.Process(pid)
        try:
            host.on_spawn(pid)
            yield ProbeChannel(parent_socket)
        finally:
            with contextlib.suppress(psutil.Error):  # a process may be stuck in a driver
                process.kill()
                process.wait(_KILL_TIMEOUT_S)
            host.on_exit(pid)


def _fork(channel: socket.socket, task: Mapping[str, object]) -> int:
    """Fork a probe that runs ``task`` and communicates over ``channel``, and return its pid."""
    # Keep the agent's signal handlers from running in the child.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    pid = -1
    try:
        if pid := os.fork():
            return pid
    finally:
        if pid:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    try:
        gc.disable()  # finalizers of the agent's objects would close file descriptors that have been reused
        os.dup2(channel.fileno(), 0)
        for fd in (1, 2):
            os.dup2(os.open(os.devnull, os.O_WRONLY), fd)
        os.closerange(3, os.sysconf("SC_OPEN_MAX"))  # inherited sockets would hide the agent's death from peers
        pair_process.serve(socket.socket(fileno=0), task)
    finally:
        os._exit(0)


def _gloo_interface(address: str) -> dict[str, str]:
    """Return environment overrides that make gloo use the program's network interface, or else the agent's."""
    nccl_ifname = os.environ.get("NCCL_SOCKET_IFNAME", "") if has_gpus() else ""
    if os.environ.get("GLOO_SOCKET_IFNAME") and not nccl_ifname:
        return {}

    interfaces = [(name, ip) for name, ip in readers.interface_addresses() if name != "lo" or ip == address]
    candidates = [name for name, ip in interfaces if ip == address and is_selected(nccl_ifname, name)]
    if nccl_ifname:
        candidates += [name for name, _ in interfaces if is_selected(nccl_ifname, name)]
    if not candidates:
        return {}
    return {"GLOO_SOCKET_IFNAME": candidates[0]}
