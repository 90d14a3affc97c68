"""Start an embedded etcd member on this host when the run needs one, and replace lost members.

This only applies if no etcd is listening at the endpoints when the agent starts, or if the cluster there was started by
agents. The agent polls the supervisor until it has connected to the store, and a background thread polls after that.
``lmres.store.etcd.members`` decides what to start, and this module carries out the decision.
"""

import contextlib
import errno
import logging
import os
import re
import shutil
import socket
import subprocess
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from lmres.errors import (
    ConfigError,
    LmresError,
    StoreDenied,
    StoreError,
    StoreProtocolError,
    StoreRefused,
    StoreUnavailable,
)
from lmres.store.address import EtcdAccess, join_host_port
from lmres.store.api import MAX_TXN_BYTES
from lmres.store.etcd.client import EtcdStore
from lmres.store.etcd.embedded.gates import Gates
from lmres.store.etcd.embedded.sidecar import MemberLifetime, SidecarSettings
from lmres.store.etcd.http import MemberConnection
from lmres.store.etcd.members import (
    ClusterMember,
    MemberAddress,
    MemberStart,
    format_initial_cluster,
    initial_members,
    is_cluster_complete,
    is_embedded_cluster,
    member_addresses,
    plan_member_start,
)
from lmres.store.etcd.messages import AlreadyExists, MembersReply, decode
from lmres.system import oom_score
from lmres.system.addresses import is_local_host, parse_address
from lmres.system.advice import option_names
from lmres.system.auth import Secret
from lmres.system.backoff import RestartBackoff
from lmres.system.daemon import start_detached
from lmres.system.sockets import Deadline

log = logging.getLogger("lmres")

QUERY_TIMEOUT_MS = 1_000
CHANGE_TIMEOUT_MS = 5_000
MIN_POLL_INTERVAL_S = 1.0
MAX_POLLS_PER_S = 50
"""The maximum combined poll rate of all agents. In larger runs, each agent polls less often."""
UNREACHABLE_TIMEOUT_S = 10.0
"""How long a member may be unreachable before another host replaces it.

A member whose process has exited is replaced immediately, because its data is gone.
"""
UNPROTECTED_WARNING_S = 20.0
"""How long the cluster may be unable to lose a member before that is logged. A replacement takes less."""
SPARE_PORT_PAIRS = 16
"""The number of client and peer port pairs to try when replacing another host's member."""
WARN_AFTER_FAILURES = 10
"""The number of consecutive failed polls before a warning is logged.

Some failures are expected, because etcd only adds a member once the existing members have been connected for several
seconds.
"""
MIN_VERSION = (3, 4)
MEMBER_LIST_PATH = "cluster/member/list"
LOG_FILE_NAME = "etcd.log"
"""The name of the member's log file in the state directory."""


