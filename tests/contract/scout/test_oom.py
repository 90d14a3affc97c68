"""Telling processes that the kernel killed because memory ran out from those that were killed otherwise."""

import contextlib
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from lmres.scout.health.probes.oom import CGROUP_OOM, HOST_OOM, UNSPECIFIED_OOM, OomKillDetector
from tests.contract.rendezvous.agent_kit import Harness
from tests.support.waiting import eventually

pytestmark = pytest.mark.default

EATER = "import os\nopen({procs!r}, 'w').write(str(os.getpid()))\nx = bytearray(400 << 20)\nimport time; time.sleep(60)"
V2, V1 = Path("/sys/fs/cgroup"), Path("/sys/fs/cgroup/memory")


class Places:
    """The files that the kernel provides."""

    def __init__(self, folder: Path, *, log: bool = False, group: bool = True) -> None:
        self.folder = folder
        (folder / "fs/g").mkdir(parents=True)
        (folder / "cgroup").write_text("0::/g\n")
        self.has_group = group
        self.happens(0, 0)
        self.log = folder / "kmsg"
        if log:
            self.log.write_text("")
        self.watch = OomKillDetector(
            log=self.log, vmstat=folder / "vmstat", membership=folder / "cgroup", root=folder / "fs"
        )

    def happens(self, group: int, host: int, line: str = "", *, hits: int | None = None) -> None:
        if self.has_group:
            (self.folder / "fs/g/memory.events").write_text(
                f"low 0\noom {group if hits is None else hits}\noom_kill {group}\n"
            )
        (self.folder / "vmstat").write_text(f"pgfault 7\noom_kill {host}\n")
        if line:
            with self.log.open("a") as file:
                file.write(f"6,1,2,-;{line}\n")


def test_a_kill_without_evidence_is_not_out_of_memory(tmp_path: Path) -> None:
    places = Places(tmp_path, log=True)
    assert places.watch.explain_kill(7) == ""


def test_the_log_names_the_pid(tmp_path: Path) -> None:
    places = Places(tmp_path, log=True)
    places.happens(0, 1, "Out of memory: Killed process 7 (python) total-vm:9kB")
    assert places.watch.explain_kill(8) == ""
    assert places.watch.explain_kill(7) == HOST_OOM
    assert places.watch.explain_kill(7) == ""


def test_the_groups_counter_explains_each_kill_once(tmp_path: Path) -> None:
    places = Places(tmp_path)
    places.happens(2, 2)
    assert [places.watch.explain_kill(pid) for pid in (7, 8, 9)] == [CGROUP_OOM, CGROUP_OOM, ""]


def test_a_kill_because_the_host_ran_out_of_memory(tmp_path: Path) -> None:
    places = Places(tmp_path)
    places.happens(1, 1, hits=0)
    assert places.watch.explain_kill(7) == UNSPECIFIED_OOM
    places.happens(2, 2, hits=1)
    assert places.watch.explain_kill(8) == CGROUP_OOM


def test_the_limit_of_a_parent_group(tmp_path: Path) -> None:
    places = Places(tmp_path)
    (tmp_path / "fs/memory.events.local").write_text("oom 0\noom_kill 0\n")
    places.watch.reset()
    places.happens(1, 1, hits=0)
    (tmp_path / "fs/memory.events.local").write_text("oom 1\noom_kill 0\n")
    assert places.watch.explain_kill(7) == CGROUP_OOM


def test_the_hosts_counter_is_used_only_without_other_evidence(tmp_path: Path) -> None:
    places = Places(tmp_path)
    places.happens(0, 1)
    assert places.watch.explain_kill(7) == "", "the group's counter says that it was another"
    bare = Places(tmp_path / "bare", group=False)
    bare.happens(0, 1)
    assert [bare.watch.explain_kill(pid) for pid in (7, 8)] == [HOST_OOM, ""]


def test_earlier_kills_do_not_count(tmp_path: Path) -> None:
    places = Places(tmp_path, log=True)
    places.happens(1, 1, "Out of memory: Killed process 7 (python) total-vm:9kB")
    places.watch.reset()
    assert places.watch.explain_kill(7) == ""


@pytest.fixture
def group() -> Iterator[Path]:
    """A control group with a limit of 64 MB."""
    version = 1 if (V1 / "tasks").exists() else 2
    folder = (V1 if version == 1 else V2) / f"lmres-test-{os.getpid()}-{time.monotonic_ns()}"
    try:
        folder.mkdir()
        (folder / ("memory.limit_in_bytes" if version == 1 else "memory.max")).write_text(str(64 << 20))
    except OSError as error:
        with contextlib.suppress(OSError):
            folder.rmdir()
        pytest.skip(f"no control group can be made here: {error}")
    with contextlib.suppress(OSError):
        (folder / "memory.swap.max").write_text("0")
    yield folder
    for _ in range(100):
        try:
            folder.rmdir()
            return
        except OSError:
            time.sleep(0.05)


def membership(group: Path, folder: Path) -> Path:
    file = folder / "cgroup"
    file.write_text(f"4:memory:/{group.name}\n" if group.parent == V1 else f"0::/{group.name}\n")
    return file


def test_a_process_that_the_kernel_really_kills(group: Path, tmp_path: Path) -> None:
    watch = OomKillDetector(membership=membership(group, tmp_path))
    eater = subprocess.Popen([sys.executable, "-S", "-c", EATER.format(procs=str(group / "cgroup.procs"))])
    assert eater.wait(30) == -signal.SIGKILL
    assert watch.explain_kill(eater.pid) == CGROUP_OOM
    watch.close()


def test_the_workers_exit_becomes_evidence(group: Path, tmp_path: Path) -> None:
    harness = Harness()
    worker_group = harness.worker_group
    worker_group.faults._oom = OomKillDetector(membership=membership(group, tmp_path))
    worker_group.begin_generation(1, 2, {})
    eater = harness.launch([sys.executable, "-S", "-c", EATER.format(procs=str(group / "cgroup.procs"))], 0)
    eventually(lambda: worker_group.faults.evidence)
    other = harness.launch([sys.executable, "-S", "-c", "import time; time.sleep(60)"], 1)
    os.kill(other.pid, signal.SIGKILL)
    eventually(lambda: len(worker_group.faults.evidence) == 2)
    first, second = (fault.cause for fault in worker_group.faults.evidence)
    assert (first.pid, first.failure_class, first.exit_status) == (eater.pid, "out_of_memory", -9)
    assert "out of memory" in first.detail
    assert re.search(r"lmres held [1-9][\d.]* [MG]iB: agent [1-9]", first.detail)
    assert (second.pid, second.failure_class, second.detail) == (other.pid, "process_crash", "killed by SIGKILL")
    worker_group.stop()
    worker_group.join_stop(10)
    worker_group.close()
