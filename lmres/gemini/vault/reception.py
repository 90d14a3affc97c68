"""The vault's two sockets, and the first message of each connection, which says who connects.

- The private socket: the agent, and the workers of this host. Only processes of the same user and the same run are
  accepted. A worker that connects before its generation is assigned waits for the assignment, as long as it wants.
- The control port: the vaults of other hosts, and readers of a step (``client.source``).

An invalid message ends only its own connection.
"""

from __future__ import annotations

import contextlib
import os
import socket
import time
from collections.abc import Callable
from dataclasses import asdict, replace
from functools import partial
from typing import NamedTuple

from lmres.errors import VaultError
from lmres.gemini import vault_events
from lmres.gemini.memory import SegmentPool
from lmres.gemini.protocol import messages
from lmres.gemini.protocol.messages import VaultMessage, VaultOptions
from lmres.gemini.vault.core import VaultCore, VaultState
from lmres.gemini.vault.services import Services
from lmres.gemini.vault.workers import WorkerLink
from lmres.gemini.wire import unix
from lmres.gemini.wire.channel import VaultChannel
from lmres.system.handshake import TIMEOUT_S, VAULT, Handshake
from lmres.system.listen import Ports, listen_on

MAX_VAULTS = 4096
MAX_HANDSHAKES = 1024


def listen(address: str, ports: Ports) -> socket.socket:
    """Listen on a free port of this address, or of all addresses if it is not one of this host. Raises OSError."""
    try:
        return listen_on(address, ports)
    except OSError:
        wildcard_address = "::" if ":" in address else ""
        return listen_on(wildcard_address, ports)


class _WaitingWorker(NamedTuple):
    channel: VaultChannel
    hello: messages.WorkerHello
    pid: int


