"""Hosts that share only the network, as those of a real cluster do. Needs root, iproute2 and util-linux.

::

    with separate_hosts(tmp_path) as site:
        hosts = [site.add("host0"), site.add("host1")]
        line = "lmres run -- torchrun --nnodes=2 --node-rank={} --master-addr=host0 train.py"
        jobs = [host.run(line.format(rank)) for rank, host in enumerate(hosts)]
        jobs[0].wait_for("the run is protected")
        hosts[1].power_off()
        jobs[1] = site.add("host1").run(line.format(1))  # the same name, with a new address and empty disks
        site.wait("a recovery", lambda: site.events("recovery_completed"))
        assert hosts[0].ask("status")["generation"] == 2
        site.finish(jobs)  # stops the program, and compares its result with that of a run without faults

Each host has its own network, name, pids, machine id, boot id, ``/etc/hosts``, firewall and these directories:

    /mnt/local     its disk, and the working directory of its commands, with a copy of the program as ``train.py``
    /mnt/home      its home
    /mnt/shared    common to all hosts with ``is_shared``, and an empty local directory on the others
    /tmp, /var/tmp, /dev/shm, /run

All hosts see the rest of the machine's files, including this clone and its Python. The test finds the directories of a
host through ``Host.path``, and the logs in its folder.

The namespaces have no names, and belong to processes that end with the test's process. So tests can run side by side,
nothing outlives even a killed pytest, and no packet leaves the site. ``hosts`` has cheaper hosts that differ only in
their network.
"""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
import select
import shlex
import shutil
import signal
import subprocess
import sys
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from pathlib import Path
from typing import Any, TypeVar

import psutil
import pytest

from tests.e2e.kit.forked import AGENT, run_python
from tests.e2e.kit.host_jobs import WAIT_S, Job, describe, wait

ROOT = Path(__file__).resolve().parents[3]
PROGRAM = ROOT / "tests/e2e/programs/hosts_ddp.py"
LOCAL = "/mnt/local"
HOME = "/mnt/home"
SHARED = "/mnt/shared"
NETWORKS = {"eth0": "10.71.0", "ib0": "10.72.0"}
"""The network of each device. The names of the hosts resolve to the first."""

_OWN_DIRECTORIES = ("/mnt", "/tmp", "/var/tmp", "/run")
_OWN_FILES = (
    "/etc/hosts",
    "/etc/nsswitch.conf",
    "/etc/machine-id",
    "/var/lib/dbus/machine-id",
    "/proc/sys/kernel/random/boot_id",
)
_NOT_INHERITED = ("XDG_", "TMPDIR", "PET_", "SLURM_")
_NAMESPACES = ("--net", "--uts", "--ipc", "--mount")
_NEW_ROOT = """
mkdir /run/root
mount -t tmpfs -o mode=755 --make-unbindable root /run/root
for entry in /*; do
    if [ -L "$entry" ]; then
        cp -P "$entry" /run/root
    elif [ -d "$entry" ] && [ "$entry" != {target} ]; then
        mkdir "/run/root$entry"
        mount --rbind "$entry" "/run/root$entry"
    fi
done
mkdir /run/root{target}
mount --bind {source} /run/root{target}
cd /run/root
pivot_root . .
umount --lazy .
cd /
"""
"""Gives a host one more top-level directory, without creating it in the machine's own root."""
_CLONE_NEWPID = 0x2000_0000
_COMMAND_S = 60.0

T = TypeVar("T")


