"""What the agent does about the GPUs of its workers: their memory, the driver in the fork server, and aborts."""

import logging
import shutil
import signal
import subprocess
import sys
import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from lmres.rendezvous.agent import worker_group
from lmres.rendezvous.workers import device_memory
from lmres.rendezvous.workers.device_memory import DeviceMemory, unreleased_bytes
from lmres.scout.health.probes.gpus import GpuMemory, NvmlReader
from tests.contract.rendezvous.agent_kit import SLEEPER, Harness
from tests.contract.rendezvous.warm_kit import Pair
from tests.contract.scout.nvml_kit import Nvml
from tests.support.messages import mentions
from tests.support.waiting import BOUND_S, until
from tests.unit.scout.device_messages import MESSAGES, STACK, WATCHDOG

GIB = 1 << 30
ROOT = str(Path(__file__).parents[3])


class Driver(Nvml):
    """One GPU whose memory the test sets. It answers while ``answers`` is set."""

    def __init__(self) -> None:
        super().__init__(1)
        self.held: dict[int, int] = {}
        self.answers = threading.Event()
        self.answers.set()

    def nvmlDeviceGetComputeRunningProcesses(self, device: int) -> list[Any]:
        return [SimpleNamespace(pid=pid, usedGpuMemory=count) for pid, count in dict(self.held).items()]

    def nvmlDeviceGetMemoryInfo(self, device: int) -> Any:
        assert self.answers.wait(BOUND_S)
        return SimpleNamespace(used=GIB // 2 + sum(dict(self.held).values()))

    def watched(self) -> DeviceMemory:
        memory = DeviceMemory(lambda: NvmlReader(self, {}))
        memory._idle_reading.result(BOUND_S)
        return memory


@pytest.mark.parametrize(
    ("used", "by_pid", "held"),
    [
        (5, {7: 4}, 0),
        (45, {7: 4, 8: 40}, 40),  # pid 8 has ended, or is the host's number of a worker in a container
        (45, {7: 4}, 40),  # the driver no longer lists the process
        (21, {7: 20}, 0),  # another job has grown
        (15, {7: 4, 9: 10}, 0),  # another job has begun
        (41, {8: 40}, 40),  # another job has ended
    ],
)
def test_memory_that_ended_workers_hold(used: int, by_pid: dict[int, int], held: int) -> None:
    idle = GpuMemory(used=5 * GIB, by_pid={7: 4 * GIB})
    now = GpuMemory(used=used * GIB, by_pid={pid: count * GIB for pid, count in by_pid.items()})
    assert unreleased_bytes({0: idle}, {0: now}, lambda pid: pid == 9) == ({0: held * GIB} if held else {})


def test_a_killed_worker_has_not_ended_until_its_memory_is_free(
    monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "lmres")
    driver = Driver()
    monkeypatch.setattr(worker_group, "DeviceMemory", driver.watched)
    made: Harness = request.getfixturevalue("harness")
    made.worker_group.begin_generation(1, 1, {})
    worker = made.launch(SLEEPER)
    driver.held[worker.pid] = 70 * GIB
    made.worker_group.stop(skip_grace=True)
    until(lambda: mentions(caplog.text, "70.0 GiB", "GPU 0"), "the agent says what it waits for")
    assert worker.exit_status() is not None and made.worker_group.alive
    driver.held.clear()
    until(lambda: not made.worker_group.alive, "the workers count as gone")


def test_memory_that_stays_is_reported_and_waited_for_only_once(caplog: pytest.LogCaptureFixture) -> None:
    driver = Driver()
    memory = driver.watched()
    driver.held[2**30] = 70 * GIB
    assert memory.await_free(0.1) == {0: 70 * GIB}
    assert mentions(caplog.text, "70.0 GiB", "GPU 0")
    assert memory.await_free(3600) == {}
    memory.close()


def test_a_driver_that_does_not_answer_holds_up_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(device_memory, "NVML_TIMEOUT_S", 0.05)
    driver = Driver()
    memory = driver.watched()
    driver.held[2**30] = 70 * GIB
    driver.answers.clear()
    assert [memory.await_free(3600), memory.await_free(3600)] == [{}, {}]
    driver.answers.set()
    memory.close()


def test_a_busy_driver_is_awaited(caplog: pytest.LogCaptureFixture) -> None:
    """NVML is silent while the driver unpins memory, for longer than memory that does not shrink is awaited."""
    caplog.set_level(logging.INFO, "lmres")
    driver = Driver()
    memory = driver.watched()
    driver.held[2**30] = 70 * GIB
    driver.answers.clear()
    assert memory.await_free(0.1, on_slow=driver.answers.set) == {0: 70 * GIB}
    assert "driver is busy" in caplog.text
    memory.close()


def test_gpu_memory_is_awaited_while_it_shrinks() -> None:
    driver = Driver()
    memory = driver.watched()
    driver.held[2**30] = 10 * GIB

    def free_some() -> bool:
        driver.held[2**30] = max(0, driver.held[2**30] - GIB // 2)
        return True

    assert memory.await_free(0.2, free_some) == {}
    memory.close()


ABORTS = """
import ctypes, os, sys
sys.path.insert(0, sys.argv[1])
from lmres.adapters.bootstrap import exit_capture
if sys.argv[3] == "buffer":
    channel = int(os.environ["LMRES_WORKER_FDS"].split(",")[0])
    os.write(channel, b'{"kind": "abort_buffer", "fd": %d}\\n' % exit_capture.capture_native_stderr())
    if (child := os.fork()) == 0:
        libc = ctypes.CDLL(None)
        libc.fputs(b"what():  uncorrectable ECC error in a child\\n" * 99, ctypes.c_void_p.in_dll(libc, "stderr"))
        os._exit(0)
    os.waitpid(child, 0)
    os.read(channel, 1)
ctypes.CDLL("libstdc++.so.6")._ZSt21__throw_runtime_errorPKc(sys.argv[2].encode())
"""


@pytest.mark.parametrize("source", ["buffer", "log"])
@pytest.mark.parametrize(
    ("message", "failure_class", "weight"),
    [
        (WATCHDOG + MESSAGES["program"][0] + STACK * 60, "user_exception", "primary"),
        (MESSAGES["hardware"][0] + STACK, "process_crash", "primary"),
        (WATCHDOG + MESSAGES["peer"][3], "unknown", "secondary"),
        ("vector::_M_range_check", "process_crash", "ambiguous"),
    ],
    ids=["assert", "ecc", "timeout", "other"],
)
def test_an_uncaught_cpp_exception_is_judged_by_its_message(
    harness: Harness,
    tmp_path: Path,
    source: str,
    message: str,
    failure_class: str,
    weight: str,
) -> None:
    group, log = harness.worker_group, tmp_path / "stderr.log"
    group.begin_generation(1, 1, {})
    with log.open("w") as file:
        command = [sys.executable, "-S", "-c", ABORTS, ROOT, message, source]
        stderr = file if source == "log" else file.fileno()  # the agent knows nothing of a bare descriptor
        worker = group.monitor.launch(command, {"RANK": "1"}, local_rank=0, stderr=stderr)
    if source == "buffer":
        until(lambda: worker.abort_message, "the agent has the buffer")
        worker.release()
    (fault,) = until(lambda: group.faults.evidence, "the abort is noticed")
    assert (fault.cause.failure_class, fault.weight, fault.cause.exit_status) == (
        failure_class,
        weight,
        -signal.SIGABRT,
    )
    assert message in log.read_text(), "the user still gets all of it"


LIBCUDA = """
static int initialized;
int cuInit(unsigned flags) { initialized = 1; return 0; }
int cuCtxGetCurrent(void **context) { *context = 0; return initialized ? 0 : 3; }
"""


@pytest.mark.skipif(shutil.which("cc") is None, reason="needs a C compiler")
def test_a_process_that_has_initialized_the_driver_is_never_forked(tmp_path: Path) -> None:
    """The library leaves no thread and no open file, and torch knows nothing of it."""
    site, library = tmp_path / "site", tmp_path / "libcuda.so.1"
    (site / "packages-1.dist-info").mkdir(parents=True)
    build = ["cc", "-shared", "-fPIC", "-Wl,-soname,libcuda.so.1", "-xc", "-", "-o", str(library)]
    subprocess.run(build, input=LIBCUDA, text=True, check=True, timeout=BOUND_S)
    (site / "only_loads.py").write_text(f"import ctypes; driver = ctypes.CDLL({str(library)!r})")
    (site / "initializes.py").write_text("import only_loads; only_loads.driver.cuInit(0)")
    pair = Pair(tmp_path, ("only_loads", "initializes", "decimal"))
    try:
        text = "import sys; print([name for name in ('only_loads', 'initializes', 'decimal') if name in sys.modules])"
        _cold, ran = pair.both(pair.write("main.py", text), env={"PYTHONPATH": str(site)})
        assert ran.out == "['only_loads', 'decimal']\n"
    finally:
        pair.close()
