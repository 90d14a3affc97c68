"""Learn from the other hosts, before the store exists, what one host cannot know by itself.

A roll call only decides between joining the others and training alone, as the command would have done. It carries
digests and no secret. Hosts that join are authenticated and compared again at the store.
"""

import contextlib
import queue
import socket
import threading
import time
from typing import Literal

from lmres.errors import StoreLost
from lmres.prefix.scheduler import Job
from lmres.store.tcp.server import bind_endpoint
from lmres.system.addresses import current_addresses, is_loopback_host, parse_address

ROLL_CALL_TIMEOUT_S = 60.0
PORTS = range(10_000, 18_000)
_RETRY_INTERVAL_S = 0.25
_MESSAGE_TIMEOUT_S = 2.0
_MESSAGE_BYTES = 512

Verdict = Literal["same", "different", "incomplete"]


def compare_commands(job: Job, digest: str) -> Verdict:
    """Return whether all hosts of the job are launching a command with this digest. The first host decides for all."""
    deadline_s = time.monotonic() + ROLL_CALL_TIMEOUT_S
    port = PORTS[job.port % len(PORTS)]
    if job.index != "0":
        return _poll_first_host(job, port, digest, deadline_s)

    first_host = job.hosts[0]
    listener = bind_endpoint(current_addresses(first_host), port, is_public=not is_loopback_host(first_host))
    if listener is None:
        return "incomplete"

    verdicts = queue.SimpleQueue[Verdict]()
    # After the first difference this host starts its training, while the thread still answers slower hosts.
    threading.Thread(target=_serve, args=(listener, job, digest, deadline_s, verdicts), daemon=True).start()
    try:
        return verdicts.get(timeout=ROLL_CALL_TIMEOUT_S + 4 * _MESSAGE_TIMEOUT_S)
    except queue.Empty:
        return "incomplete"


def _serve(
    listener: socket.socket, job: Job, digest: str, deadline_s: float, verdicts: queue.SimpleQueue[Verdict]
) -> None:
    """Answer the hosts' polls until each one has the verdict. No connection stays open, so any number can take part."""
    seen_hosts: set[str] = set()
    notified_hosts: set[str] = set()
    verdict: Verdict | None = None
    with listener:
        listener.settimeout(_RETRY_INTERVAL_S)
        while len(notified_hosts) < job.count - 1 and time.monotonic() < deadline_s + 2 * _MESSAGE_TIMEOUT_S:
            with contextlib.suppress(OSError), listener.accept()[0] as connection:
                connection.settimeout(_MESSAGE_TIMEOUT_S)
                fields = connection.recv(_MESSAGE_BYTES).decode(errors="replace").split(" ", 2)
                if fields[2:] != [job.name]:
                    continue
                index, peer_digest, _ = fields
                seen_hosts.add(index)

                if verdict is None:
                    if time.monotonic() > deadline_s:
                        verdict = "incomplete"
                    elif peer_digest != digest:
                        verdict = "different"
                        verdicts.put(verdict)
                    elif len(seen_hosts) == job.count - 1:
                        verdict = "same"

                connection.sendall((verdict or "wait").encode())
                if verdict is not None:
                    notified_hosts.add(index)
    verdicts.put(verdict or "incomplete")


def _poll_first_host(job: Job, port: int, digest: str, deadline_s: float) -> Verdict:
    extended_deadline_s = deadline_s + ROLL_CALL_TIMEOUT_S + 2 * _MESSAGE_TIMEOUT_S
    while time.monotonic() < deadline_s:
        with (
            contextlib.suppress(OSError),
            socket.create_connection((job.hosts[0], port), _MESSAGE_TIMEOUT_S) as connection,
        ):
            connection.sendall(f"{job.index} {digest} {job.name}".encode())
            match connection.recv(_MESSAGE_BYTES):
                case b"same":
                    return "same"
                case b"different":
                    return "different"
                case b"incomplete":
                    break
                case b"wait":
                    deadline_s = extended_deadline_s  # the first host counts on this one now
        time.sleep(_RETRY_INTERVAL_S)
    return "incomplete"


def is_listening(host: str, port: int) -> bool:
    try:
        socket.create_connection((host, port), _MESSAGE_TIMEOUT_S).close()
    except OSError:
        return False
    return True


def address_seen_by_peers(port: int, timeout_s: float) -> str | None:
    """Wait for the first agent that connects to this port, and return the local address that it has used.

    A master may call itself ``localhost`` while the other hosts use its name, because torch's store listens on all
    interfaces. That agent tries again when the store is there. Returns None if the port is taken. Raises StoreLost
    if nobody comes.
    """
    listener = bind_endpoint((), port, is_public=True)
    if listener is None:
        return None

    with listener:
        listener.settimeout(timeout_s)
        try:
            connection, _ = listener.accept()
        except TimeoutError:
            raise StoreLost(
                f"no other node connected to port {port} within {timeout_s:.0f} s. Start the command on as many "
                "hosts as --nnodes specifies, and use this host's name as the rendezvous endpoint on the others"
            ) from None

    with connection:
        local_address = connection.getsockname()[0]
        return str(parse_address(local_address))