class Host:
    """One host. ``Site.add`` makes it."""

    def __init__(self, site: Site, name: str, number: int, own_address: str | None) -> None:
        self.site = site
        self.name = name
        self.number = number
        self.own_address = own_address
        self.folder = site.folder / f"{name}.{number}"
        self._keeper: subprocess.Popen[bytes] | None = None
        self._init_pid = 0
        self._network_fd: int | None = None

    def address(self, device: str = "eth0") -> str:
        return f"{NETWORKS[device]}.{self.number}"

    def path(self, path: str = "") -> Path:
        """Return where the test finds a file of this host's own disks, even after the host is lost.

        A relative path begins at the host's working directory. The shared directory is ``Site.shared``.
        """
        return self.folder / Path(LOCAL, path).relative_to("/")

    def run(self, line: str, *, cwd: str = LOCAL, **env: str) -> Job:
        """Start a command, which is given as a user types it into bash. ``env`` adds variables."""
        log_path = self.site.folder / f"{len(self.site.jobs)}-{self.name}.log"
        with log_path.open("ab") as log:
            process = self._start(f"cd {cwd} && exec {line}", env, stdout=log, stderr=log)
        job = Job(self, line, process, log_path)
        self.site.jobs.append(job)
        return job

    def sh(self, script: str, *, check: bool = True, **env: str) -> str:
        """Run a short shell script to its end, and return its output. With ``check``, it must succeed."""
        with self._start(f"cd {LOCAL}\n{script}", env, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
            try:
                output, errors = process.communicate(timeout=_COMMAND_S)
            finally:
                process.kill()
        if check and process.returncode != 0:
            pytest.fail(f"`{script}` on {self.name}: exit code {process.returncode}\n{(output + errors).decode()}")
        return output.decode()

    def ask(self, arguments: str, **env: str) -> Any:
        """Return the JSON that a command of lmres prints, whatever its exit code: ``ask("status")``."""
        output = self.sh(f"lmres {arguments} --json 2>/run/errors", check=False, **env)
        assert output, f"lmres {arguments} on {self.name}: {self.path('/run/errors').read_text()}"
        return json.loads(output)

    def events(self, name: str, **fields: Any) -> list[dict[str, Any]]:
        """Return the events of this host's agents that have this name and these values, oldest first."""
        files = self.path("/tmp").glob("lmres-*/events.jsonl")
        events = [json.loads(line) for file in files for line in file.read_text().split("\n")[:-1]]
        wanted = {"event": name, **fields}
        return sorted((each for each in events if wanted.items() <= each.items()), key=lambda each: each["time"])

    def admit_only(self, *ports: int | str, device: str = "eth0", rejects: bool = False) -> None:
        """Turn on a firewall that admits new connections on a device only to these TCP ports or ranges (``"1-9"``).

        It drops other packets, or with ``rejects`` answers that the port is closed. Skips the test without nftables.
        """
        if shutil.which("nft") is None:
            pytest.skip("no nft here for a firewall: apt-get install nftables")
        rules = ["type filter hook input priority 0", "ct state established,related accept"]
        rules += [f"iifname {device} tcp dport {port} accept" for port in ports]
        rules.append(f"iifname {device} {'reject' if rejects else 'drop'}")
        self.sh(f"nft 'table inet firewall {{ chain {device} {{ {'; '.join(rules)}; }}; }}'")

    def wait_closed(self, port: int) -> None:
        """Wait until nothing listens on a port. The timeout is far below that of a store that is cut off."""
        what = f"the end of what listens on port {port} of {self.name}"
        wait(what, lambda: not self.sh(f"ss -Htln sport = {port}"), _COMMAND_S, needs=(), shown=self.site.jobs)

    def open_firewall(self) -> None:
        self.sh("nft delete table inet firewall")

    def disconnect(self, device: str = "eth0") -> None:
        """Let the switch drop all packets from and to this host. The link stays up."""
        self.site.configure_switch(f"link set {self._port(device)} nomaster")

    def reconnect(self, device: str = "eth0") -> None:
        self.site.configure_switch(f"link set {self._port(device)} master switch-{device}")

    def kill(self) -> None:
        """Kill all processes at once, for good. Peers see their connections close, and new ones are refused."""
        if self._keeper is None:
            return
        if self._init_pid and self._keeper.poll() is None:
            os.kill(self._init_pid, signal.SIGKILL)
        for job in self.site.jobs:
            if job.host is self:
                job.process.wait(_COMMAND_S)  # the namespace ends only after its processes were reaped
        self._keeper.communicate(timeout=_COMMAND_S)
        self._keeper = None

    def power_off(self) -> None:
        """Lose the host without a word: peers get no more packets from it, not even for closed connections."""
        self.sh(f"for device in {' '.join(self.site.devices)}; do ip link set $device down; done")
        self.kill()

    def boot(self, *, is_shared: bool) -> None:
        self._create_disks()
        command = ["unshare", *_NAMESPACES, "--pid", "--fork", "--mount-proc", "--kill-child", "bash", "-ec"]
        self._keeper = _keep_namespaces([*command, self._boot_script(is_shared)], self.folder)
        (init,) = psutil.Process(self._keeper.pid).children()
        self._init_pid = init.pid
        self._network_fd = os.open(f"/proc/{init.pid}/ns/net", os.O_RDONLY)  # lets the network outlive ``kill``
        for device in self.site.devices:
            self.site.configure_switch(
                f"link add {self._port(device)} type veth peer name {device} netns {init.pid}",
                f"link set {self._port(device)} master switch-{device} up",
            )
            self.sh(f"ip addr add {self.address(device)}/24 dev {device}; ip link set {device} up")
        self.sh(f"ip link set lo up; ip route add default via {NETWORKS['eth0']}.254")

    def remove(self) -> None:
        try:
            self.kill()
        finally:
            if self._network_fd is not None:
                os.close(self._network_fd)

    def write_names(self) -> None:
        """Let this host resolve the name of each host to the address of the latest host with that name."""
        addresses = {"localhost": "127.0.0.1"} | {host.name: host.address() for host in self.site.hosts}
        addresses[self.name] = self.own_address or self.address()
        with self.path("/etc/hosts").open("r+") as file:  # running processes must never find it empty
            file.write("".join(f"{address:15} {name}\n" for name, address in addresses.items()))

    def _create_disks(self) -> None:
        for directory in (*_OWN_DIRECTORIES, LOCAL, HOME, SHARED):
            self.path(directory).mkdir(parents=True)
        for directory in ("/tmp", "/var/tmp"):
            self.path(directory).chmod(0o1777)
        machine_id = uuid.uuid5(uuid.NAMESPACE_DNS, self.name).hex  # a host that returns is the same node
        texts = ("", "passwd: files\ngroup: files\nhosts: files", machine_id, machine_id, str(uuid.uuid4()))
        files = {name: f"{text}\n" for name, text in zip(_OWN_FILES, texts, strict=True)}
        for name, text in {**files, **self.site.files}.items():
            self.path(name).parent.mkdir(parents=True, exist_ok=True)
            self.path(name).write_text(text)

    def _boot_script(self, is_shared: bool) -> str:
        """Return the script of the host's first process, which runs in ``folder`` and ends when its input does."""
        lines = [f"echo {self.name} >/proc/sys/kernel/hostname", "mount -t sysfs sysfs /sys"]
        lines += [f"mount --bind .{file} {file}" for file in _OWN_FILES if Path(file).exists()]
        if is_shared:
            lines.append(f"mount --bind {shlex.quote(str(self.site.shared))} .{SHARED}")
        for path in self.site.installed:
            if any(path.is_relative_to(directory) for directory in _OWN_DIRECTORIES):
                quoted = shlex.quote(str(path))
                lines += [f"mkdir -p .{quoted}", f"mount --bind {quoted} .{quoted}"]
        # These mounts may hide the folder itself, so only its relative paths remain valid.
        lines += [f"mount --no-mtab --no-canonicalize --rbind .{each} {each}" for each in _OWN_DIRECTORIES]
        lines += ["mount -t tmpfs tmpfs /dev/shm", "cd /"]
        if self.site.shared_at:
            lines.append(_NEW_ROOT.format(source=SHARED, target=self.site.shared_at))
        lines += ["echo ready", "read -r || exit"]
        return "\n".join(lines)

    def _port(self, device: str) -> str:
        return f"{device}-{self.number}"

    def _start(self, script: str, env: Mapping[str, str], **streams: Any) -> subprocess.Popen[bytes]:
        """Start a script on this host, as a direct child of this process, so that it gets signals unchanged."""
        assert self._keeper is not None, f"{self.name} was killed; add a new host with its name"
        command = ["nsenter", f"--target={self._init_pid}", *_NAMESPACES, "bash", "-ec", script]
        full_env = {**self.site.env, **env}

        def start() -> subprocess.Popen[bytes]:
            with Path(f"/proc/{self._init_pid}/ns/pid").open() as namespace:
                if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), _CLONE_NEWPID):
                    raise OSError(ctypes.get_errno(), f"no access to the pid namespace of {self.name}")
            return subprocess.Popen(command, env=full_env, stdin=subprocess.DEVNULL, start_new_session=True, **streams)

        with ThreadPoolExecutor(1) as thread:  # setns applies to all later children of the thread that calls it
            return thread.submit(start).result()


