"""A Python without the calls for memfds and pidfds, as that of conda-forge, and a kernel without pidfds."""

import fcntl
import os
import re
import select
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import lmres
from lmres.gemini.client import mapped
from lmres.gemini.memory import Segment
from lmres.quorum.membership import heartbeat_main
from lmres.rendezvous.workers import proctree
from lmres.system import linux

BOUND_S = 60
LACKING = {
    os: r"memfd_create|pidfd_open|copy_file_range|P_PIDFD|MFD_\w+|RWF_\w+",
    signal: r"pidfd_send_signal",
    fcntl: r"F_\w*SEAL\w*",
    select: r"EPOLLEXCLUSIVE",
    socket: r"TCP_NOTSENT_LOWAT|SO_INCOMING_CPU|IPPROTO_MPTCP",
}


@pytest.fixture
def lacking(monkeypatch: pytest.MonkeyPatch) -> None:
    for module, names in LACKING.items():
        for name in filter(re.compile(names).fullmatch, dir(module)):
            monkeypatch.delattr(module, name)


@pytest.fixture
def sleeper() -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(["sleep", "600"]) as process:
        yield process
        process.kill()


def test_only_one_module_takes_these_names_from_python() -> None:
    used = re.compile("|".join(rf"\b{module.__name__}\.({names})\b" for module, names in LACKING.items()))
    files = Path(lmres.__file__).parent.rglob("*.py")
    assert [file for file in files if used.search(file.read_text(encoding="utf-8"))] == [Path(linux.__file__)]


@pytest.mark.usefixtures("lacking")
def test_a_segment_is_sealed_and_not_inherited() -> None:
    first = Segment(100, name="tried")
    second = Segment(100, fd=os.dup(first.fd))
    try:
        assert str(Path(f"/proc/self/fd/{first.fd}").readlink()).startswith("/memfd:tried")
        assert not os.get_inheritable(first.fd)
        with pytest.raises(PermissionError):
            os.ftruncate(second.fd, 0)
    finally:
        first.close()
        second.close()


@pytest.mark.usefixtures("lacking")
def test_a_process_is_killed_and_awaited_by_its_descriptor(sleeper: subprocess.Popen[bytes]) -> None:
    descriptor = linux.pidfd_open(sleeper.pid)
    try:
        assert proctree.send_signal(proctree.read_process(sleeper.pid), signal.SIGKILL)
        assert select.select([descriptor], [], [], BOUND_S)[0] == [descriptor]
        assert os.waitid(linux.P_PIDFD, descriptor, os.WEXITED | os.WNOWAIT).si_status == signal.SIGKILL
    finally:
        os.close(descriptor)
    sleeper.wait(BOUND_S)
    with pytest.raises(ProcessLookupError):
        linux.pidfd_open(sleeper.pid)


WATCHED = """
import os, runpy, sys
def refuse(pid):
    raise PermissionError("seccomp")
path, listener, pid = sys.argv[1], sys.argv[2], os.getpid()
if os.fork() == 0:
    os.pidfd_open = refuse
    sys.argv = [path, listener, str(pid)]
    runpy.run_path(path, run_name="__main__")
else:
    sys.stdin.read()
"""


def test_a_heartbeat_ends_with_its_process_on_a_kernel_without_pidfds() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = [sys.executable, "-I", "-S", "-c", WATCHED, heartbeat_main.__file__, str(listener.fileno())]
        with (
            subprocess.Popen(command, pass_fds=[listener.fileno()], stdin=subprocess.PIPE) as watched,
            socket.create_connection(listener.getsockname(), timeout=BOUND_S) as watcher,
        ):
            assert watcher.recv(1) == heartbeat_main.HEARTBEAT_BYTE
            watched.kill()
            assert any(not watcher.recv(100) for _ in range(int(BOUND_S / heartbeat_main.INTERVAL_S)))


def test_no_mapping_of_a_segment_is_part_of_a_core_dump() -> None:
    segment = Segment(100, name="undumped")
    with segment.view(), mapped.map_writable(segment.fd, 100), mapped.map_readonly(segment.fd, 100):
        flags = re.findall(r"memfd:undumped.*?VmFlags:([^\n]*)", Path("/proc/self/smaps").read_text(), re.DOTALL)
    segment.close()
    assert ["dd" in each.split() for each in flags] == [True] * 3
