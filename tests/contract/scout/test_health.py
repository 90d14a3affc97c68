"""Health checks on this host: the readers, the site's command, and all checks together."""

import sys
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psutil
import pytest

from lmres.policy.schema import HealthPolicy
from lmres.rendezvous.agent.readiness import read_fingerprint
from lmres.scout.health.probes import readers
from lmres.scout.health.probes.checks.gpu import GpuHealthCheck
from lmres.scout.health.probes.gpus import BrokenDriver, NvmlReader
from lmres.scout.health.probes.health_check import CheckContext
from lmres.scout.health.probes.readers import CannotRead, KernelLog
from lmres.scout.health.probes.run import CheckedHost, run_checks_once
from lmres.scout.health.probes.site_command import SiteCommand
from lmres.scout.health.rules import GpuSample, Reading, evaluate_gpus, update_gpu_baseline
from tests.contract.scout.nvml_kit import Nvml, NvmlError
from tests.support.waiting import eventually

pytestmark = pytest.mark.default

BOUND_S = 20.0


# -- readers ----------------------------------------------------------------------------------------------------------


def test_this_hosts_memory_agrees_with_psutil() -> None:
    found, other = readers.read_memory(), psutil.virtual_memory()
    assert found.total == other.total
    assert abs(found.available - other.available) < other.total / 4


def test_this_hosts_disk(tmp_path: Path) -> None:
    found = readers.read_disk(tmp_path)
    assert 0 < found.free <= found.total and not found.read_only
    with pytest.raises(CannotRead, match="missing"):
        readers.read_disk(tmp_path / "missing")


def test_loopback_has_its_address() -> None:
    found = readers.read_network(7, "127.0.0.1")
    assert (found.interface, found.up, found.carrier is not False) == ("lo", True, True)
    assert readers.read_network(7, "192.0.2.77").interface == ""


def test_an_interface_from_its_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = tmp_path / "eth0"
    (folder / "statistics").mkdir(parents=True)
    for name, text in {"flags": "0x1003\n", "carrier": "0\n", "statistics/rx_errors": "3\n"}.items():
        (folder / name).write_text(text)
    for name, count in {"tx_errors": 4, "rx_packets": 10, "tx_packets": 20, "rx_dropped": 5, "tx_dropped": 6}.items():
        (folder / "statistics" / name).write_text(f"{count}\n")
    monkeypatch.setattr(readers, "interface_addresses", lambda: [("eth0:1", "10.0.0.1")])
    found = readers.read_network(0, "10.0.0.1", tmp_path)
    assert (found.up, found.carrier, found.packets, found.errors, found.drops) == (True, False, 30, 7, 11)
    (folder / "flags").write_text("0x1002\n")
    (folder / "carrier").unlink()
    monkeypatch.setattr(readers, "interface_addresses", lambda: [("eth0", "10.0.0.1")])
    found = readers.read_network(0, "10.0.0.1", tmp_path)
    assert (found.up, found.carrier) == (False, None)


def test_throttling_from_the_cores_files(tmp_path: Path) -> None:
    for core, count in enumerate((3, 9)):
        folder = tmp_path / f"cpu{core}" / "thermal_throttle"
        folder.mkdir(parents=True)
        (folder / "core_throttle_count").write_text(f"{count}\n")
        (folder / "core_throttle_total_time_ms").write_text(f"{count * 10}\n")
    found = readers.read_cpu(5, tmp_path)
    assert (found.thermal_ms, found.thermal_events) == (90, 9)
    assert readers.read_cpu(5, tmp_path / "none").thermal_ms is None


def test_the_kernels_log(tmp_path: Path) -> None:
    try:
        log = KernelLog()
    except CannotRead as error:
        pytest.skip(f"needs /dev/kmsg: {error}")
    assert log.read_lines() == [], "only what is new"
    mark = f"lmres test {time.monotonic_ns()}"
    try:
        Path("/dev/kmsg").write_text(f"<7>{mark}\n")
    except OSError:
        pytest.skip("needs /dev/kmsg to be writable")
    assert mark in eventually(log.read_lines)
    log.close()
    with pytest.raises(CannotRead):
        KernelLog(tmp_path / "missing")


