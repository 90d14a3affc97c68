"""The vault reads what a process has sent, also if it ended right after."""

import socket
from collections.abc import Callable

import pytest

from lmres.gemini.protocol import messages
from lmres.gemini.protocol.messages import VaultMessage
from lmres.gemini.wire.channel import VaultChannel, pack
from lmres.gemini.wire.loop import EventLoop

pytestmark = pytest.mark.default

SENT = [messages.Withdraw(step) for step in range(3)]


def send(channel: VaultChannel) -> None:
    """Send more messages to a process that has ended."""
    for _ in range(2):
        channel.send(messages.SnapshotNotFound())


@pytest.mark.parametrize("act", [send, lambda channel: channel.read_and_close("its process ended")])
def test_the_last_messages_of_a_process_count(act: Callable[[VaultChannel], None]) -> None:
    problems: list[BaseException] = []
    heard: list[VaultMessage | str] = []
    loop = EventLoop(problems.append)

    def close(channel: VaultChannel, reason: str) -> None:
        heard.append("closed")
        loop.stop()

    here, there = socket.socketpair()
    channel = VaultChannel(loop, here, on_message=lambda _, message: heard.append(message), on_close=close)
    there.sendall(b"".join(pack(message) for message in SENT))
    there.close()
    act(channel)
    if not channel.closed:
        loop.call_later(30.0, loop.stop)
        loop.run()
    assert heard == [*SENT, "closed"]
    assert problems == []
