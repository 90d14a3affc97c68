"""Take a free port, or one of those that the site opens between its hosts (``ports``)."""

import errno
import random
import socket

PortRange = tuple[int, int]
"""The first and the last port of a range."""
ANY_PORT: PortRange = (0, 0)


def listen_on(address: str, ports: PortRange, *, backlog: int = 128) -> socket.socket:
    """Return a socket that listens on this address. Raises OSError."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    listener = socket.socket(family, socket.SOCK_STREAM)
    try:
        if listener.family == socket.AF_INET6:
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        bind_free_port(listener, address, ports)
        listener.listen(backlog)
    except BaseException:
        listener.close()
        raise
    return listener


def bind_free_port(sock: socket.socket, address: str, ports: PortRange) -> None:
    """Bind a new socket to a free port of the range. Raises OSError.

    With SO_REUSEADDR it would also get a port that another agent has reserved and that nobody listens on yet. So that
    is tried only if all others are taken: a closed connection keeps its port for a minute.
    """
    first, last = ports
    for may_reuse in (0, 1):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, may_reuse)
        for port in random.sample(range(first, last + 1), last - first + 1):  # agents start together, and would collide
            try:
                sock.bind((address, port))
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                return
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
    raise OSError(errno.EADDRINUSE, f"no port from {first} to {last} is free (set by 'ports' in --rdzv-conf)")