class Reception:
    """Accepts connections, and hands their messages to the core. Other vaults learn the ``parts_port`` from it."""

    def __init__(
        self, services: Services, core: VaultCore, *, private: socket.socket, control: socket.socket, parts_port: int
    ) -> None:
        self._parts_port = parts_port
        self._services = services
        self._core = core
        self._listeners: list[socket.socket] = []
        self._control = control
        self._early: list[_WaitingWorker] = []
        self._agent: VaultChannel | None = None
        self._without_agent_since_s = services.loop.attended_s
        self._vaults: dict[VaultChannel, str] = {}
        """Connections of other vaults, with their node ids after the hello. A reader has none."""
        self._handshakes: dict[socket.socket, Handshake] = {}
        """Connections to the control port that are not trusted yet. They get no thread, since strangers may be many."""
        self.accept_at(control)
        self.accept_at(private)

    def accept_at(self, listener: socket.socket) -> None:
        """Accept connections at this socket too. All sockets but the control port are private ones."""
        self._listeners.append(listener)
        listener.setblocking(False)
        self._services.loop.watch(listener, partial(self._accept, listener))

    def emit(self, event: vault_events.VaultEvent) -> None:
        """Send an event to the agent, if one is connected."""
        if self._agent is not None:
            self._agent.send(vault_events.to_message(event, self._core.generation))

    @property
    def away_s(self) -> float:
        """Return the seconds without an agent, 0 while one is connected."""
        if self._agent is not None:
            return 0.0
        return self._services.loop.attended_s - self._without_agent_since_s

    @property
    def visited(self) -> bool:
        """Return whether a vault with an agent is connected. One without an agent connects to no other."""
        return any(self._vaults.values())

    def close(self) -> None:
        for listener in self._listeners:
            self._services.loop.unwatch(listener)
            listener.close()
        for sock in list(self._handshakes):
            self._refuse(sock, "the vault is shutting down")
        for channel in list(self._vaults):
            channel.close("the vault is shutting down")

    def _accept(self, listener: socket.socket, _: int) -> None:
        try:
            sock, _peer = listener.accept()
        except OSError:
            return

        loop = self._services.loop
        if listener is not self._control:
            on_hello = partial(self._greet_host, unix.peer(sock))
            VaultChannel(loop, sock, on_message=on_hello, on_close=lambda _, __: None)
        elif len(self._vaults) < MAX_VAULTS and len(self._handshakes) < MAX_HANDSHAKES:
            self._handshakes[sock] = Handshake(VAULT, self._services.secret, listens=True)
            sock.setblocking(False)
            loop.watch(sock, partial(self._shake_hands, sock))
            loop.after(TIMEOUT_S, partial(self._refuse, sock, f"no handshake within {TIMEOUT_S:g} s"))
        else:
            sock.close()

    def _shake_hands(self, sock: socket.socket, _: int) -> None:
        handshake = self._handshakes[sock]
        try:
            try:
                handshake.feed(sock.recv(handshake.missing))
            finally:
                if output := handshake.take_output():
                    sock.sendall(output)  # the buffer of a new connection has room
        except BlockingIOError:
            return
        except OSError as error:
            self._refuse(sock, str(error))
            return

        if handshake.is_done:
            del self._handshakes[sock]
            self._services.loop.unwatch(sock)
            with contextlib.suppress(OSError):  # the other vault may be gone already
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            channel = VaultChannel(self._services.loop, sock, on_message=self._greet_vault, on_close=self._vault_gone)
            self._vaults[channel] = ""

    def _refuse(self, sock: socket.socket, why: str) -> None:
        if sock in self._handshakes:
            self._services.log(f"refused a connection: {why}")
            del self._handshakes[sock]
            self._services.loop.unwatch(sock)
            sock.close()

    # -- other vaults

    def _greet_vault(self, channel: VaultChannel, message: VaultMessage) -> None:
        options = self._services.options
        if not isinstance(message, messages.VaultHello):
            channel.refuse(f"expected a hello message, received {message!r:.100}")
        elif message.run_id != options.run_id:
            channel.refuse(f"this vault belongs to the run {options.run_id!r}, not to {message.run_id!r}")
        else:
            self._vaults[channel] = message.node_id
            channel.switch_handlers(on_message=self._handle_vault, on_close=self._vault_gone)
            channel.send(messages.VaultWelcome(options.node_id, self._parts_port, options.copy_address))

    def _handle_vault(self, channel: VaultChannel, message: VaultMessage) -> None:
        match message:
            case messages.Ping():
                self._core.holds.renew(channel)
                channel.send(messages.Ping())
            case messages.HoldStep():
                self._core.holds.add(channel, message.step, in_memory=message.in_memory)
            case messages.Manifest():
                self._core.receiver.manifest(channel, message)
            case messages.Report():
                self._core.coordinator.receive_report(channel, message)
            case messages.WhoHas():
                ranks_by_digest = {digest: tuple(self._services.contents.ranks(digest)) for digest in message.digests}
                channel.send(messages.Holders({digest: ranks for digest, ranks in ranks_by_digest.items() if ranks}))
            case messages.WhichSnapshots():
                copies = tuple(copy for copy in self._core.in_memory() if message.key in (None, copy.key))
                verdict = self._core.coordinator.verdict
                retained_keys = set(verdict.kept)
                if verdict.safe is not None:
                    retained_keys.add(verdict.safe)
                channel.send(messages.Snapshots(copies, tuple(sorted(retained_keys))))
            case _:
                channel.close(f"unexpected {type(message).__name__} message")

    def _vault_gone(self, channel: VaultChannel, reason: str) -> None:
        node_id = self._vaults.pop(channel, "")
        self._core.coordinator.forget(channel)
        self._core.holds.remove(channel)
        if node_id:
            self._services.log(f"vault {node_id} disconnected ({reason})")

    # -- this host

    def _greet_host(self, sock_peer: tuple[int, int], channel: VaultChannel, message: VaultMessage) -> None:
        pid, uid = sock_peer
        if uid != os.geteuid():
            refusal = f"user {uid} may not use the vault of user {os.geteuid()}"
        elif isinstance(message, messages.WorkerHello):
            refusal = self._worker(channel, message, pid)
        elif isinstance(message, messages.AgentHello):
            refusal = self._welcome_agent(channel, message.options)
        else:
            refusal = f"expected a hello message, received {type(message).__name__}"
        if refusal:
            channel.refuse(refusal)

    def _worker(self, channel: VaultChannel, message: messages.WorkerHello, pid: int) -> str:
        rank = message.rank
        generation = message.generation
        run_id = self._services.options.run_id
        core = self._core
        assignment = core.assignment

        if message.run_id and message.run_id != run_id:
            return f"this vault belongs to the run {run_id!r}, not to {message.run_id!r}"
        if generation < core.generation:
            return (
                f"the vault is in generation {core.generation}, but the worker of rank {rank} is still in"
                f" generation {generation}"
            )
        if assignment is None or assignment.generation < generation:
            self._early = [worker for worker in self._early if not worker.channel.closed]
            self._early.append(_WaitingWorker(channel, message, pid))
            return ""
        if rank not in assignment.ranks:
            return f"rank {rank} is not assigned to this vault in generation {generation}"

        local_rank = core.ranks[rank]
        if local_rank.worker is not None:
            local_rank.worker.close("another worker of this rank connected")
        try:
            if channel.fds:
                local_rank.adopt_step_hashes(channel.fds.pop())
        except VaultError as error:
            return str(error)
        WorkerLink(self._services, core, channel, local_rank, pid=pid)
        return ""

    def _welcome_agent(self, channel: VaultChannel, wanted: VaultOptions) -> str:
        options = self._services.options
        if (wanted.run_id, wanted.node_id, wanted.address) != (options.run_id, options.node_id, options.address):
            return f"this vault belongs to the run {options.run_id!r}, node {options.node_id} at {options.address}"

        self._services.options = wanted
        if self._agent is not None:
            self._agent.close("another agent connected")
        self._agent = channel
        channel.switch_handlers(on_message=self._handle_agent, on_close=self._agent_gone)
        _host, port, *_ = self._control.getsockname()
        channel.send(messages.AgentWelcome(pid=os.getpid(), address=wanted.address, port=port))
        return ""

    def _handle_agent(self, channel: VaultChannel, message: VaultMessage) -> None:
        if not isinstance(message, messages.Request):
            channel.close(f"expected a request, received {type(message).__name__}")
            return

        def answer(result: messages.Result) -> None:
            channel.send(messages.Answer(message.id, result))

        try:
            self._carry_out(message.order, answer)
        except ValueError as error:
            answer(messages.ClientRefused(str(error)))

    def _carry_out(self, order: messages.Order, answer: Callable[[messages.Result], None]) -> None:
        """Carry out an order. ``answer`` is called once, now or later. Raises ValueError if the order is refused."""
        core = self._core
        services = self._services
        result: messages.Result = None
        match order:
            case messages.Assign():
                core.assign(order.assignment)
                self._admit_waiting_workers()
            case messages.Load():
                core.prepare(order.prepare)
            case messages.SaveSnapshots():
                core.saver.save(order)
            case messages.SetAside():
                core.saver.set_aside(order)
            case messages.Rescue():
                core.saver.rescue(order, core.coordinator.verdict, core.ranks.keys())
            case messages.GetSnapshots():
                result = core.snapshots()
            case messages.Limit():
                services.options = replace(services.options, memory_limit_fraction=order.fraction)
            case messages.EndVault():
                services.loop.stop()
            case messages.GetStatus():
                result = messages.Status(status_of(core, services.memory))
            case messages.FreezeSnapshots():
                core.freeze(answer, lists_all=order.lists_all)
                return
        answer(result)

    def _admit_waiting_workers(self) -> None:
        waiting = self._early
        self._early = []
        for channel, hello, pid in waiting:
            if not channel.closed:
                self._greet_host((pid, os.geteuid()), channel, hello)

    def _agent_gone(self, channel: VaultChannel, reason: str) -> None:
        if channel is self._agent:
            self._agent = None
            self._without_agent_since_s = self._services.loop.attended_s
            self._services.log(f"the agent disconnected ({reason})")


