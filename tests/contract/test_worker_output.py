"""A line of lmres in a worker waits for no reader."""

import os
import socket

import pytest

from lmres.system.log_output import say


@pytest.mark.parametrize("kind", ["pipe", "socket"])
def test_a_full_or_closed_descriptor_drops_the_line(kind: str) -> None:
    reader, writer = os.pipe() if kind == "pipe" else (end.detach() for end in socket.socketpair())
    say("first", writer)
    say("x" * (8 << 20), writer)
    say("dropped", writer)
    assert os.get_blocking(writer), "the program's own writes must not change"
    text = os.read(reader, 8 << 20)
    assert text.startswith(b"first\nxxx") and b"dropped" not in text
    os.close(reader)
    say("to nobody", writer)
    os.close(writer)
    say("to nothing", writer)
