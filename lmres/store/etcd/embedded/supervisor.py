"""Start an etcd member on this host if the run needs one, and replace lost members.

This happens only if no etcd listens at the endpoints when the agent starts, or if the cluster there was started in the
same way. The agent looks until it has connected, and then a thread does. ``members`` decides, this module acts.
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
from functools import partial
from pathlib import Path

import msgspec

from lmres.errors import ConfigError, LmresError, StoreError, StoreProtocolError, StoreRefused, StoreUnavailable
from lmres.store.address import EtcdAccess, join_host_port
from lmres.store.api import MAX_TXN_BYTES
from lmres.store.etcd.client import EtcdStore
from lmres.store.etcd.embedded.sidecar import MemberLifetime, SidecarSettings
from lmres.store.etcd.http import EtcdAuth, MemberConnection, enable_auth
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
from lmres.system.addresses import current_addresses, is_local_endpoint, parse_address
from lmres.system.auth import Secret
from lmres.system.backoff import RestartBackoff
from lmres.system.daemon import start_detached
from lmres.system.sockets import Deadline

log = logging.getLogger("lmres")

QUERY_TIMEOUT_MS = 1_000
CHANGE_TIMEOUT_MS = 5_000
MIN_POLL_INTERVAL_S = 1.0
MAX_POLLS_PER_S = 50
"""With more agents each looks less often, so that the members get no more requests."""
UNREACHABLE_TIMEOUT_S = 10.0
"""How long a member may be out of reach before another host replaces it. One whose process has ended is replaced at
once, since it has no data to come back with."""
SPARE_PORT_PAIRS = 16
"""How many pairs of ports are tried for a member that takes over."""
WARN_AFTER_FAILURES = 10
"""etcd refuses to add a member until the others have been connected for some seconds."""
MIN_VERSION = (3, 4)
MEMBER_LIST_PATH = "cluster/member/list"
LOG_FILE_NAME = "etcd.log"
"""In the state folder."""


@dataclass(kw_only=True, eq=False)
class MemberSupervisor:
    """Runs at most one member for this agent. ``max_nodes`` to ``read_timeout_s`` are the agent's options.

    ``idle_timeout_s``: if no agent was heard for so long, all have ended. ``has_heartbeats``: see ``MemberLifetime``.
    ``secret``: the members answer only clients that know it.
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

    def __post_init__(self) -> None:
        self._auth = EtcdAuth(EtcdAccess(), self.secret)
        self._pending_secret = self.secret  # until the members know it
        self._planned_addresses = member_addresses(self.store.address.endpoints)
        self._sidecar: subprocess.Popen[bytes] | None = None
        self._retry = RestartBackoff()
        self._replaced_name = ""
        """The lost member that this host replaces. A new one can often be added only some seconds later."""
        self._host_address: str | None = None
        self._unreachable_since: dict[int, float] = {}
        self._stop_event = threading.Event()

    def start(self, address: str) -> None:
        """Keep looking, if agents have started the cluster. ``address``: this host's, where it may take over the member
        of another host."""
        members = self._list_members()
        if members is not None and not is_embedded_cluster(members):
            return
        self._host_address = address
        threading.Thread(target=self._run, name="lmres-etcd", daemon=True).start()

    def stop(self) -> None:
        """Start no further member. One that runs here ends by itself with the run."""
        self._stop_event.set()

    def _run(self) -> None:
        interval_s = max(MIN_POLL_INTERVAL_S, self.max_nodes / MAX_POLLS_PER_S)
        failures = 0
        while not self._stop_event.wait(interval_s):
            try:
                self.poll()
                failures = 0
            except (LmresError, OSError) as error:  # the run goes on with the members that there are
                failures += 1
                if failures == WARN_AFTER_FAILURES:
                    log.warning("failed to replace a lost etcd member from this host; still retrying: %s", error)

    def poll(self) -> None:
        """Look at the members once, and start one here if that is needed. Raises ConfigError if this host can not."""
        if self._sidecar is not None and self._sidecar.poll() is not None:
            self._sidecar = None
            log.warning("the etcd member on this host exited; see %s for the reason", self.state_dir / LOG_FILE_NAME)
        is_running = self._sidecar is not None
        if is_running and self._host_address is None:
            return

        members = self._list_members()
        if members is not None:
            self.store.update_members(members)
            if is_running and self._pending_secret is not None:
                enable_auth(self._send, self._pending_secret)
                self._pending_secret = None
        elif self._host_address is not None:
            return  # the cluster is away. A new one would not have the run's records

        if is_running or self.is_host is False or time.monotonic() * 1000 < self._retry.due_ms:
            return

        lost_ids = []
        if members is not None:
            lost_ids = [member.id for member in members if self._probe_lost(member)]
            if is_cluster_complete(members, self._planned_addresses) and not lost_ids:
                return
        self._fill_vacancy(members, lost_ids)

    def _fill_vacancy(self, members: Sequence[ClusterMember] | None, lost_ids: Sequence[int]) -> None:
        """Claim an address on this host, and start a member there if the cluster needs one."""
        with contextlib.ExitStack() as claims:
            local_addresses = [address for address in self._planned_addresses if _is_local_host(address.host)]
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
        return [MemberAddress(host=host, port=port, peer_port=port + 1) for port in range(first_port, end_port, 2)]

    # -- what there is ------------------------------------------------------------------------------------------------

    def _list_members(self) -> tuple[ClusterMember, ...] | None:
        """Return the members as one of them lists them, None if none answers."""
        try:
            return decode(self._send(MEMBER_LIST_PATH, b"{}", QUERY_TIMEOUT_MS), MembersReply).members
        except StoreError:
            return None

    def _change_membership(self, operation: str, message: dict[str, object]) -> tuple[ClusterMember, ...]:
        """Add or remove a member, and return the members."""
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
                with contextlib.closing(MemberConnection(host, port, EtcdAccess())) as connection:
                    list_reply = self._post(connection, MEMBER_LIST_PATH, b"{}", attempt_deadline)
                    cluster_id = decode(list_reply, MembersReply).header.cluster_id
                    if self.store.cluster_id not in ("", cluster_id):
                        # Of another run, on a host that was lost.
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
        return self._auth.post(partial(connection.ensure_open, deadline, self._stop_event), path, body, deadline)

    def _probe_lost(self, member: ClusterMember) -> bool:
        """Ask a member, and note its silence. Return whether its process has ended, or it is silent for SILENT_S."""
        now_s = time.monotonic()
        for host, port in member.endpoints:
            try:
                with contextlib.closing(MemberConnection(host, port, EtcdAccess())) as connection:
                    reply = self._post(connection, MEMBER_LIST_PATH, b"{}", Deadline(QUERY_TIMEOUT_MS // 2))
                if decode(reply, MembersReply).header.member_id != member.id:
                    return True
                self._unreachable_since.pop(member.id, None)
                return False
            except (StoreRefused, StoreProtocolError):  # no process has its port, or another one
                return True
            except StoreUnavailable:
                pass

        unreachable_since_s = self._unreachable_since.setdefault(member.id, now_s)
        return now_s - unreachable_since_s >= UNREACHABLE_TIMEOUT_S

    # -- starting a member --------------------------------------------------------------------------------------------

    def _start_member(self, action: MemberStart, members: Sequence[ClusterMember], claim: socket.socket) -> None:
        command = _find_etcd_command(self.etcd_binary)
        is_new_cluster = not members  # a first member may also start late, when the run has begun
        if action.is_initial_member:
            members = initial_members(self._planned_addresses)
        else:
            if action.replaces is not None:
                self._change_membership("remove", {"ID": action.replaces.id})
                self._replaced_name = action.replaces.name
            members = self._change_membership("add", {"peerURLs": [action.address.peer_url]})
            if len(members) > len(self._planned_addresses):  # another host was faster
                added_id = next(member.id for member in members if action.address.peer_url in member.peer_urls)
                self._change_membership("remove", {"ID": added_id})
                return

        self._sidecar = self._start_sidecar(action, members, command, claim, is_new_cluster=is_new_cluster)
        # Where no member can live, the pauses grow, and another host takes over.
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
        address = action.address
        store_address = self.store.address
        data_dir = self.state_dir / f"etcd-{address.port}"  # an earlier agent's member may still use this folder

        # The name of a host may lead to loopback on that host, but not on others. So only an endpoint that is loopback
        # everywhere limits the member to it.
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
            "listen-client-urls": f"http://{join_host_port(listen_host, address.port)}",
            "advertise-client-urls": address.client_url,
            "listen-peer-urls": f"http://{join_host_port(listen_host, address.peer_port)}",
            "initial-advertise-peer-urls": address.peer_url,
            "initial-cluster": format_initial_cluster(address, members),
            "initial-cluster-state": "new" if action.is_initial_member else "existing",
            "initial-cluster-token": f"lmres-{store_address.run}",
            # A lost leader is replaced within a second. A member that was only slow must not cause an election.
            "heartbeat-interval": 50,
            "election-timeout": 500,
            "pre-vote": "true",
            # Heartbeats are many small changes, of which only the last matters.
            "auto-compaction-mode": "periodic",
            "auto-compaction-retention": "1m",
            "snapshot-count": 10_000,
            "quota-backend-bytes": 8 << 30,
            "bcrypt-cost": 4,  # the password is random and long, so it needs no slow digest
            "max-request-bytes": MAX_TXN_BYTES + (1 << 20),
            "logger": "zap",
            "log-level": "warn",
            "log-outputs": "stderr",
        }
        arguments = [f"--{name}={value}" for name, value in flags.items()]

        silent_ms = round(self.idle_timeout_s * 1000)
        cut_off_ms = round(self.read_timeout_s * 1000) + silent_ms
        settings = SidecarSettings(
            agent=os.getpid(),
            command=(*command, *arguments),
            data=str(data_dir),
            host=connect_host,
            port=address.port,
            prefix=f"{store_address.etcd.prefix}/",
            secret_file=store_address.secret_file,
            lifetime=MemberLifetime(
                founds=is_new_cluster, silent_ms=silent_ms, cut_off_ms=cut_off_ms, has_heartbeats=self.has_heartbeats
            ),
        )
        return start_detached(
            "lmres.store.etcd.embedded.sidecar",
            [str(claim.fileno()), msgspec.json.encode(settings).decode()],
            libraries=[msgspec],
            listener=claim,
            log_path=self.state_dir / LOG_FILE_NAME,
            oom_score=oom_score.CRITICAL_SCORE,
        )


def _find_etcd_command(path: str | None) -> tuple[str, ...]:
    """Return the command of etcd. Raises ConfigError if there is none, or an old one."""
    program = path or "etcd"
    executable = shutil.which(program)
    if executable is None:
        raise ConfigError(
            f"no etcd answers at --rdzv-endpoint, and this host cannot start one because {program!r} was not found: "
            "install it (Debian and Ubuntu: apt-get install etcd-server), or set its path with "
            "--rdzv-conf=etcd_binary=PATH"
        )

    # Data need not survive a loss of power, because a lost member begins again without data. So no write waits for the
    # disk, if this version of etcd allows that.
    for command in ((executable, "--unsafe-no-fsync"), (executable,)):
        try:
            result = subprocess.run([*command, "--version"], capture_output=True, text=True, timeout=20, check=False)
        except (OSError, subprocess.TimeoutExpired) as error:
            raise ConfigError(f"etcd_binary: failed to run {executable}: {error}") from error

        match = re.search(r"etcd Version: (\d+\.\d+)", result.stdout)
        if result.returncode == 0 and match is not None:
            version = match[1]
            if tuple(map(int, version.split("."))) < MIN_VERSION:
                raise ConfigError(f"etcd_binary: found etcd {version} at {executable}; 3.4 or newer is needed")
            return command

    output = result.stderr or result.stdout
    raise ConfigError(f"etcd_binary: {executable} is not etcd: --version printed {output[:200]!r}")


def has_local_member(members: Sequence[ClusterMember], lost_ids: Sequence[int]) -> bool:
    """Return whether a living member is on this host. Another agent may have started it, or an earlier one. With a
    second member, the loss of this host could cost the majority."""
    live_members = (member for member in members if member.id not in lost_ids)
    return any(_is_local_host(host) for member in live_members for host in member.hosts)


def _is_local_host(host: str) -> bool:
    return is_local_endpoint(current_addresses(host), override=None)


def _claim_free_address(
    addresses: list[MemberAddress], claims: contextlib.ExitStack
) -> tuple[MemberAddress, socket.socket] | None:
    """Return the first address that is free, and a socket that no other agent of this host can have for its port.
    The kernel frees the name of that socket when its last holder has ended."""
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