def test_both_clocks_run_equally() -> None:
    first = readers.read_clock_offset_ms()
    time.sleep(0.05)
    assert abs(readers.read_clock_offset_ms() - first) < 1_000


# -- devices ----------------------------------------------------------------------------------------------------------


# An older package has no nvmlDeviceGetTemperatureThreshold.


def test_devices_as_nvml_shows_them() -> None:
    nvml = Nvml(2)
    gpus = NvmlReader(nvml, {})
    want = {"name": "H200", "links_up": (0,), "celsius": 40, "slowdown_celsius": None}
    assert gpus.read() == (GpuSample(index=0, uncorrected=0, **want), GpuSample(index=1, uncorrected=None, **want))
    nvml.lost.add(1)
    assert gpus.read()[1] == GpuSample(index=1, lost_reason="error 15")


@pytest.mark.parametrize(
    ("visible", "indices"), [("1", [1]), ("1,0", [1, 0]), ("GPU-1", [1]), ("0,7", [0]), ("GPU-0abc,GPU-2", [0, 2])]
)
def test_only_visible_devices(visible: str, indices: list[int]) -> None:
    gpus = NvmlReader(Nvml(3), {"CUDA_VISIBLE_DEVICES": visible})
    assert [g.index for g in gpus.read()] == indices


def test_without_devices_the_check_is_skipped() -> None:
    for nvml, environ in ((Nvml(0), {}), (Nvml(2), {"CUDA_VISIBLE_DEVICES": ""}), (Nvml(-1), {})):
        with pytest.raises(CannotRead):
            NvmlReader(nvml, environ)


def failing(nvml: Nvml, function: str, code: int, *, device: int = 0) -> None:
    """From now on this call fails for one device."""
    original = getattr(nvml, function)

    def call(asked: int, *args: Any) -> Any:
        if asked == device:
            raise NvmlError(code)
        return original(asked, *args)

    setattr(nvml, function, call)


def judged_after(nvml: Nvml, change: Callable[[], None]) -> tuple[Reading, tuple[GpuSample, ...]]:
    gpus = NvmlReader(nvml, {})
    base = update_gpu_baseline((), gpus.read())
    change()
    return evaluate_gpus(base, devices := gpus.read()), devices


CALLS = ("HandleByIndex", "Name", "TotalEccErrors", "RemappedRows", "NvLinkState", "Temperature")


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("code", [8, 11, 15, 16, 999])
def test_a_broken_card_is_unhealthy_and_hides_no_other(call: str, code: int) -> None:
    nvml = Nvml(2)
    reading, devices = judged_after(nvml, lambda: failing(nvml, f"nvmlDeviceGet{call}", code))
    assert (reading.status, reading.is_immediate, devices[1].celsius) == ("unfit", True, 40)
    assert reading.summary.startswith("GPU 0")


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("code", [1, 4, 7, 9, 10, 14, 17, 18, 19, 20, 23, 27, 29])
def test_a_value_that_cannot_be_read_now_is_only_a_warning(call: str, code: int) -> None:
    nvml = Nvml(2)
    reading, devices = judged_after(nvml, lambda: failing(nvml, f"nvmlDeviceGet{call}", code))
    assert (reading.status, devices[1].celsius) == ("fit", 40)
    assert reading.warning.startswith("GPU 0")


def test_an_unknown_error_for_an_optional_value_that_a_card_never_had() -> None:
    nvml = Nvml(1)
    failing(nvml, "nvmlDeviceGetRemappedRows", 999)
    assert judged_after(nvml, lambda: None)[0].status == "fit"


def test_a_lost_card_that_is_chosen_by_its_uuid() -> None:
    nvml = Nvml(3)
    failing(nvml, "nvmlDeviceGetHandleByIndex", 999, device=1)
    devices = NvmlReader(nvml, {"CUDA_VISIBLE_DEVICES": "GPU-1abc,GPU-2abc"}).read()
    assert [(d.index, bool(d.lost_reason)) for d in devices] == [(1, True), (2, False)]


