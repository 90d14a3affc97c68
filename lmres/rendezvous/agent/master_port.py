"""Reserve a free ``MASTER_PORT`` for the c10d store that rank 0 creates.

The port stays bound until the next group forms, so that no other program takes it. The socket does not listen, and
SO_REUSEADDR is set after binding, so rank 0 can still bind the same port.
"""

import errno
import socket

from lmres.errors import ConfigError
from lmres.system.listen import ANY_PORT, PortRange, bind_free_port


class MasterPort:
    """A reservation of one TCP port. Any thread may read ``number``, which is 0 before the first ``reserve``."""

    def __init__(self, ports: PortRange = ANY_PORT) -> None:
        self._ports = ports
        self.number = 0
        self._socket: socket.socket | None = None

    def reserve(self, address: str) -> None:
        """Release the previous port, and bind a new port in the address family of ``address``.

        Raises:
            ConfigError: If the configured port range has no free port.
        """
        self.release()
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        sock = socket.socket(family, socket.SOCK_STREAM)
        try:
            bind_free_port(sock, "", self._ports)
        except OSError as error:
            sock.close()
            if self._ports == ANY_PORT or error.errno != errno.EADDRINUSE:
                raise
            raise ConfigError(
                f"{error.strerror}; use a larger range, with four ports for each agent on this host"
            ) from error
        _, port, *_ = sock.getsockname()
        self._socket = sock
        self.number = port

    def release(self) -> None:
        sock, self._socket = self._socket, None
        if sock is not None:
            sock.close()
