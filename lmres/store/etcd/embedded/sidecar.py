"""The sidecar process that runs one embedded etcd member and stops it when the run ends.

The sidecar outlives its agent, so the cluster does not lose a member when an agent dies. If the sidecar is killed, the
kernel also kills the member. The data directory is deleted on exit, because a replacement member starts without data.

Some schedulers send SIGTERM to every process in a job. The agents still need the store at that point, but etcd cannot
ignore the signal. The sidecar therefore restarts a member that was terminated by a signal, and reuses its data, which
survives the process being killed.

The sidecar also holds the member's certificates, and runs its gate (see ``gates``).
"""

import asyncio
import contextlib
import ctypes
import os
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import msgspec

from lmres.errors import StoreError
from lmres.store.address import EtcdAccess
from lmres.store.etcd.http import MemberConnection
from lmres.store.etcd.messages import RangeReply, decode, newest_key_request
from lmres.store.tcp.server import ServerOptions, StoreServer
from lmres.system.auth import Secret, read_secret
from lmres.system.daemon import init_daemon, log, trim_log
from lmres.system.linux import PR_SET_PDEATHSIG
from lmres.system.sockets import Deadline

_POLL_INTERVAL_S = 0.3
_REQUEST_TIMEOUT_MS = 2_000
_STOP_TIMEOUT_S = 2.0
_MAX_STARTS = 20
_MAX_FILES = 65_536
SHUTDOWN_GRACE_MS = 1_000
ORPHAN_CUT_OFF_MS = 60_000
"""How much longer than ``silent_ms`` reads may fail once the member's agent has exited."""


@dataclass(kw_only=True)
class MemberLifetime:
    """Decides when an embedded member should stop.

    1. The member keeps running while the run's records change, which the agents' heartbeats ensure.
    2. It stops when the records are deleted, which the run's last agent does, or when they stop changing.
    3. It waits ``SHUTDOWN_GRACE_MS`` before stopping, so that the other members reach the same decision before the
       cluster loses its majority.
    4. If reads fail, the member is partitioned or the other members have stopped. It then stops after ``cut_off_ms``,
       or sooner if its agent no longer waits for the cluster to return.

    Time only advances through ``observe``, so time during which the process was suspended does not count.

    Attributes:
        founds: Whether the member bootstraps a new cluster. Such a member waits for its peers and for the first record
            as long as its agent is alive.
        silent_ms: If no record changes for this long, all agents are assumed to have been killed.
        cut_off_ms: How long reads may keep failing. This is longer than agents survive without their store.
        has_heartbeats: False for replicas that use ``lmres.quorum`` without agents, and so send no heartbeats. Once
            they have all exited, their lease expires and etcd deletes their records.
        stop_reason: Why the member should stop, or an empty string while it must keep running.
    """

    founds: bool
    silent_ms: int
    cut_off_ms: int
    has_heartbeats: bool = True

    def __post_init__(self) -> None:
        self._idle_timeout_ms = 0 if self.founds else self.silent_ms
        self._idle_reason = "its agent exited before the run started"
        self._is_past_bootstrap = not self.founds
        self._newest_revision = 0
        self._unchanged_ms = 0
        self._unreachable_ms = 0
        self.stop_reason = ""

    def observe(self, newest_revision: int | None, elapsed_ms: int, *, has_agent: bool) -> None:
        """Process the result of one poll, and set ``stop_reason`` if the member should stop.

        Args:
            newest_revision: The revision of the newest record, 0 if there are no records, or None if the read failed.
            elapsed_ms: The time since the previous poll.
            has_agent: Whether the agent that started the member is still running.
        """
        if not newest_revision and not self._is_past_bootstrap and has_agent:
            self._unchanged_ms = 0
            self._unreachable_ms = 0
            return

        self._is_past_bootstrap = True
        if newest_revision is None:
            self._unreachable_ms += elapsed_ms
            limit_ms = self.cut_off_ms if has_agent else min(self.cut_off_ms, self.silent_ms + ORPHAN_CUT_OFF_MS)
            if self._unreachable_ms >= limit_ms:
                self.stop_reason = f"the other members were unreachable for {self._unreachable_ms // 1000} s"
            if self._unchanged_ms < self._idle_timeout_ms:
                return
        else:
            self._unreachable_ms = 0

        if newest_revision is not None and newest_revision != self._newest_revision:
            if newest_revision:
                self._idle_timeout_ms = self.silent_ms
                self._idle_reason = f"no agent sent a heartbeat for {self.silent_ms // 1000} s"
            else:
                self._idle_timeout_ms = 0
                self._idle_reason = "the run is over"
            self._newest_revision = newest_revision
            self._unchanged_ms = 0

        if self.has_heartbeats or not newest_revision:
            self._unchanged_ms += elapsed_ms
        if self._unchanged_ms >= self._idle_timeout_ms + SHUTDOWN_GRACE_MS:
            self.stop_reason = self._idle_reason


class SidecarSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The settings that an agent passes to the sidecar on its command line.

    Attributes:
        agent: The agent's pid.
        command: The etcd command line.
        data: The member's data directory.
        host: The address at which the sidecar connects to the member.
        advertised_host: The host in the member's URLs.
        port: The member's client port.
        prefix: The key prefix of the run's records.
        secret_file: The path of the run's secret, if it has one.
        lifetime: Decides when the member stops.
        gate: The file descriptor of the gate's listening socket and its settings, if the member has a gate.
    """

    agent: int
    command: tuple[str, ...]
    data: str
    host: str
    advertised_host: str
    port: int
    prefix: str
    secret_file: str | None
    lifetime: MemberLifetime
    gate: tuple[int, ServerOptions] | None = None


def main(argv: list[str]) -> None:
    """Run one etcd member until it is no longer needed.

    Args:
        argv: The file descriptor of the socket that reserves the member's port, and the ``SidecarSettings`` as JSON.
    """
    claim_fd = int(argv[0])
    claim = init_daemon(claim_fd, max_open_files=_MAX_FILES)
    settings = msgspec.json.decode(argv[1], type=SidecarSettings)

    signals: list[int] = []
    for signum in (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT):  # etcd most likely receives the same signal
        signal.signal(signum, lambda signum, _: signals.append(signum))

    if settings.gate is not None:
        _start_gate(*settings.gate)
    secret = read_secret(settings.secret_file)
    shutil.rmtree(settings.data, ignore_errors=True)
    try:
        with _tls_flags(secret, settings.advertised_host) as tls:
            for _ in range(_MAX_STARTS):
                was_killed = _run_member(settings, secret, tls, signals)
                if settings.lifetime.stop_reason or not was_killed:
                    break
    finally:
        shutil.rmtree(settings.data, ignore_errors=True)
        claim.close()


def _start_gate(listener_fd: int, options: ServerOptions) -> None:
    """Hand out the run's secret for as long as this process lives."""
    server = StoreServer(options)
    server.lifetime.on_connect("sidecar")
    threading.Thread(target=asyncio.run, args=(server.serve(socket.socket(fileno=listener_fd)),), daemon=True).start()


class _TlsFlags(NamedTuple):
    """etcd's command line flags for TLS, and the descriptors of the files that they name."""

    flags: Sequence[str] = ()
    fds: Sequence[int] = ()


@contextlib.contextmanager
def _tls_flags(secret: Secret | None, host: str) -> Iterator[_TlsFlags]:
    """Yield the flags with which the member serves only those clients and members that know the secret, if any."""
    if secret is None:
        yield _TlsFlags()
        return
    from lmres.store.etcd.certificates import issue_certificate, memory_file  # slow to import, and agents import this

    authority, identity = issue_certificate(secret, host)
    with memory_file(authority) as (authority_fd, authority_path), memory_file(identity) as (own_fd, own_path):
        flags = (
            "client-cert-auth",
            f"trusted-ca-file={authority_path}",
            f"cert-file={own_path}",
            f"key-file={own_path}",
        )
        yield _TlsFlags([f"--{side}{flag}" for side in ("", "peer-") for flag in flags], (authority_fd, own_fd))


def _run_member(settings: SidecarSettings, secret: Secret | None, tls: _TlsFlags, signals: list[int]) -> bool:
    """Run the etcd process until it exits or should stop. Return whether a signal ended it."""
    prctl = ctypes.CDLL(None).prctl
    member = subprocess.Popen(
        (*settings.command, *tls.flags),
        pass_fds=tls.fds,
        stdin=subprocess.DEVNULL,
        env=member_environment(os.environ),
        preexec_fn=lambda: prctl(PR_SET_PDEATHSIG, int(signal.SIGKILL), 0, 0, 0),  # noqa: PLW1509 (takes no lock)
    )

    try:
        reason = _monitor_member(member, settings, secret, signals)
        log(f"stopping the etcd member: {reason}")
        was_killed = member.returncode is not None and member.returncode < 0
        return bool(signals) or was_killed
    finally:
        if signals:  # a graceful shutdown takes seconds, and the member must restart immediately
            signals.clear()
            member.kill()
        member.terminate()
        try:
            member.wait(_STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            member.kill()
            member.wait()


def member_environment(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the environment for the etcd process, without ``ETCD_*`` options and proxy settings.

    etcd would otherwise apply those options, and route peer traffic through the proxy. ``ETCD_UNSUPPORTED_ARCH`` is
    kept, because etcd 3.4 requires it on some CPU architectures.
    """
    environment = {}
    for name, value in environ.items():
        is_etcd_option = name.startswith("ETCD_") and name != "ETCD_UNSUPPORTED_ARCH"
        is_proxy_setting = name.lower().endswith("_proxy")
        if not is_etcd_option and not is_proxy_setting:
            environment[name] = value
    return environment


def _monitor_member(
    member: subprocess.Popen[bytes], settings: SidecarSettings, secret: Secret | None, signals: list[int]
) -> str:
    """Poll the member until it exits or should stop, and return the reason."""
    connection = MemberConnection(settings.host, settings.port, EtcdAccess(), secret)
    never_closed = threading.Event()
    lifetime = settings.lifetime
    last_poll_s = time.monotonic()
    has_records = False

    while not lifetime.stop_reason:
        time.sleep(_POLL_INTERVAL_S)
        trim_log()  # etcd writes to the same log file
        if member.poll() is not None:
            return f"the etcd process exited with code {member.returncode}"
        if signals:
            return f"received signal {signals[0]}"

        newest_revision = None
        deadline = Deadline(_REQUEST_TIMEOUT_MS)
        try:
            connection.ensure_open(deadline, never_closed)
            reply = connection.post("/v3/kv/range", newest_key_request(settings.prefix), deadline)
            newest_revision = max((kv.mod_revision for kv in decode(reply, RangeReply).kvs), default=0)
        except StoreError:
            connection.close()
        if newest_revision and not has_records:
            has_records = True
            log("the etcd member now holds the run's records, and will stop when they are deleted")

        now_s = time.monotonic()
        # A longer gap means that this process was suspended, along with this host's agents.
        elapsed_s = min(now_s - last_poll_s, _POLL_INTERVAL_S + _REQUEST_TIMEOUT_MS / 1000 + 1)
        is_agent_alive = os.getppid() == settings.agent
        lifetime.observe(newest_revision, round(elapsed_s * 1000), has_agent=is_agent_alive)
        last_poll_s = now_s
    return lifetime.stop_reason


if __name__ == "__main__":
    main(sys.argv[1:])
