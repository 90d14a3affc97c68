"""Give an embedded cluster a secret although its hosts are not known to share a file.

Beside each member at an endpoint runs a *gate*: an empty ``tcp`` store that hands out the run's secret, by the rules of
``lmres.store.tcp.admission``. An agent gets the secret from any gate before it connects to etcd. It then stays
connected to all gates, so that they know the run's hosts, and learn from the first decider whether a place is vacant.

If neither a gate nor a member answers, the first endpoint's host creates the secret. The others do so only after a
delay, so that the run also starts without that host. Hosts that started at different times can have their turns at
once. A host therefore opens its gate's port first, and creates the secret only if no other gate's port is open then.
Of two such hosts, at least one sees the other, closes its port, and asks again.

A member of a killed job keeps its gate open for a while, even without a majority. An agent waits for such a gate to
close if it refuses, and begins again if it has got its secret there.

etcd's replies cannot say whom the gates have admitted. Such a run therefore never counts as private.
"""

import contextlib
import itertools
import socket
import threading
import time
from pathlib import Path
from typing import NamedTuple

from lmres.errors import StoreDenied, StoreError, StoreProtocolError, StoreSecretMismatch, StoreUnavailable
from lmres.store.address import EtcdAccess
from lmres.store.api import Txn
from lmres.store.connection import MAX_RETRY_S, ConnectRequest
from lmres.store.etcd.http import MemberConnection
from lmres.store.etcd.members import MemberAddress, member_addresses
from lmres.store.run_secret import describe_mismatch
from lmres.store.tcp.admission import Demand
from lmres.store.tcp.client import StoreAccess, TcpStore
from lmres.store.tcp.host_list import write_host_list
from lmres.store.tcp.joining import NotAdmitted, RefusalTimer, prove_or_ask
from lmres.store.tcp.server import ServerOptions, bind_endpoint
from lmres.system.addresses import is_local_host, local_addresses
from lmres.system.auth import Secret, random_secret
from lmres.system.sockets import Deadline, probe_hosts
from lmres.system.user_secret import keep_run_secret, renew_if_exposed

FOUNDING_DELAY_S = 15.0
"""How long an endpoint's host waits for each host before it in the list, until it creates the secret itself."""
LEFTOVER_TIMEOUT_S = 120.0
"""How long a minority of the gates may refuse an agent, or a gate's port may be open without an answer.

A member without agent and majority stops sooner.
"""
_TIMEOUT_MS = 1_000
_REPORT_INTERVAL_S = 0.5
_MAX_CHECKS_PER_S = 50
"""The combined rate at which the agents that have nothing to report check their connection to a gate."""


class Gate(NamedTuple):
    """The listening socket and the settings of a gate, which its member's sidecar runs."""

    listener: socket.socket
    options: ServerOptions


class SecretOutdated(StoreError):
    """No gate has the secret any more, so its cluster has stopped. Pass the gates again."""


