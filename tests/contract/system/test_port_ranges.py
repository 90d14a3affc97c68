"""Ports from a range, as a site opens them between its hosts."""

import socket

import pytest

from lmres.errors import ConfigError
from lmres.rendezvous.agent.master_port import MasterPort
from lmres.system.listen import ANY_PORT, listen_on

pytestmark = pytest.mark.default


def test_a_port_is_used_again_at_once() -> None:
    """The kernel keeps closed connections for a minute. An agent that starts again must not wait for that."""
    with listen_on("127.0.0.1", ANY_PORT) as before:
        port = before.getsockname()[1]
        with socket.create_connection(("127.0.0.1", port), 5) as client:
            before.accept()[0].close()  # the end that closes first keeps the port
            assert client.recv(1) == b""
    with listen_on("127.0.0.1", (port, port)) as again:
        assert again.getsockname()[1] == port
        with pytest.raises(OSError, match=rf"{port} to {port}.*free"):
            listen_on("127.0.0.1", (port, port))
        with pytest.raises(ConfigError, match="larger range"):
            MasterPort((port, port)).reserve("127.0.0.1")


def test_a_reserved_port_is_given_to_nobody_else() -> None:
    """The store of the workers takes it seconds later."""
    with listen_on("127.0.0.1", ANY_PORT) as found:
        port = found.getsockname()[1]
    reserved = MasterPort((port, port))
    reserved.reserve("127.0.0.1")
    try:
        for _ in range(50):
            with listen_on("127.0.0.1", (port, port + 9)) as other:
                assert other.getsockname()[1] != port
        with socket.create_server(("127.0.0.1", port)):  # as the store does
            pass
    finally:
        reserved.release()
