"""Connects each rank to its process group's store as soon as rank 0 is listening.

Warm-started workers reach the rendezvous at the same time, so the other ranks may try to connect before rank 0 is
ready.
"""

import socket
import sys
import time
from collections.abc import Mapping

from lmres.adapters.interpose import patches, table
from lmres.link.environment import COMMAND_PORT_VARIABLE

POLL_TIMEOUT_S = 5.0
"""Maximum time to poll the port. After that, torch does the waiting and reports any error."""
ATTEMPTS_PER_S = 5000
"""Target rate of connection attempts, summed over all ranks."""


def install(environment: Mapping[str, str]) -> None:
    """Patch torch's rendezvous to poll the store's port before connecting."""
    module = sys.modules.get("torch.distributed.rendezvous")
    original = getattr(module, "_create_c10d_store", None)
    if original is None:
        return

    @patches.replacing(table.GROUP_STORE, module, "_create_c10d_store")
    def create(hostname: str, port: int, rank: int, world_size: int, *args: object, **kwargs: object) -> object:
        if str(port) == environment.get(COMMAND_PORT_VARIABLE):  # see ``master_port``
            hostname = environment.get("MASTER_ADDR", hostname)
            port = int(environment.get("MASTER_PORT", port))

        deadline_s = time.monotonic() + POLL_TIMEOUT_S
        while rank and time.monotonic() < deadline_s and _is_refused(hostname, port):
            retry_delay_s = min(1.0, max(0.005, world_size / ATTEMPTS_PER_S))
            time.sleep(retry_delay_s)
        return original(hostname, port, rank, world_size, *args, **kwargs)


def _is_refused(host: str, port: int) -> bool:
    try:
        socket.create_connection((host, port), 1.0).close()
    except (OSError, OverflowError) as error:
        return isinstance(error, ConnectionRefusedError)
    return False