def status_of(core: VaultCore, memory: SegmentPool) -> dict[str, object]:
    """Return what a vault reports of itself, for its agent and for ``lmres status``."""
    verdict = core.coordinator.verdict
    lag = core.progress.lag.worst(time.monotonic())
    return {
        "pid": os.getpid(),
        "frozen": core.state is not VaultState.ACTIVE,
        "memory_bytes": memory.held,
        "memory_limit_bytes": memory.room.limit,
        "allocated_bytes": memory.allocated,
        "budget": core.allocator.status(),
        "safe": verdict.safe,
        "lag": None if lag is None else asdict(lag),
        "verified": max(verdict.verified, default=None),
        "anchor": verdict.anchor,
        "replayed_share": verdict.replayed_share,
        "coordinator_connected": core.coordinator.connected,
        "ranks": {
            str(number): {
                "newest": max(rank.sealed_keys, default=None),
                "buffers": [buffer.state.value for buffer in rank.buffers],
                "worker": rank.worker is not None,
                "interval": verdict.steps.interval,
                "choice": asdict(rank.pace.choice),
                "overhead": rank.pace.overhead,
            }
            for number, rank in sorted(core.ranks.items())
        },
        "replicas": [
            {"rank": copy.rank, "step": copy.step, "origin": copy.origin, "has": copy.has}
            for copy in core.receiver.copies()
        ],
        "pulled_bytes": core.receiver.pulled_bytes,
        "least_copy_s": core.least_copy_s(),
        "bytes_per_s": core.receiver.bytes_per_s,
        "copies": core.announcer.status(),
        "is_rescuing": core.saver.is_setting_aside or core.persister.is_writing_last_finite,
        "durable": core.persister.status(),
    }
