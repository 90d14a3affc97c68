"""A line of lmres in a worker waits for no reader."""

import os
import socket

import pytest

from lmres.system.log_output import write_log_line

pytestmark = pytest.mark.default


@pytest.mark.parametrize("kind", ["pipe", "socket"])
def test_a_full_or_closed_descriptor_drops_the_line(kind: str) -> None:
    reader, writer = os.pipe() if kind == "pipe" else (end.detach() for end in socket.socketpair())
    write_log_line("first", writer)
    write_log_line("x" * (8 << 20), writer)
    write_log_line("dropped", writer)
    assert os.get_blocking(writer), "the program's own writes must not change"
    text = os.read(reader, 8 << 20)
    assert text.startswith(b"first\nxxx") and b"dropped" not in text
    os.close(reader)
    write_log_line("to nobody", writer)
    os.close(writer)
    write_log_line("to nothing", writer)