@pytest.mark.parametrize(("code", "action", "status"), [(0, 0, "fit"), (0, 1, "unfit"), (0, 5, "fit"), (3, 1, "fit")])
def test_the_recovery_action_that_the_driver_asks_for(code: int, action: int, status: str) -> None:
    nvml = Nvml(1)
    field = SimpleNamespace(nvmlReturn=code, value=SimpleNamespace(uiVal=action))
    nvml.nvmlDeviceGetFieldValues = lambda device, numbers: [field]
    assert judged_after(nvml, lambda: None)[0].status == status


@pytest.mark.parametrize(("code", "is_fault"), [(999, True), (15, True), (9, False), (12, False), (18, False)])
def test_a_driver_that_cannot_list_its_cards(code: int, is_fault: bool) -> None:
    def fail() -> None:
        raise NvmlError(code)

    nvml = Nvml(2)
    nvml.nvmlInit = fail
    with pytest.raises(CannotRead) as caught:
        NvmlReader(nvml, {})
    assert isinstance(caught.value, BrokenDriver) == is_fault
    with pytest.raises(CannotRead) as caught:
        NvmlReader(nvml, {"CUDA_VISIBLE_DEVICES": ""})
    assert not isinstance(caught.value, BrokenDriver), "a job without GPUs needs no driver"


@pytest.mark.parametrize("function", ["EventReasons", "ThrottleReasons"])
@pytest.mark.parametrize(
    ("reasons", "clock_mhz", "status", "words"),
    [
        (0x1, 345, "fit", ""),
        (0x4, 1200, "fit", ""),
        (0x24, 1800, "fit", "90%"),
        (0x20, 1200, "unfit", "throttled by the driver"),
        (0x48, 990, "unfit", "too hot"),
        (0x88, 990, "unfit", "power supply"),
    ],
)
def test_throttling_below_the_limit_of_the_hardware(function, reasons, clock_mhz, status, words) -> None:
    nvml = Nvml(1)
    setattr(nvml, f"nvmlDeviceGetCurrentClocks{function}", lambda device: reasons)
    nvml.nvmlDeviceGetClockInfo = lambda device, clock: clock_mhz
    nvml.nvmlDeviceGetMaxClockInfo = lambda device, clock: 2000
    reading, _ = judged_after(nvml, lambda: None)
    assert (reading.status, reading.is_immediate) == (status, False)
    assert words in reading.summary + reading.warning and (words or not reading.warning)


@pytest.fixture
def installed_nvml(monkeypatch: pytest.MonkeyPatch) -> Nvml:
    nvml = Nvml(2)
    monkeypatch.setitem(sys.modules, "pynvml", nvml)
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    return nvml


def test_a_gpu_that_starts_without_its_nvlinks_is_named(installed_nvml: Nvml) -> None:
    assert read_fingerprint([])["NVLinks"] == "2 x 1"
    installed_nvml.nvmlDeviceGetNvLinkState = lambda device, link: device == 0 and link < 18
    assert read_fingerprint([])["NVLinks"] == "1 x 18 + 1 x 0"
    reading, _ = judged_after(installed_nvml, lambda: None)
    assert reading.warning == "GPU 1 has 0 NVLinks up, but another has 18"
    installed_nvml.count = 0
    assert read_fingerprint([])["NVLinks"] == "none"


