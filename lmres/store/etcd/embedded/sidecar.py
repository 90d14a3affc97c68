"""The process beside an etcd member that agents have started: it starts the member, and ends it with the run.

It outlives its agent, so the death of an agent costs no member. If this process is killed, the kernel ends the member
too. The member's data is deleted at the end, because a member that comes back begins without data.

Some schedulers send SIGTERM to every process of a job. The agents still need the store then, but etcd can not ignore
this signal. So a member that was ended by a signal starts again with its data, which a killed process does not lose.
"""

import ctypes
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial

import msgspec

from lmres.errors import StoreError
from lmres.store.address import EtcdAccess
from lmres.store.etcd.http import EtcdAuth, MemberConnection
from lmres.store.etcd.messages import RangeReply, decode, newest_key_request
from lmres.system.auth import read_secret
from lmres.system.daemon import init_daemon, log, trim_log
from lmres.system.linux import PR_SET_PDEATHSIG
from lmres.system.sockets import Deadline

_POLL_INTERVAL_S = 0.3
_REQUEST_TIMEOUT_MS = 2_000
_STOP_TIMEOUT_S = 2.0
_MAX_STARTS = 20
_MAX_FILES = 65_536
SHUTDOWN_GRACE_MS = 1_000


@dataclass(kw_only=True)
class MemberLifetime:
    """Decides how long a member must live. ``end`` is the reason to end, empty while it must live.

    1. It lives while the records of a run change, because agents send heartbeats.
    2. It ends when the records are deleted, which the last agent of a run does. It also ends when nothing changes for
       ``silent_ms``: then all agents were killed.
    3. It waits ``SHUTDOWN_GRACE_MS`` before it ends, so that the other members see the same before the majority is gone.
    4. If it can not read, it is cut off from the others, or they have ended. It then waits ``cut_off_ms``, which is
       longer than agents live without their store.
    5. Replicas that use ``lmres.quorum`` without agents send no heartbeats (``has_heartbeats``). When all have ended,
       the lease of their records expires, and etcd deletes them.
    6. The first members wait for each other and for the first record, as long as their agents live (``founds``).

    Time advances only through ``passed_ms``. So a time in which the process was stopped does not count.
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
        """``newest``: the newest revision of a record, 0 if there is no record, None if it can not be read.
        ``passed_ms``: the time since the last observation. ``has_agent``: the agent that has started the member still
        runs."""
        if not newest_revision and not self._is_past_bootstrap and has_agent:
            self._unchanged_ms = 0
            self._unreachable_ms = 0
            return

        self._is_past_bootstrap = True
        if newest_revision is None:
            self._unreachable_ms += elapsed_ms
            if self._unreachable_ms >= self.cut_off_ms:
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
    """``agent``: the pid of the agent. ``command``: that of the member. ``host`` and ``port``: where it answers.
    ``prefix``: of the run's records. ``secret_file``: the run's secret."""

    agent: int
    command: tuple[str, ...]
    data: str
    host: str
    port: int
    prefix: str
    secret_file: str | None
    lifetime: MemberLifetime


def main(argv: list[str]) -> None:
    """Run one member. ``argv``: the socket that claims the endpoint, and the settings as JSON."""
    claim_fd = int(argv[0])
    claim = init_daemon(claim_fd, max_open_files=_MAX_FILES)
    settings = msgspec.json.decode(argv[1], type=SidecarSettings)

    signals: list[int] = []
    for signum in (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT):  # etcd most likely gets them too
        signal.signal(signum, lambda signum, _: signals.append(signum))

    shutil.rmtree(settings.data, ignore_errors=True)
    try:
        for _ in range(_MAX_STARTS):
            was_killed = _run_member(settings, signals)
            if settings.lifetime.stop_reason or not was_killed:
                break
    finally:
        shutil.rmtree(settings.data, ignore_errors=True)
        claim.close()


def _run_member(settings: SidecarSettings, signals: list[int]) -> bool:
    """Run the member until it must end or has ended. Return whether a signal has ended it."""
    prctl = ctypes.CDLL(None).prctl
    member = subprocess.Popen(
        settings.command,
        stdin=subprocess.DEVNULL,
        env=member_environment(os.environ),
        preexec_fn=lambda: prctl(PR_SET_PDEATHSIG, int(signal.SIGKILL), 0, 0, 0),  # noqa: PLW1509 (no threads here)
    )

    try:
        reason = _monitor_member(member, settings, signals)
        log(f"stopping the etcd member: {reason}")
        was_killed = member.returncode is not None and member.returncode < 0
        return bool(signals) or was_killed
    finally:
        if signals:  # it would take seconds to end by itself, and is needed at once
            signals.clear()
            member.kill()
        member.terminate()
        try:
            member.wait(_STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            member.kill()
            member.wait()


def member_environment(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the environment of a member. etcd reads options from it, and would send what members tell each other
    through a proxy. On some processors etcd 3.4 runs only if the user has set ETCD_UNSUPPORTED_ARCH."""
    environment = {}
    for name, value in environ.items():
        is_etcd_option = name.startswith("ETCD_") and name != "ETCD_UNSUPPORTED_ARCH"
        is_proxy_setting = name.lower().endswith("_proxy")
        if not is_etcd_option and not is_proxy_setting:
            environment[name] = value
    return environment


def _monitor_member(member: subprocess.Popen[bytes], settings: SidecarSettings, signals: list[int]) -> str:
    """Wait until the member must end or has ended, and return why."""
    login = EtcdAuth(EtcdAccess(), read_secret(settings.secret_file))
    connection = MemberConnection(settings.host, settings.port, EtcdAccess())
    never_closed = threading.Event()
    lifetime = settings.lifetime
    last_poll_s = time.monotonic()
    has_records = False

    while not lifetime.stop_reason:
        time.sleep(_POLL_INTERVAL_S)
        trim_log()  # the member writes there too
        if member.poll() is not None:
            return f"the etcd process exited with code {member.returncode}"
        if signals:
            return f"received signal {signals[0]}"

        newest_revision = None
        deadline = Deadline(_REQUEST_TIMEOUT_MS)
        get_connection = partial(connection.ensure_open, deadline, never_closed)
        try:
            reply = login.post(get_connection, "kv/range", newest_key_request(settings.prefix), deadline)
            newest_revision = max((kv.mod_revision for kv in decode(reply, RangeReply).kvs), default=0)
        except StoreError:
            connection.close()
        if newest_revision and not has_records:
            has_records = True
            log("the etcd member now holds the run's records, and will stop when they are deleted")

        now_s = time.monotonic()
        # A longer time was spent stopped, together with the agents of this host.
        elapsed_s = min(now_s - last_poll_s, _POLL_INTERVAL_S + _REQUEST_TIMEOUT_MS / 1000 + 1)
        is_agent_alive = os.getppid() == settings.agent
        lifetime.observe(newest_revision, round(elapsed_s * 1000), has_agent=is_agent_alive)
        last_poll_s = now_s
    return lifetime.stop_reason


if __name__ == "__main__":
    main(sys.argv[1:])