class Site:
    """The hosts and their switch. ``hosts`` and ``jobs`` include those that have ended."""

    def __init__(
        self, folder: Path, devices: Sequence[str], files: Mapping[str, str], is_shared: bool, shared_at: str
    ) -> None:
        self.folder = folder
        self.shared = folder / "shared"
        self.devices = devices
        self.files = files
        self.shared_at = shared_at
        self.hosts: list[Host] = []
        self.jobs: list[Job] = []
        self.installed = sorted({ROOT, Path(sys.prefix), Path(sys.base_prefix)})
        self.env = {name: value for name, value in os.environ.items() if not name.startswith(_NOT_INHERITED)}
        self.env |= {"HOME": HOME, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
        self.env |= {"OMP_NUM_THREADS": "1"}
        self._is_shared = is_shared
        self.shared.mkdir(parents=True)
        self._switch = _keep_namespaces(["unshare", "--net", "bash", "-c", "echo ready; read -r"], folder)

    def add(self, name: str, *, is_shared: bool | None = None, own_address: str | None = None) -> Host:
        """Boot a host with a new address and empty disks, and let all hosts resolve its name.

        Args:
            name: The host's name. It may be that of a host that was lost.
            is_shared: Whether it mounts the shared directory, if that differs from the rest of the site.
            own_address: What the host resolves its own name to, such as Debian's ``127.0.1.1``.
        """
        host = Host(self, name, len(self.hosts) + 1, own_address)
        self.hosts.append(host)
        host.boot(is_shared=self._is_shared if is_shared is None else is_shared)
        for each in self.hosts:
            each.write_names()
        return host

    def events(self, name: str, **fields: Any) -> list[dict[str, Any]]:
        """Return the ``Host.events`` of all hosts, oldest first."""
        found = [event for host in self.hosts for event in host.events(name, **fields)]
        return sorted(found, key=lambda event: event["time"])

    def wait(self, what: str, condition: Callable[[], T | None], timeout_s: float = WAIT_S) -> T:
        """Poll a condition until it is true, and return its value. Fails with the logs, at once if no job is left."""
        return wait(what, condition, timeout_s, needs=self.jobs, shown=self.jobs)

    def stop_program(self) -> None:
        """Let ``hosts_ddp.py`` end after its current step."""
        for host in self.hosts:
            host.path("stop").touch()

    def finish(self, jobs: Sequence[Job], *, ranks: int = 2) -> None:
        """Stop ``hosts_ddp.py``. These jobs must succeed, with the weights of a plain run without faults."""
        self.stop_program()
        assert [job.wait_exit() for job in jobs] == [0] * len(jobs)
        self.assert_clean_results(jobs, ranks=ranks)

    def assert_clean_results(self, jobs: Sequence[Job], *, ranks: int = 2) -> None:
        """Check that all ranks of ``hosts_ddp.py`` have printed the weights of a plain run without faults."""
        results = [result for job in jobs for result in job.results()]
        assert len(results) == ranks, results
        last_step, _ = results[0].split()
        assert results == [clean_result(int(last_step), ranks)] * ranks

    def at_switch(self, *command: str) -> list[str]:
        """Return what runs a command in the network namespace of the switch."""
        return ["nsenter", f"--target={self._switch.pid}", "--net", *command]

    def configure_switch(self, *commands: str) -> None:
        """Run commands of ``ip`` in the network namespace of the switch."""
        command = self.at_switch("ip", "-batch", "-")
        subprocess.run(command, input="\n".join(commands), text=True, timeout=_COMMAND_S, check=True)

    def remove(self) -> None:
        with contextlib.ExitStack() as removals:  # each runs even if another fails
            removals.callback(self._switch.communicate, timeout=_COMMAND_S)
            for host in self.hosts:
                removals.callback(host.remove)


@contextlib.contextmanager
def separate_hosts(
    folder: Path,
    *,
    program: Path = PROGRAM,
    files: Mapping[str, str] | None = None,
    is_shared: bool = False,
    shared_at: str = "",
    has_second_network: bool = False,
) -> Iterator[Site]:
    """Yield a site without hosts. Prints the logs if the test fails, and skips it where namespaces cannot be made.

    Args:
        folder: Where the disks and logs are kept.
        program: Each host gets a copy of it, as ``train.py``.
        files: The text of further files for each host, by their path.
        is_shared: Whether the hosts mount one directory as ``/mnt/shared``.
        shared_at: A top-level directory, such as ``/scratch``, at which each host finds its ``/mnt/shared`` too.
        has_second_network: Whether each host has the device ``ib0`` besides ``eth0``.
    """
    if reason := _why_unavailable():
        pytest.skip(reason)
    devices = list(NETWORKS) if has_second_network else ["eth0"]
    site = Site(folder.resolve(), devices, {"train.py": program.read_text(), **(files or {})}, is_shared, shared_at)
    try:
        for device in devices:
            bridge = f"switch-{device}"
            address = f"addr add {NETWORKS[device]}.254/24 dev {bridge}"
            site.configure_switch(f"link add {bridge} type bridge", address, f"link set {bridge} up")
        yield site
    except Exception:  # a failed wait is no Exception, and has the logs in its message
        print(describe(site.jobs))
        raise
    finally:
        site.remove()


@cache
def clean_result(steps: int, ranks: int) -> str:
    """Return the result of ``hosts_ddp.py`` after so many steps under plain torchrun, on one host."""
    launch = [*AGENT, "--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={ranks}"]
    done = run_python([*launch, str(PROGRAM), f"--steps={steps}", "--step-s=0"], timeout=WAIT_S)
    assert done.returncode == 0, done.stderr
    (result,) = {line.removeprefix("result ") for line in done.stdout.splitlines() if line.startswith("result ")}
    return result


@cache
def _why_unavailable() -> str | None:
    if os.geteuid() != 0:
        return "separate hosts need root"
    if not all(map(shutil.which, ("ip", "unshare", "nsenter"))):
        return "separate hosts need ip, unshare and nsenter: apt-get install iproute2 util-linux"
    script = "mount -t sysfs sysfs /sys && ip link add switch type bridge && ip link add type veth"
    command = ["unshare", *_NAMESPACES, "--pid", "--fork", "--mount-proc", "sh", "-c", script]
    done = subprocess.run(command, capture_output=True, text=True, timeout=_COMMAND_S, check=False)
    return f"namespaces cannot be made here: {done.stderr.strip()}" if done.returncode else None


def _keep_namespaces(command: list[str], folder: Path) -> subprocess.Popen[bytes]:
    """Start a command that makes namespaces, prints "ready", and keeps them until its input is closed."""
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    keeper = subprocess.Popen(command, cwd=folder, start_new_session=True, **pipes)
    if not select.select([keeper.stdout], [], [], _COMMAND_S)[0] or keeper.stdout.readline() != b"ready\n":
        keeper.kill()
        _, errors = keeper.communicate(timeout=_COMMAND_S)
        raise RuntimeError(f"no namespaces in {folder} within {_COMMAND_S:g} s: {errors.decode()}")
    return keeper
