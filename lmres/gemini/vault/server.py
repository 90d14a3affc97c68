"""Accept the vault's connections, identify each client from its hello message, and dispatch its requests.

- The Unix socket serves the agent and the local workers, which must belong to the same user and run. A worker that
  connects before its generation is assigned waits for the assignment, and the vault sets no timeout for that wait.
- The control port serves the vaults of other hosts, and snapshot readers (``client.source``).

An invalid message closes only the connection on which it arrived.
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
from lmres.gemini.vault import file_server
from lmres.gemini.vault.core import VaultCore, VaultState
from lmres.gemini.vault.services import VaultServices
from lmres.gemini.vault.workers import WorkerLink
from lmres.gemini.wire import unix
from lmres.gemini.wire.channel import VaultChannel
from lmres.system.handshake import TIMEOUT_S, VAULT, Handshake
from lmres.system.listen import PortRange, listen_on

MAX_PEER_CONNECTIONS = 4096
MAX_HANDSHAKES = 1024


def listen(address: str, ports: PortRange) -> socket.socket:
    """Listen on a free port in ``ports``. Fall back to all interfaces if ``address`` cannot be bound on this host.

    Raises:
        OSError: If the fallback fails too.
    """
    try:
        return listen_on(address, ports)
    except OSError:
        wildcard_address = "::" if ":" in address else ""
        return listen_on(wildcard_address, ports)


class _WaitingWorker(NamedTuple):
    channel: VaultChannel
    hello: messages.WorkerHello
    pid: int


class VaultServer:
    """Accepts and authenticates clients, and dispatches their messages to the vault's core.

    Args:
        services: The vault's shared resources.
        core: Executes the clients' requests.
        unix_listener: The listening socket for the agent and the local workers.
        control_listener: The listening TCP socket for other vaults and readers.
        parts_port: The port of the ``PartServer``, which is advertised to other vaults and readers.
    """

    def __init__(
        self,
        services: VaultServices,
        core: VaultCore,
        *,
        unix_listener: socket.socket,
        control_listener: socket.socket,
        parts_port: int,
    ) -> None:
        self._parts_port = parts_port
        self._services = services
        self._core = core
        self._listeners: list[socket.socket] = []
        self._control_listener = control_listener
        self._waiting_workers: list[_WaitingWorker] = []
        self._agent: VaultChannel | None = None
        self._without_agent_since_s = services.loop.active_time_s
        self._peers: dict[VaultChannel, str] = {}
        """The node id of each control connection. The id is empty for a reader, and before the hello message."""
        self._handshakes: dict[socket.socket, Handshake] = {}
        """Control connections that are not yet authenticated. They get no threads, because there may be many."""
        self.add_listener(control_listener)
        self.add_listener(unix_listener)

    def add_listener(self, listener: socket.socket) -> None:
        """Start accepting connections on a socket. All listeners except the control port must be Unix sockets."""
        self._listeners.append(listener)
        listener.setblocking(False)
        self._services.loop.watch(listener, partial(self._accept, listener))

    def emit(self, event: vault_events.VaultEvent) -> None:
        """Send an event to the agent, if one is connected."""
        if self._agent is not None:
            self._agent.send(vault_events.to_message(event, self._core.generation))

    @property
    def agent_absent_s(self) -> float:
        """How long the vault has been without an agent, or 0 while an agent is connected."""
        if self._agent is not None:
            return 0.0
        return self._services.loop.active_time_s - self._without_agent_since_s

    @property
    def has_connected_peers(self) -> bool:
        """Whether another vault is connected. That vault has an agent, or else it would have closed its links."""
        return any(self._peers.values())

    def close(self) -> None:
        for listener in self._listeners:
            self._services.loop.unwatch(listener)
            listener.close()
        for sock in list(self._handshakes):
            self._abort_handshake(sock, "the vault is shutting down")
        for channel in list(self._peers):
            channel.close("the vault is shutting down")

    def _accept(self, listener: socket.socket, _: int) -> None:
        try:
            sock, _peer = listener.accept()
        except OSError:
            return

        loop = self._services.loop
        if listener is not self._control_listener:
            on_hello = partial(self._on_local_hello, unix.peer_credentials(sock))
            VaultChannel(loop, sock, on_message=on_hello, on_close=lambda _, __: None)
        elif len(self._peers) < MAX_PEER_CONNECTIONS and len(self._handshakes) < MAX_HANDSHAKES:
            self._handshakes[sock] = Handshake(VAULT, self._services.secret, is_server=True)
            sock.setblocking(False)
            loop.watch(sock, partial(self._advance_handshake, sock))
            loop.call_later(TIMEOUT_S, partial(self._abort_handshake, sock, f"no handshake within {TIMEOUT_S:g} s"))
        else:
            sock.close()

    def _advance_handshake(self, sock: socket.socket, _: int) -> None:
        """Continue authenticating a control connection, and wrap it in a channel once the handshake completes."""
        handshake = self._handshakes[sock]
        try:
            try:
                handshake.feed(sock.recv(handshake.missing_bytes))
            finally:
                if output := handshake.take_output():
                    sock.sendall(output)  # a new connection's send buffer has room, so this cannot block
        except BlockingIOError:
            return
        except OSError as error:
            self._abort_handshake(sock, str(error))
            return

        if handshake.is_done:
            del self._handshakes[sock]
            self._services.loop.unwatch(sock)
            with contextlib.suppress(OSError):  # the other vault may be gone already
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            channel = VaultChannel(
                self._services.loop, sock, on_message=self._on_peer_hello, on_close=self._on_peer_closed
            )
            self._peers[channel] = ""

    def _abort_handshake(self, sock: socket.socket, reason: str) -> None:
        if sock in self._handshakes:
            self._services.log(f"refused a connection: {reason}")
            del self._handshakes[sock]
            self._services.loop.unwatch(sock)
            sock.close()

    # -- control port: other vaults and readers

    def _on_peer_hello(self, channel: VaultChannel, message: VaultMessage) -> None:
        options = self._services.options
        if not isinstance(message, messages.VaultHello):
            channel.refuse(f"expected a hello message, received {message!r:.100}")
        elif message.run_id != options.run_id:
            channel.refuse(f"this vault belongs to the run {options.run_id!r}, not to {message.run_id!r}")
        else:
            self._peers[channel] = message.node_id
            channel.switch_handlers(on_message=self._on_peer_message, on_close=self._on_peer_closed)
            channel.send(messages.VaultWelcome(options.node_id, self._parts_port, options.part_addresses))

    def _on_peer_message(self, channel: VaultChannel, message: VaultMessage) -> None:
        match message:
            case messages.Ping():
                self._core.reader_holds.renew(channel)
                channel.send(messages.Ping())
            case messages.HoldStep():
                self._core.reader_holds.add(channel, message.step, in_memory=message.in_memory)
            case messages.Manifest():
                self._core.receiver.on_manifest(channel, message)
            case messages.Report():
                self._core.coordinator.receive_report(channel, message)
            case messages.FindParts():
                ranks_by_digest = {digest: tuple(self._services.part_index.ranks(digest)) for digest in message.digests}
                channel.send(
                    messages.PartHolders({digest: ranks for digest, ranks in ranks_by_digest.items() if ranks})
                )
            case messages.ListSnapshots(in_files=True):
                channel.send(file_server.list_files(self._core.scanner.last_scan, message.key))
            case messages.ListSnapshots():
                copies = tuple(copy for copy in self._core.snapshots_in_memory() if message.key in (None, copy.key))
                verdict = self._core.coordinator.verdict
                retained_keys = set(verdict.kept)
                if verdict.safe is not None:
                    retained_keys.add(verdict.safe)
                channel.send(messages.Snapshots(copies, tuple(sorted(retained_keys))))
            case _:
                channel.close(f"unexpected {type(message).__name__} message")

    def _on_peer_closed(self, channel: VaultChannel, reason: str) -> None:
        node_id = self._peers.pop(channel, "")
        self._core.coordinator.unsubscribe(channel)
        self._core.reader_holds.remove(channel)
        if node_id:
            self._services.log(f"vault {node_id} disconnected ({reason})")

    # -- Unix socket: the agent and local workers

    def _on_local_hello(self, credentials: tuple[int, int], channel: VaultChannel, message: VaultMessage) -> None:
        pid, uid = credentials
        if uid != os.geteuid():
            refusal = f"user {uid} may not use the vault of user {os.geteuid()}"
        elif isinstance(message, messages.WorkerHello):
            refusal = self._admit_worker(channel, message, pid)
        elif isinstance(message, messages.AgentHello):
            refusal = self._admit_agent(channel, message.options)
        else:
            refusal = f"expected a hello message, received {type(message).__name__}"
        if refusal:
            channel.refuse(refusal)

    def _admit_worker(self, channel: VaultChannel, message: messages.WorkerHello, pid: int) -> str:
        """Attach a worker to its rank, or queue it until its generation is assigned.

        Returns:
            The reason for refusing the worker, or an empty string.
        """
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
            self._waiting_workers = [worker for worker in self._waiting_workers if not worker.channel.closed]
            self._waiting_workers.append(_WaitingWorker(channel, message, pid))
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

    def _admit_agent(self, channel: VaultChannel, new_options: VaultOptions) -> str:
        """Accept an agent of this run and node in place of any previous agent, and adopt its options.

        Returns:
            The reason for refusing the agent, or an empty string.
        """
        options = self._services.options
        if (new_options.run_id, new_options.node_id, new_options.address) != (
            options.run_id,
            options.node_id,
            options.address,
        ):
            return f"this vault belongs to the run {options.run_id!r}, node {options.node_id} at {options.address}"

        self._services.options = new_options
        if self._agent is not None:
            self._agent.close("another agent connected")
        self._agent = channel
        channel.switch_handlers(on_message=self._on_agent_message, on_close=self._on_agent_closed)
        _host, port, *_ = self._control_listener.getsockname()
        channel.send(messages.AgentWelcome(pid=os.getpid(), address=new_options.address, port=port))
        return ""

    def _on_agent_message(self, channel: VaultChannel, message: VaultMessage) -> None:
        if not isinstance(message, messages.Request):
            channel.close(f"expected a request, received {type(message).__name__}")
            return

        def answer(result: messages.CommandResult) -> None:
            channel.send(messages.CommandResponse(message.id, result))

        try:
            self._execute(message.order, answer)
        except ValueError as error:
            answer(messages.ClientRefused(str(error)))

    def _execute(self, command: messages.VaultCommand, answer: Callable[[messages.CommandResult], None]) -> None:
        """Execute an agent's command, and call ``answer`` once with the result, possibly after returning.

        Raises:
            ValueError: If the command is refused.
        """
        core = self._core
        services = self._services
        result: messages.CommandResult = None
        match command:
            case messages.Assign():
                core.assign(command.assignment)
                self._admit_waiting_workers()
            case messages.Load():
                core.prepare_restore(command.prepare)
            case messages.SaveSnapshots():
                core.saver.save(command)
            case messages.WriteCheckpoint():
                core.coordinator.request_checkpoint(command.step)
            case messages.SetAside():
                core.saver.set_aside(command)
            case messages.Rescue():
                core.saver.rescue(command, core.coordinator.verdict, core.ranks.keys())
            case messages.GetSnapshots():
                result = core.inventory()
            case messages.SetMemoryLimit():
                services.options = replace(services.options, memory_limit_fraction=command.fraction)
            case messages.EndVault():
                services.loop.stop()
            case messages.GetStatus():
                result = messages.Status(build_status(core, services.memory))
            case messages.FreezeSnapshots():
                core.freeze(answer, lists_all=command.lists_all)
                return
        answer(result)

    def _admit_waiting_workers(self) -> None:
        waiting = self._waiting_workers
        self._waiting_workers = []
        for channel, hello, pid in waiting:
            if not channel.closed:
                self._on_local_hello((pid, os.geteuid()), channel, hello)

    def _on_agent_closed(self, channel: VaultChannel, reason: str) -> None:
        if channel is self._agent:
            self._agent = None
            self._without_agent_since_s = self._services.loop.active_time_s
            self._services.log(f"the agent disconnected ({reason})")


def build_status(core: VaultCore, memory: SegmentPool) -> dict[str, object]:
    """Collect the vault's status fields, for its agent and for ``lmres status``."""
    verdict = core.coordinator.verdict
    lag = core.progress.lag.worst(time.monotonic())
    link = core.link_summary()
    return {
        "pid": os.getpid(),
        "frozen": core.state is not VaultState.ACTIVE,
        "memory_bytes": memory.held_bytes,
        "memory_limit_bytes": memory.headroom.limit,
        "allocated_bytes": memory.total_allocated_bytes,
        "budget": core.allocator.status(),
        "safe": verdict.safe,
        "lag": None if lag is None else asdict(lag),
        "verified": max(verdict.verified, default=None),
        "anchor": verdict.anchor,
        "anchor_age_s": core.progress.capture_times.age_s(verdict.anchor, time.monotonic()),
        "replayed_share": verdict.replayed_share,
        "coordinator_connected": core.coordinator.connected,
        "ranks": {
            str(number): {
                "newest": max(rank.sealed_keys, default=None),
                "buffers": [buffer.state.value for buffer in rank.buffers],
                "worker": rank.worker is not None,
                "interval": verdict.steps.interval,
                "choice": asdict(rank.intervals.choice),
                "overhead": rank.intervals.overhead,
                "startup_cost_s": rank.intervals.startup_cost_s,
            }
            for number, rank in sorted(core.ranks.items())
        },
        "replicas": [
            {"rank": copy.rank, "step": copy.step, "origin": copy.origin, "has": copy.has}
            for copy in core.receiver.copies()
        ],
        "pulled_bytes": core.receiver.pulled_bytes,
        "least_copy_s": core.min_replication_s(),
        "bytes_per_s": core.receiver.bytes_per_s,
        "link": None if link is None else asdict(link),
        "copies": core.announcer.status(),
        "is_rescuing": core.saver.is_setting_aside or core.persister.is_writing_last_finite,
        "durable": core.persister.status(),
    }