@pytest.mark.parametrize("reads_kernel_log", [False, True])
def test_xids_come_from_nvml_if_the_kernels_log_is_closed(installed_nvml, tmp_path, reads_kernel_log) -> None:
    host = CheckedHost(folder=tmp_path, address=lambda: "")
    context = CheckContext(policy=HealthPolicy(), host=host, timeout_s=BOUND_S, reads_kernel_log=reads_kernel_log)
    check = GpuHealthCheck(context)
    assert check.read().status == "fit"

    def after(*xids: int) -> tuple[str, str]:
        for xid in xids:
            installed_nvml.raise_xid(1, xid)
        reading = check.read()
        return reading.status, reading.summary if reading.ttl_ms else reading.warning

    assert after(13, 43) == ("fit", ""), "a program can cause these"
    assert after(94) == ("fit", "" if reads_kernel_log else "GPU 1: Xid 94")
    assert after(31, 119) == (("fit", "") if reads_kernel_log else ("unfit", "GPU 1: Xid 119"))
    assert after() == ("fit", "")


# -- the site's command -----------------------------------------------------------------------------------------------


def run(command: str, timeout_s: float = BOUND_S, **more: Any) -> tuple[int, str]:
    return SiteCommand(command, timeout_s=timeout_s, **more).run()


def test_exit_code_and_first_line() -> None:
    code, output = run("echo; echo link 2 down >&2; echo more; exit 4")
    assert code == 4 and output.strip().startswith("link 2 down")
    assert run("exit 0") == (0, "")
    assert run('echo "$LMRES_NODE_ID"', env={"LMRES_NODE_ID": "n7"}) == (0, "n7\n")


def test_a_command_that_cannot_be_started_is_skipped() -> None:
    with pytest.raises(CannotRead, match="127"):
        run("/no/such/program")
    with pytest.raises(CannotRead, match="signal 9"):
        run("kill -9 $$")


def test_much_output_is_read_and_dropped() -> None:
    code, output = run("head -c 3000000 /dev/zero | tr '\\0' 'x'; exit 1")
    assert (code, len(output)) == (1, 4096)


def test_a_hanging_command_is_killed_with_its_children(tmp_path: Path) -> None:
    pids = tmp_path / "pids"
    command = f"echo $$ > {pids}; trap '' TERM; (setsid sleep 3600 & echo $! >> {pids}; wait)"
    with pytest.raises(CannotRead, match="within 1 s"):
        run(command, timeout_s=1.0)
    for pid in map(int, pids.read_text().split()):
        eventually(lambda pid=pid: not psutil.pid_exists(pid) or psutil.Process(pid).status() == psutil.STATUS_ZOMBIE)


def test_a_child_that_keeps_the_pipe_open_does_not_block() -> None:
    assert run("sleep 3600 & echo on", timeout_s=3600) == (0, "on\n")


def test_start_and_end_of_the_commands_process_are_reported() -> None:
    seen: list[tuple[str, int]] = []
    run("exit 0", on_spawn=lambda pid: seen.append(("spawn", pid)), on_exit=lambda pid: seen.append(("gone", pid)))
    assert [name for name, _ in seen] == ["spawn", "gone"] and seen[0][1] == seen[1][1]


def test_background_processes_of_the_command_end_with_the_watch(tmp_path: Path) -> None:
    note = tmp_path / "pid"
    command = SiteCommand(f"setsid sh -c 'echo $$ > {note}; exec sleep 60' & sleep 0.5", timeout_s=BOUND_S)
    assert command.run() == (0, "")
    pid = int(eventually(lambda: note.exists() and note.read_text()))
    assert psutil.pid_exists(pid)
    command.close()
    eventually(lambda: not psutil.pid_exists(pid) or psutil.Process(pid).status() == psutil.STATUS_ZOMBIE)
    with pytest.raises(CannotRead, match="shutting down"):
        command.run()


# -- all checks -------------------------------------------------------------------------------------------------------


def test_one_health_check_on_this_host(tmp_path: Path) -> None:
    found = {
        r.check: r
        for r in run_checks_once(
            HealthPolicy(), CheckedHost(folder=tmp_path, address=lambda: "127.0.0.1"), sample_interval_s=0.05
        )
    }
    assert set(found) == {"clock", "kernel", "memory", "disk", "cpu", "network", "gpu"}
    assert {found[name].status for name in ("memory", "disk", "network")} == {"fit"}, found
    assert all(r.summary for r in found.values())
