"""Handle the messages of local workers in the vault, and detect when their processes exit.

The socket is not a reliable liveness signal. A worker may outlive its connection, and forked children such as
DataLoader workers keep the socket open after the worker dies. The vault therefore watches the process itself.
"""

import contextlib
import os
import time
from functools import partial

from lmres.gemini import vault_events
from lmres.gemini.protocol import messages
from lmres.gemini.protocol.inventory import SnapshotKey
from lmres.gemini.protocol.messages import VaultMessage
from lmres.gemini.vault.core import VaultCore
from lmres.gemini.vault.ranks import LocalRank
from lmres.gemini.vault.replication.announcer import ReplicationState
from lmres.gemini.vault.services import VaultServices
from lmres.gemini.wire.channel import VaultChannel
from lmres.system import linux


class WorkerLink:
    """Serves the requests of one admitted worker. The constructor attaches the worker to its rank.

    Args:
        services: The vault's shared resources.
        core: The vault's core.
        channel: The worker's connection, whose handlers this object takes over.
        rank: The rank that the worker runs.
        pid: The worker's process id.
    """

    def __init__(
        self, services: VaultServices, core: VaultCore, channel: VaultChannel, rank: LocalRank, *, pid: int
    ) -> None:
        self._services = services
        self._core = core
        self._channel = channel
        self._rank = rank
        self._pid = pid
        self.awaits_restore = False
        self.awaits_preview = False
        self._pidfd: int | None = None
        with contextlib.suppress(OSError):  # old kernels lack pidfds, so only the socket reveals the exit
            self._pidfd = linux.pidfd_open(pid)
            services.loop.watch(self._pidfd, self._on_process_exited)

        channel.switch_handlers(on_message=self._on_message, on_close=self._on_closed)
        rank.attach(self, core.generation)
        self.send(messages.Schedule(core.coordinator.verdict.steps))
        core.on_changed()

    def send(self, message: VaultMessage, fds: tuple[int, ...] = ()) -> None:
        self._channel.send(message, fds)

    def close(self, reason: str) -> None:
        """Disconnect the worker with a refusal, so that it does not reconnect."""
        self._channel.refuse(reason)

    def _on_message(self, _: VaultChannel, message: VaultMessage) -> None:
        try:
            if self._handle(message):
                self._services.loop.call_soon(self._core.on_changed)  # deferred, so that one report covers this tick
        except ValueError as error:
            self.close(str(error))

    def _handle(self, message: VaultMessage) -> bool:
        """Handle one message, and return whether it may affect the vault's report or grants.

        Raises:
            ValueError: If the message does not match the worker's grant.
        """
        core = self._core
        rank = self._rank
        match message:
            case messages.Seal():
                rank.seal(message)
                began_s = time.monotonic() - message.blocking_ms / 1000
                core.progress.lag.record_capture(message.step, began_s)
                core.progress.capture_times.record(SnapshotKey(message.step, core.generation), began_s)
            case messages.Discard():
                rank.memory.clear(rank.memory.buffer_for(message))
            case messages.StepNotFinite():
                rank.record_not_finite(message)
            case messages.ReplayReport():
                rank.record_replay(message.result)
            case messages.CaptureMissed():
                rank.record_missed_capture(message)
            case messages.Withdraw():
                copy = rank.withdraw(message.step, safe=core.coordinator.safe)
                if copy is not None:
                    core.announcer.announce_withdrawal(copy)
                    self._services.log(
                        f"rank {rank.rank}: the snapshot of step {message.step} was withdrawn by the worker as unusable"
                    )
            case messages.ForceSnapshot():
                self._force(message.step)
            case messages.IntervalRequest():
                return rank.set_intervals(message)
            case messages.Reserve():
                self._services.loop.call_when(lambda: not core.is_restoring(rank), partial(self._reserve, message))
            case messages.Flush():
                self._flush(SnapshotKey(message.step, core.generation))
            case messages.CaptureOverdue():
                self._services.emit(
                    vault_events.SnapshotOverdue(rank=rank.rank, steps=message.steps, work_s=message.work_s)
                )
            case messages.AwaitSnapshot():
                self.awaits_restore = True
                self.awaits_preview = message.own_first
                core.answer_workers()
            case messages.ReadPreview():
                if self.awaits_restore:
                    core.send_ranges(rank, message.ranges)
            case _:
                self._channel.close(f"unexpected {type(message).__name__} message")
        return not isinstance(
            message, messages.Reserve | messages.Flush | messages.CaptureOverdue | messages.AwaitSnapshot
        )

    def _reserve(self, message: messages.Reserve) -> None:
        if self._rank.worker is self:
            self._rank.memory.reserve(message)
            if self._core.has_restored:
                restored_bytes = message.shared_bytes + message.own_bytes
            else:
                restored_bytes = 0
            self._services.restored_bytes_by_pid[self._pid] = restored_bytes
            self._core.allocator.invalidate_budget(measure=True)
            self._core.on_changed()

    def _flush(self, key: SnapshotKey) -> None:
        """Send ``Flushed`` once the snapshot is replicated and the rank has no hashing left.

        The worker must wait for this, because a freeze waits only briefly for digests, and this host may exit before a
        peer has fetched the step. The wait for replication has a timeout, because a peer may never fetch its copy.
        """
        core = self._core
        rank = self._rank
        loop = self._services.loop

        def is_replication_over() -> bool:
            return core.announcer.replication_state(rank.rank, key) is not ReplicationState.PENDING

        def reply_after_hashing() -> None:
            loop.call_when(lambda: not rank.is_hashing, partial(self.send, messages.Flushed(key.step)))

        loop.call_when(is_replication_over, reply_after_hashing, core.snapshot_timeout_s())

    def _force(self, step: int) -> None:
        """Request a forced snapshot of ``step``, and reply once the coordinator has accepted the step."""

        def is_accepted_or_detached() -> bool:
            return self._core.coordinator.verdict.accepted_step >= step or self._rank.worker is not self

        self._rank.force(step)
        self._services.loop.call_when(is_accepted_or_detached, partial(self._answer_force, step))

    def _answer_force(self, step: int) -> None:
        """Send ``ForceAccepted``, and revoke the readers' holds if the worker has no buffer for the capture."""
        core = self._core
        rank = self._rank
        verdict = core.coordinator.verdict
        if rank.worker is not self:
            return

        is_safe = verdict.safe is not None and verdict.safe.step == step  # also matches a restored key
        buffer = rank.find(SnapshotKey(step, core.generation))
        is_sealed = is_safe or (buffer is not None and not buffer.is_dropped)
        self.send(messages.ForceAccepted(step=step, is_sealed=is_sealed))

        if verdict.safe is not None:
            core.progress.report_forced(verdict.safe, core.ranks.values())
        if not is_sealed and rank.memory.granted_buffer is None:
            self._services.loop.call_soon(core.reader_holds.revoke_memory_holds)

    def _on_process_exited(self, _: int) -> None:
        assert self._pidfd is not None
        self._services.loop.unwatch(self._pidfd)
        os.close(self._pidfd)
        self._pidfd = None
        self._channel.read_and_close(f"process {self._pid} exited")
        self._rank.memory.on_worker_exited(self)

    def _on_closed(self, _: VaultChannel, reason: str) -> None:
        if self._rank.worker is self:
            self._services.restored_bytes_by_pid.pop(self._pid, None)
            self._rank.memory.detach(dead=self._pidfd is None)
            self._services.log(f"rank {self._rank.rank}: worker {self._pid} disconnected ({reason})")
            self._core.on_changed()
