"""The connections of workers: their messages, and the end of their processes.

A closed socket does not prove that the worker is dead, and an open one does not prove that it lives: children that it
forked (data loaders) keep the socket open. So the process itself is watched.
"""

from __future__ import annotations

import contextlib
import os

from lmres.gemini.protocol import messages
from lmres.gemini.protocol.messages import VaultMessage
from lmres.gemini.vault.core import VaultCore
from lmres.gemini.vault.ranks import LocalRank
from lmres.gemini.vault.services import Services
from lmres.gemini.wire.channel import VaultChannel
from lmres.system import linux


class WorkerLink:
    """The connection of one worker, after its first message."""

    def __init__(
        self, services: Services, core: VaultCore, channel: VaultChannel, rank: LocalRank, *, pid: int
    ) -> None:
        self._services = services
        self._core = core
        self._channel = channel
        self.rank = rank
        self.pid = pid
        self.awaits = False
        self._pidfd = -1
        with contextlib.suppress(OSError):  # on an old kernel only the socket shows it
            self._pidfd = linux.pidfd_open(pid)
            services.loop.watch(self._pidfd, self._died)
        channel.on_message = self._receive
        channel.on_close = self._closed
        rank.attach(self, core.generation)
        core.worker_came()

    def send(self, message: VaultMessage, fds: tuple[int, ...] = ()) -> None:
        self._channel.send(message, fds)

    def close(self, reason: str) -> None:
        """Disconnect the worker for good: it does not connect again."""
        self.send(messages.ClientRefused(reason))
        self._channel.close(reason)

    def _receive(self, channel: VaultChannel, message: VaultMessage) -> None:
        try:
            match message:
                case messages.Reserve():
                    self._core.when_restored(self.rank, lambda: self._reserve(message))
                    return
                case messages.Seal():
                    self._core.seal(self.rank, message)
                case messages.Discard():
                    self.rank.discard(message)
                case messages.StepNotFinite():
                    self.rank.report_not_finite(message)
                case messages.ReplayReport():
                    self.rank.replay(message.result)
                case messages.Pace():
                    before, self.rank.pace = self.rank.pace, message
                    if (before.wanted, before.replay_interval) == (message.wanted, message.replay_interval):
                        return
                case messages.Withdraw():
                    self._core.withdraw(self.rank, message.step)
                case messages.Flush():
                    self._core.flush(self.rank, message.step, lambda: self.send(messages.Flushed(message.step)))
                    return
                case messages.Force():
                    self._core.force(self.rank, message.step, self.send)
                case messages.Missed():
                    self.rank.skip_before(message.step)
                    self.rank.extra_step = max(self.rank.extra_step, message.extra_step)
                case messages.Overdue():
                    fields: dict[str, object] = {
                        "rank": self.rank.rank,
                        "steps": message.steps,
                        "work_s": message.work_s,
                    }
                    self._services.emit("overdue", fields)
                    return
                case messages.Await():
                    self.awaits = True
                    self._core.answer_worker(self.rank)
                    return
                case _:
                    channel.close(f"{type(message).__name__} was not expected")
                    return
        except ValueError as error:
            self.close(str(error))
            return
        self._core.changed()

    def _died(self, _: int) -> None:
        self._services.loop.unwatch(self._pidfd)
        os.close(self._pidfd)
        self._pidfd = -1
        self._channel.read_and_close(f"its process {self.pid} ended")
        self.rank.memory.died(self)

    def _closed(self, _: VaultChannel, reason: str) -> None:
        if self.rank.worker is self:
            self.rank.memory.detach(dead=self._pidfd < 0)
            self._services.log(f"rank {self.rank.rank}: worker {self.pid} disconnected ({reason})")
            self._core.changed()

    def _reserve(self, message: messages.Reserve) -> None:
        if self.rank.worker is self:
            self._core.reserve(self.rank, message)
