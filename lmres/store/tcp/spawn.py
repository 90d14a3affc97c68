"""Start the store process: the parent binds the port, the child serves.

The agent that binds the port hosts the store. It binds before the process exists, so the kernel decides in one step.
If two agents of one host both try, one of them fails at once. Clients that connect before the server runs wait in the
listen queue.
"""

from __future__ import annotations

import errno
import ipaddress
import json
import socket
import subprocess
from collections.abc import Sequence
from pathlib import Path

import msgspec

from lmres.errors import ConfigError
from lmres.system import oom_score
from lmres.system.daemon import start_detached
from lmres.system.sockets import LISTEN_BACKLOG


def bind_endpoint(addresses: Sequence[str], port: int, *, is_public: bool = False) -> socket.socket | None:
    """Return a listening socket for the endpoint, or None if the port is in use.

    ``addresses`` are the IP addresses of the endpoint's host name. ``is_public``: other hosts may resolve the name
    differently. Otherwise, if all are loopback addresses, the socket listens only on loopback. IPv4 is preferred, so
    that every process of this host chooses the same loopback address. Raises ConfigError if the port cannot be used at
    all.
    """
    parsed = [] if is_public else [ipaddress.ip_address(address.partition("%")[0]) for address in addresses]
    try:
        if parsed and all(address.is_loopback for address in parsed):
            first = min(parsed, key=lambda address: (address.version, address))
            family = socket.AF_INET if first.version == 4 else socket.AF_INET6
            return socket.create_server((str(first), port), family=family, backlog=LISTEN_BACKLOG)
        if socket.has_dualstack_ipv6():
            return socket.create_server(("", port), family=socket.AF_INET6, dualstack_ipv6=True, backlog=LISTEN_BACKLOG)
        return socket.create_server(("", port), backlog=LISTEN_BACKLOG)
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            return None
        raise ConfigError(
            f"cannot listen on port {port} for addresses {', '.join(addresses)}: {error.strerror or error}; "
            "choose another port in the rendezvous endpoint"
        ) from error


def start_server(listener: socket.socket, *, log_path: Path, **options: int | str | None) -> subprocess.Popen[bytes]:
    """Start the store process on a socket from ``bind_endpoint``, and close the socket here.

    ``options``: see ``server.ServerOptions``. The caller keeps the Popen and polls it, so that no zombie remains if the
    server ends first. The caller never has to end the server.
    """
    try:
        return start_detached(
            "lmres.store.tcp.server",
            [str(listener.fileno()), json.dumps(options)],
            libraries=[msgspec],
            listener=listener,
            log_path=log_path,
            oom_score=oom_score.VITAL,
        )
    except OSError as error:
        raise ConfigError(f"cannot start the store process ({error}); its log is {log_path}") from error
