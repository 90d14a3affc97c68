"""Let the hosts of a job agree on whether they run a store cluster, although each has its own ``PATH``.

The hosts that would run the members answer on a port for as long as their launch lasts, so that a replacement finds the
decision too. Each host adopts any decision that it hears. Otherwise the first of them that can run a member decides:
for a cluster unless one of the others cannot. A host that cannot decides only while it hears none that can.
"""

import contextlib
import socket
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from lmres.prefix.roll_call import PORTS, ROLL_CALL_TIMEOUT_S, is_listening
from lmres.prefix.scheduler import Job
from lmres.store.tcp.server import bind_endpoint
from lmres.system.addresses import current_addresses, is_local_host, is_loopback_host

ABLE: Final = "able"
UNABLE: Final = "unable"
CLUSTER: Final = "cluster"
SINGLE: Final = "single"
MAJORITY_TIMEOUT_S = 10.0
"""How long a majority that can run members waits for the other hosts."""
_RETRY_INTERVAL_S = 0.05
_MAX_REQUESTS_PER_S = 500
"""The combined rate at which the hosts without a member ask."""
_TIMEOUT_S = 1.0
_MESSAGE_BYTES = 512


class StoreVote:
    """This host's part in the decision. It answers other hosts until ``close``.

    Args:
        job: The scheduler's job.
        say: Prints a line for the user.
    """

    def __init__(self, job: Job, say: Callable[[str], None]) -> None:
        self._job = job
        self._say = say
        self._port = PORTS[(job.port + 1) % len(PORTS)]
        self._state = UNABLE
        self._listener: socket.socket | None = None
        self._own_host = ""

    def wants_cluster(self, hosts: Sequence[str], is_able: bool) -> bool:
        """Return whether the job runs a cluster on ``hosts``. If they stay silent, this host goes by ``is_able``."""
        self._state = ABLE if is_able else UNABLE
        start_s = time.monotonic()
        has_store = False
        while True:
            self._listen(hosts)
            answers = self._collect(hosts)
            waited_s = time.monotonic() - start_s
            decision = _decide(answers, self._own_host, waited_s)
            is_silent = not any(state for host, state in answers.items() if host != self._own_host)
            if decision is None and (waited_s >= ROLL_CALL_TIMEOUT_S or (is_silent and has_store)):
                decision = CLUSTER if is_able else SINGLE
                self._say(
                    f"lmres: {', '.join(host for host in hosts if not answers[host])} did not say on port {self._port} "
                    "which store the job uses, so this host chooses by whether it has etcd itself"
                )
            if decision is not None:
                break
            # A store at a host that does not answer means a firewall.
            has_store = is_silent and waited_s > _TIMEOUT_S and is_listening(hosts[0], self._job.port)
            time.sleep(max(_RETRY_INTERVAL_S, 0 if self._own_host else self._job.count / _MAX_REQUESTS_PER_S))

        if is_able and decision == SINGLE:
            self._say(f"lmres: not all of {', '.join(hosts)} have etcd in their PATH, so one host runs the store")
        self._state = decision
        return decision == CLUSTER

    def close(self) -> None:
        if self._listener is not None:
            with contextlib.suppress(OSError), self._listener:
                self._listener.shutdown(socket.SHUT_RDWR)  # interrupts ``accept``

    def _listen(self, hosts: Sequence[str]) -> None:
        """Begin to answer if this is one of ``hosts``. A new pod's name may not resolve at the first attempt."""
        for host in hosts:
            if self._listener is None and is_local_host(host):
                is_public = not is_loopback_host(host)
                self._listener = bind_endpoint(current_addresses(host), self._port, is_public=is_public)
                if self._listener is not None:
                    self._own_host = host
                    threading.Thread(target=self._serve, args=(self._listener,), daemon=True).start()

    def _serve(self, listener: socket.socket) -> None:
        while listener.fileno() >= 0:
            with contextlib.suppress(OSError), listener.accept()[0] as connection:
                connection.sendall(f"{self._state} {self._job.name}".encode())

    def _collect(self, hosts: Sequence[str]) -> dict[str, str]:
        """Return the state of each host, or "" for one that is silent. Stops asking at the first decision."""
        answers = {}
        for host in hosts:
            answers[host] = self._state if host == self._own_host else self._ask(host)
            if answers[host] in (CLUSTER, SINGLE):
                break
        return answers

    def _ask(self, host: str) -> str:
        with contextlib.suppress(OSError), socket.create_connection((host, self._port), _TIMEOUT_S) as connection:
            state, _, name = connection.recv(_MESSAGE_BYTES).decode(errors="replace").partition(" ")
            if name == self._job.name:
                return state
        return ""


def _decide(answers: Mapping[str, str], own_host: str, waited_s: float) -> str | None:
    """Return CLUSTER or SINGLE, or None if the host must ask again."""
    states = list(answers.values())
    for decision in (CLUSTER, SINGLE):
        if decision in states:
            return decision

    able_hosts = [host for host, state in answers.items() if state == ABLE]
    if not own_host or able_hosts[:1] not in ([], [own_host]):
        return None
    if UNABLE in states:
        return SINGLE
    has_majority = len(able_hosts) > len(answers) // 2
    if len(able_hosts) == len(answers) or (has_majority and waited_s >= MAJORITY_TIMEOUT_S):
        return CLUSTER
    return None