class Gates:
    """One agent's use of the gates. It first passes this object to ``wait_for_store``, and then calls ``start``.

    Attributes:
        secret: The run's secret after ``connect_probe``. It remains None for a cluster that the user runs.
        secret_file: A private file with the secret, after ``start``.
        access: Receives the run's demand for hosts.
    """

    def __init__(self, request: ConnectRequest) -> None:
        self.secret: Secret | None = None
        self.secret_file: str | None = None
        self.access = StoreAccess(is_store_proven=False)
        self._request = request
        self._addresses = member_addresses(request.store.endpoints)
        self._host_addresses = tuple(local_addresses())
        self._start_s = time.monotonic()
        self._refusals = RefusalTimer(self._start_s + request.timeout_s - 2 * MAX_RETRY_S, request.heartbeat_timeout_s)
        self._first_listeners: dict[int | None, socket.socket] = {}  # of the host that has created the secret, by port
        self._has_own_gate = False
        self._patience_s = min(LEFTOVER_TIMEOUT_S, request.timeout_s - 2 * MAX_RETRY_S)
        self._foreign_ports: set[MemberAddress] = set()  # where another program has answered instead of a gate
        self._open_since_s: dict[MemberAddress, float] = {}
        self._stopped = threading.Event()

    def connect_probe(self, *, timeout_ms: int) -> None:
        """Try once to get the run's secret, or to create it.

        Raises:
            StoreSecretMismatch: If this host cannot get the secret.
            StoreUnavailable: If the caller should try again.
        """
        answers = probe_hosts(self._request.store.endpoints, _TIMEOUT_MS)
        reachable = [address for address, has_answered in zip(self._addresses, answers, strict=True) if has_answered]
        if self._ask_gates(reachable, timeout_ms):
            return
        try:
            if not any(map(_has_open_service, reachable)):
                self._create_secret()
        except StoreDenied as error:
            ports = ", ".join(sorted({str(address.gate_port) for address in self._addresses}))
            reason = f"{error}. No host of the endpoint hands out a secret on port {ports}"
            if time.monotonic() - self._start_s < FOUNDING_DELAY_S:  # the member may be starting or stopping
                raise StoreUnavailable(reason) from error
            raise StoreSecretMismatch(describe_mismatch(reason)) from error

    def _ask_gates(self, addresses: list[MemberAddress], timeout_ms: int) -> bool:
        """Get the secret from the first gate that grants it. Return False if no gate answers."""
        refusals: dict[MemberAddress, NotAdmitted] = {}
        for address in addresses:
            with contextlib.closing(self._client_of(address)) as gate:
                try:
                    prove_or_ask(gate, self._request.secrets.candidates(), timeout_ms=timeout_ms)
                except NotAdmitted as error:
                    refusals[address] = error
                except StoreProtocolError:
                    self._foreign_ports.add(address)
                except StoreError:  # this host runs no member, or its gate does not answer yet
                    self._foreign_ports.discard(address)
                else:
                    if gate.access.run_secret is not None:
                        self.secret = gate.access.run_secret
                        return True
        if not refusals:
            return False

        address, refusal = next(iter(refusals.items()))
        if len(refusals) <= len(self._addresses) // 2 and time.monotonic() - self._start_s < self._patience_s:
            raise StoreUnavailable(f"an etcd member on {address.host}, perhaps of an earlier job, refuses this host")
        raise self._refusals.error_for(refusal) from refusal

    def check_secret(self) -> None:
        """Raise SecretOutdated unless a gate still has the secret. Call this before starting a member."""
        if self._first_listeners or self._has_own_gate:
            return
        for address in self._addresses:
            with contextlib.closing(self._client_of(address)) as gate, contextlib.suppress(StoreError):
                gate.connect_probe(timeout_ms=_TIMEOUT_MS)
                return
        raise SecretOutdated("the etcd cluster at the endpoint has stopped")

    def _create_secret(self) -> None:
        """Create the secret if it is this host's turn. The gate's port is the lock between the agents of this host."""
        request = self._request
        turn = int((time.monotonic() - self._start_s) / FOUNDING_DELAY_S)
        address = next((each for each in self._addresses[: turn + 1] if is_local_host(each.host)), None)
        listener = None if address is None or request.is_host is False else _listen(address)
        if address is None or listener is None:
            raise StoreUnavailable("no host of the endpoint has started its etcd member yet")
        if (rival := self._find_starting_gate(address)) is not None:
            listener.close()
            raise StoreUnavailable(
                f"port {rival.gate_port} of {rival.host} is open, but does not hand out a secret yet"
            )
        if request.secrets.shared_file is not None:
            renew_if_exposed(Path(request.secrets.shared_file))
        self._first_listeners[address.gate_port] = listener
        self.secret = random_secret()

    def _find_starting_gate(self, own: MemberAddress) -> MemberAddress | None:
        """Return another member whose gate's port is open, so that its host may be creating the secret."""
        others = [
            address
            for address in self._addresses
            if address not in self._foreign_ports
            and not (address.gate_port == own.gate_port and is_local_host(address.host))
        ]
        ports = [(address.host, address.gate_port or 0) for address in others]
        are_open = probe_hosts(ports, _TIMEOUT_MS, must_listen=True)
        now_s = time.monotonic()
        self._open_since_s = {
            address: self._open_since_s.get(address, now_s) for address in itertools.compress(others, are_open)
        }
        return next((each for each, since_s in self._open_since_s.items() if now_s - since_s < self._patience_s), None)

    def open_gate(self, address: MemberAddress) -> Gate | None:
        """Open the gate of a member, or None if it has no port for one."""
        request = self._request
        first_listener = self._first_listeners.pop(address.gate_port, None)
        listener = first_listener or _listen(address)
        if listener is None:
            return None
        self._has_own_gate = True
        options = ServerOptions(
            secret_file=self.secret_file,
            user_secret_files=request.secrets.user_files,
            hosts_file=write_host_list(request.listed_hosts, request.state_dir),
            is_full=first_listener is None and request.heartbeat_timeout_s is not None,  # only agents report
        )
        return Gate(listener, options)

    def start(self) -> None:
        """Keep the secret in a file, and stay connected to the gates until ``close``."""
        assert self.secret is not None
        self.secret_file = keep_run_secret(self.secret)
        self.access.run_secret = self.secret
        for address in self._addresses:
            threading.Thread(target=self._report_to, args=(address,), name="lmres-gate", daemon=True).start()

    def close(self) -> None:
        self._stopped.set()

    def _report_to(self, address: MemberAddress) -> None:
        while not self._stopped.is_set():
            # The gate is lost with its member, and returns with it.
            with contextlib.closing(self._client_of(address)) as gate, contextlib.suppress(StoreError):
                check_at_s = 0.0
                while not self._stopped.is_set():
                    demand = self.access.demand
                    if demand is not None or time.monotonic() >= check_at_s:
                        # A standby costs this run no privacy.
                        gate.access.demand = Demand.NEEDED if demand is Demand.ROOM else demand
                        gate.transact(Txn(), timeout_ms=_TIMEOUT_MS)
                        check_at_s = time.monotonic() + self._request.max_nodes / _MAX_CHECKS_PER_S
                    self._stopped.wait(_REPORT_INTERVAL_S)
            self._stopped.wait(_REPORT_INTERVAL_S)

    def _client_of(self, address: MemberAddress) -> TcpStore:
        assert address.gate_port is not None
        gate = TcpStore((address.host, address.gate_port), client_id=self._request.client_id, secret=self.secret)
        gate.access.host_addresses = self._host_addresses
        return gate


def _listen(address: MemberAddress) -> socket.socket | None:
    return None if address.gate_port is None else bind_endpoint((), address.gate_port, is_public=True)


def _has_open_service(address: MemberAddress) -> bool:
    """Return whether something that needs no secret answers at an endpoint, such as a cluster that the user runs.

    Raises:
        StoreDenied: If a member answers that needs a secret.
    """
    deadline = Deadline(_TIMEOUT_MS)
    try:
        with contextlib.closing(MemberConnection(address.host, address.port, EtcdAccess())) as member:
            member.open(deadline, threading.Event())
            member.post("/v3/cluster/member/list", b"{}", deadline)
    except StoreDenied:
        raise
    except StoreUnavailable:
        return False
    except StoreProtocolError:  # the client of etcd will report it
        pass
    return True