@dataclass(kw_only=True, eq=False)
class MemberSupervisor:
    """Monitors the embedded cluster, and runs at most one of its members on behalf of this agent.

    Attributes:
        store: The agent's store client. The supervisor keeps its endpoints up to date.
        max_nodes: The maximum number of nodes in the run, which determines the poll interval.
        is_host: If False, this agent never starts a member.
        etcd_binary: The path of the etcd executable, or None to search ``PATH``.
        read_timeout_s: How long agents tolerate an unreachable store.
        state_dir: The directory for the member's data and log.
        idle_timeout_s: If no agent sends a heartbeat for this long, all agents are assumed to have exited.
        has_heartbeats: Whether the store's clients send heartbeats. See ``MemberLifetime``.
        secret: If set, the cluster only serves clients and members that know this secret.
        gates: If set, a member at an endpoint hands out the secret.
    """

    store: EtcdStore
    max_nodes: int
    is_host: bool | None
    etcd_binary: str | None
    read_timeout_s: float
    state_dir: Path
    idle_timeout_s: float
    has_heartbeats: bool = True
    secret: Secret | None = None
    gates: Gates | None = None

    def __post_init__(self) -> None:
        self._scheme = "http" if self.secret is None else "https"
        self._planned_addresses = member_addresses(self.store.address.endpoints, self._scheme)
        self._sidecar: subprocess.Popen[bytes] | None = None
        self._retry = RestartBackoff()
        self._replaced_name = ""
        """The name of the lost member that this host is replacing.

        It is kept across polls, because etcd often accepts the replacement only several seconds after the removal.
        """
        self._host_address: str | None = None
        self._unreachable_since: dict[int, float] = {}
        self._protected_s = time.monotonic()
        """When the cluster could last lose a member."""
        self._has_warned = False
        self._stop_event = threading.Event()

    def start(self, address: str) -> None:
        """Start polling in a background thread, unless the cluster is known to be an external one.

        Args:
            address: This host's address, at which it can run a replacement for another host's member.
        """
        members = self._list_members()
        if members is not None and not is_embedded_cluster(members):
            return
        self._host_address = address
        self._protected_s = time.monotonic()
        threading.Thread(target=self._run, name="lmres-etcd", daemon=True).start()

    def stop(self) -> None:
        """Stop polling. A member that is already running on this host stops by itself when the run ends."""
        self._stop_event.set()
        if self.gates is not None:
            self.gates.close()

    def _run(self) -> None:
        interval_s = max(MIN_POLL_INTERVAL_S, self.max_nodes / MAX_POLLS_PER_S)
        failures = 0
        while not self._stop_event.wait(interval_s):
            try:
                self.poll()
                failures = 0
            except (LmresError, OSError) as error:  # the run continues with the remaining members
                failures += 1
                if failures == WARN_AFTER_FAILURES:
                    log.warning("failed to replace a lost etcd member from this host; still retrying: %s", error)

    def poll(self) -> None:
        """Check the cluster's members once, and start a member on this host if one is needed.

        Raises:
            ConfigError: If a member is needed but this host cannot start one.
        """
        if self._sidecar is not None and self._sidecar.poll() is not None:
            self._sidecar = None
            log.warning("the etcd member on this host exited; see %s for the reason", self.state_dir / LOG_FILE_NAME)
        is_running = self._sidecar is not None
        if is_running and self._host_address is None:
            return

        members = self._list_members()
        if members is not None:
            self.store.update_members(members)
        elif self._host_address is not None:
            return  # the cluster is unreachable, and a new cluster would not have the run's records

        lost_ids = []
        if members is not None:
            lost_ids = [member.id for member in members if self._probe_lost(member)]
            if self._host_address is not None and is_embedded_cluster(members):
                with contextlib.suppress(StoreUnavailable):  # the next poll tries again
                    self.store.mark_cluster(timeout_ms=QUERY_TIMEOUT_MS)
                self._report_protection([each for each in members if each.client_urls and each.id not in lost_ids])
            is_complete = is_cluster_complete(members, self._planned_addresses) and not lost_ids
            if is_complete or shutil.which(self.etcd_binary or "etcd") is None:  # other hosts may have etcd
                return
        if not is_running and self.is_host is not False and time.monotonic() * 1000 >= self._retry.due_ms:
            self._fill_vacancy(members, lost_ids)

    def _report_protection(self, working: Sequence[ClusterMember]) -> None:
        """Log when a cluster that could lose a member no longer can, and when it can again."""
        size = len(self._planned_addresses)
        if size < 3 or len(working) - 1 > size // 2:
            if self._has_warned:
                log.info("the etcd cluster has %d members again, and survives the loss of a host", len(working))
            self._protected_s = time.monotonic()
            self._has_warned = False
        elif not self._has_warned and time.monotonic() - self._protected_s >= UNPROTECTED_WARNING_S:
            self._has_warned = True
            log.warning(
                "the etcd cluster has only %d of its %d members, so the store does not survive the loss of %s. Start "
                "the job's command on another host that has etcd",
                len(working),
                size,
                " or ".join(sorted({host for member in working for host in member.hosts})),
            )

    def _fill_vacancy(self, members: Sequence[ClusterMember] | None, lost_ids: Sequence[int]) -> None:
        """Claim an address on this host, and start a member there if the cluster needs one."""
        with contextlib.ExitStack() as claims:
            local_addresses = [address for address in self._planned_addresses if is_local_host(address.host)]
            claimed = _claim_free_address(local_addresses, claims)
            needs_spare = claimed is None
            if needs_spare and self._host_address is not None and members and not has_local_member(members, lost_ids):
                claimed = _claim_free_address(self._spare_addresses(self._host_address), claims)
            if claimed is None:
                return

            address, claim = claimed
            action = plan_member_start(
                self._planned_addresses,
                local_address=None if needs_spare else address,
                spare_address=address if needs_spare else None,
                members=members,
                lost_ids=lost_ids,
                is_first_start=not self._retry.starts,
            )
            if action is not None:
                self._start_member(action, members or (), claim)

    def _spare_addresses(self, host: str) -> list[MemberAddress]:
        """Return the addresses at which this host may replace the member of another host."""
        first_port = self._planned_addresses[0].port
        end_port = min(first_port + 2 * SPARE_PORT_PAIRS, 65_535)
        ports = range(first_port, end_port, 2)
        return [MemberAddress(host=host, port=port, peer_port=port + 1, scheme=self._scheme) for port in ports]

    # -- requests to the cluster --------------------------------------------------------------------------------------

    def _list_members(self) -> tuple[ClusterMember, ...] | None:
        """Fetch the cluster's member list. Return None if no member responds."""
        try:
            return decode(self._send(MEMBER_LIST_PATH, b"{}", QUERY_TIMEOUT_MS), MembersReply).members
        except StoreError:
            return None

    def _change_membership(self, operation: str, message: dict[str, object]) -> tuple[ClusterMember, ...]:
        """Send an ``add`` or ``remove`` request for a member, and return the new member list."""
        reply = self._send(f"cluster/member/{operation}", msgspec.json.encode(message))
        return decode(reply, MembersReply).members

    def _send(self, path: str, body: bytes, timeout_ms: int = CHANGE_TIMEOUT_MS) -> bytes:
        """Send a request to the first member that answers and belongs to this run."""
        deadline = Deadline(timeout_ms)
        endpoints = self.store.endpoints
        last_error = ""
        for index, (host, port) in enumerate(endpoints):
            attempt_timeout_ms = int(deadline.remaining_s() * 1000 / (len(endpoints) - index))
            attempt_deadline = Deadline(max(1, attempt_timeout_ms))
            try:
                with contextlib.closing(MemberConnection(host, port, EtcdAccess(), self.secret)) as connection:
                    list_reply = self._post(connection, MEMBER_LIST_PATH, b"{}", attempt_deadline)
                    cluster_id = decode(list_reply, MembersReply).header.cluster_id
                    is_other = self.store.cluster_id not in ("", cluster_id)
                    if is_other or self.store.lacks_mark(connection, attempt_deadline):
                        # This run lost the host, and another run's etcd now uses the port.
                        raise StoreUnavailable(f"etcd at {host} port {port} now belongs to another cluster")
                    if path == MEMBER_LIST_PATH:
                        return list_reply
                    return self._post(connection, path, body, attempt_deadline)
            except AlreadyExists:
                raise
            except StoreError as error:
                last_error = str(error)
        raise StoreUnavailable(last_error)

    def _post(self, connection: MemberConnection, path: str, body: bytes, deadline: Deadline) -> bytes:
        """Send a request to one member and return the response body.

        Args:
            connection: The connection to the member. It is opened if necessary.
            path: The gateway path below ``/v3/``.
            body: The JSON request body.
            deadline: The deadline for connecting and receiving the response.
        """
        return connection.ensure_open(deadline, self._stop_event).post(f"/v3/{path}", body, deadline)

    def _probe_lost(self, member: ClusterMember) -> bool:
        """Probe a member, and return whether it has exited or has been unreachable for ``UNREACHABLE_TIMEOUT_S``."""
        now_s = time.monotonic()
        for host, port in member.endpoints:
            try:
                with contextlib.closing(MemberConnection(host, port, EtcdAccess(), self.secret)) as connection:
                    deadline = Deadline(QUERY_TIMEOUT_MS // 2)
                    header = decode(self._post(connection, MEMBER_LIST_PATH, b"{}", deadline), MembersReply).header
                    if header.member_id != member.id or self.store.lacks_mark(connection, deadline):
                        return True
                self._unreachable_since.pop(member.id, None)
                return False
            except (StoreRefused, StoreProtocolError, StoreDenied):  # the port is closed, or another service has it
                return True
            except StoreUnavailable:
                pass

        unreachable_since_s = self._unreachable_since.setdefault(member.id, now_s)
        return now_s - unreachable_since_s >= UNREACHABLE_TIMEOUT_S

    # -- starting a member --------------------------------------------------------------------------------------------

    def _start_member(self, action: MemberStart, members: Sequence[ClusterMember], claim: socket.socket) -> None:
        """Make the membership changes that ``action`` requires, then start the member on this host."""
        command = _find_etcd_command(self.etcd_binary)
        is_new_cluster = not members  # an initial member can also start late, after the cluster has formed
        if action.is_initial_member:
            members = initial_members(self._planned_addresses)
        else:
            if action.replaces is not None:
                self._change_membership("remove", {"ID": action.replaces.id})
                self._replaced_name = action.replaces.name
            members = self._change_membership("add", {"peerURLs": [action.address.peer_url]})
            if len(members) > len(self._planned_addresses):  # another host filled the vacancy first
                added_id = next(member.id for member in members if action.address.peer_url in member.peer_urls)
                self._change_membership("remove", {"ID": added_id})
                return

        self._sidecar = self._start_sidecar(action, members, command, claim, is_new_cluster=is_new_cluster)
        # If the member keeps failing on this host, the backoff grows, which lets another host take over.
        self._retry.record_start(int(time.monotonic() * 1000))

        url = action.address.client_url
        if self._replaced_name in ("", action.address.name):
            log.debug("started an etcd member at %s", url)
        else:
            log.info("started an etcd member at %s to replace the lost member %s", url, self._replaced_name)

    def _start_sidecar(
        self,
        action: MemberStart,
        members: Sequence[ClusterMember],
        command: tuple[str, ...],
        claim: socket.socket,
        *,
        is_new_cluster: bool,
    ) -> subprocess.Popen[bytes]:
        """Build the member's etcd command line, and start the detached sidecar process that runs it.

        Args:
            action: The member to start.
            members: The cluster's members, for ``--initial-cluster``.
            command: The etcd executable and its version-dependent flags.
            claim: The socket that reserves the member's port. The sidecar inherits it.
            is_new_cluster: Whether the cluster has not formed yet, so the member must wait for its peers.
        """
        address = action.address
        store_address = self.store.address
        data_dir = self.state_dir / f"etcd-{address.port}"  # an earlier agent's member may still use this folder

        # A host name may resolve to loopback on that host but not on others. Listen only on loopback if the endpoint is
        # a loopback address on every host.
        host_ip = parse_address("127.0.0.1" if address.host == "localhost" else address.host)
        if host_ip is not None and host_ip.is_loopback:
            listen_host = str(host_ip)
            connect_host = listen_host
        else:
            listen_host = "::" if socket.has_dualstack_ipv6() else "0.0.0.0"
            connect_host = "127.0.0.1"

        flags = {
            "name": address.name,
            "data-dir": data_dir,
            "listen-client-urls": f"{address.scheme}://{join_host_port(listen_host, address.port)}",
            "advertise-client-urls": address.client_url,
            "listen-peer-urls": f"{address.scheme}://{join_host_port(listen_host, address.peer_port)}",
            "initial-advertise-peer-urls": address.peer_url,
            "initial-cluster": format_initial_cluster(address, members),
            "initial-cluster-state": "new" if action.is_initial_member else "existing",
            "initial-cluster-token": f"lmres-{store_address.run}",
            # A lost leader is replaced within a second. A member that was only slow must not cause an election.
            "heartbeat-interval": 50,
            "election-timeout": 500,
            "pre-vote": "true",
            # Heartbeats produce many small revisions, and only the newest matters.
            "auto-compaction-mode": "periodic",
            "auto-compaction-retention": "1m",
            "snapshot-count": 10_000,
            "quota-backend-bytes": 8 << 30,
            "max-request-bytes": MAX_TXN_BYTES * 4 // 3 + (1 << 20),  # sealed values are longer
            "logger": "zap",
            "log-level": "warn",
            "log-outputs": "stderr",
        }
        arguments = [f"--{name}={value}" for name, value in flags.items()]

        silent_ms = round(self.idle_timeout_s * 1000)
        cut_off_ms = round(self.read_timeout_s * 1000) + silent_ms
        gate = None if self.gates is None else self.gates.open_gate(address)
        settings = SidecarSettings(
            agent=os.getpid(),
            command=(*command, *arguments),
            data=str(data_dir),
            host=connect_host,
            advertised_host=address.host,
            port=address.port,
            prefix=f"{store_address.etcd.prefix}/",
            secret_file=store_address.secret_file,
            lifetime=MemberLifetime(
                founds=is_new_cluster, silent_ms=silent_ms, cut_off_ms=cut_off_ms, has_heartbeats=self.has_heartbeats
            ),
            gate=None if gate is None else (gate.listener.fileno(), gate.options),
        )
        with contextlib.nullcontext() if gate is None else gate.listener:
            return start_detached(
                "lmres.store.etcd.embedded.sidecar",
                [str(claim.fileno()), msgspec.json.encode(settings).decode()],
                libraries=[msgspec],
                listener=claim,
                log_path=self.state_dir / LOG_FILE_NAME,
                oom_score=oom_score.CRITICAL_SCORE,
                inherit_sys_path=True,  # for cryptography and its dependencies
                other_fds=() if gate is None else (gate.listener.fileno(),),
            )


def _find_etcd_command(path: str | None) -> tuple[str, ...]:
    """Return the etcd executable and its version-dependent flags. Raises ConfigError if etcd is missing or too old."""
    program = path or "etcd"
    executable = shutil.which(program)
    if executable is None:
        raise ConfigError(
            f"no etcd answers at the endpoint, and this host cannot start one because {program!r} was not found: "
            "install it (Debian and Ubuntu: apt-get install etcd-server), or "
            f"{option_names().add_conf('etcd_binary=PATH')}"
        )

    # The data need not survive a power loss, because a lost member is replaced by an empty one. Disable fsync if this
    # etcd version supports that.
    for command in ((executable, "--unsafe-no-fsync"), (executable,)):
        try:
            result = subprocess.run([*command, "--version"], capture_output=True, text=True, timeout=20, check=False)
        except (OSError, subprocess.TimeoutExpired) as error:
            raise ConfigError(f"etcd_binary: failed to run {executable}: {error}") from error

        match = re.search(r"etcd Version: (\d+\.\d+)", result.stdout)
        if result.returncode == 0 and match is not None:
            version = match[1]
            release = tuple(map(int, version.split(".")))
            if release < MIN_VERSION:
                raise ConfigError(f"etcd_binary: found etcd {version} at {executable}; 3.4 or newer is needed")
            # A member with several networks may connect from an address that is not in its certificate.
            stage = "experimental-" if release < (3, 6) else ""
            return (*command, f"--{stage}peer-skip-client-san-verification")

    output = result.stderr or result.stdout
    raise ConfigError(f"etcd_binary: {executable} is not etcd: --version printed {output[:200]!r}")


def has_local_member(members: Sequence[ClusterMember], lost_ids: Sequence[int]) -> bool:
    """Return whether a live member already runs on this host, whichever agent started it.

    If one host ran two members, losing that host could cost the cluster its majority.
    """
    live_members = (member for member in members if member.id not in lost_ids)
    return any(is_local_host(host) for member in live_members for host in member.hosts)


def _claim_free_address(
    addresses: list[MemberAddress], claims: contextlib.ExitStack
) -> tuple[MemberAddress, socket.socket] | None:
    """Reserve the first address whose ports are free. Return the address and its claim, or None if all are taken.

    The claim is an abstract Unix socket named after the port, which acts as a lock between the agents on this host. The
    kernel releases the name when the last process that holds the socket exits.
    """
    for address in addresses:
        claim = claims.enter_context(socket.socket(socket.AF_UNIX))
        try:
            claim.bind(f"\0lmres-etcd-{address.port}")
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
            continue
        if _is_port_free(address.port) and _is_port_free(address.peer_port):
            return address, claim
        claim.close()
    return None


def _is_port_free(port: int) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # as etcd does
        try:
            probe.bind(("", port))
        except OSError:
            return False
    return True
