"""The rules about a host's health, and how readings become a verdict."""

import pytest

from lmres.scout.health import rules as health
from lmres.scout.health.rules import (
    CpuSample,
    DiskSample,
    GpuSample,
    HealthMessage,
    HealthTracker,
    HealthVerdict,
    HostMemorySample,
    NetworkSample,
    Reading,
    evaluate_clock,
    evaluate_command,
    evaluate_cpu,
    evaluate_disk,
    evaluate_gpus,
    evaluate_memory,
    evaluate_network,
    one_line,
    update_gpu_baseline,
)
from tests.support.messages import mentions

GIB, MIB = 1 << 30, 1 << 20


@pytest.mark.parametrize(
    ("total", "available", "status"),
    [
        (100 * GIB, 3 * GIB, "fit"),
        (100 * GIB, int(1.9 * GIB), "unfit"),
        (8 * GIB, 250 * MIB, "unfit"),
        (8 * GIB, 260 * MIB, "fit"),
        (2000 * GIB, 5 * GIB, "fit"),
        (2000 * GIB, 3 * GIB, "unfit"),
        (512 * MIB, 100 * MIB, "fit"),
    ],
)
def test_free_memory(total: int, available: int, status: str) -> None:
    reading = evaluate_memory(HostMemorySample(total=total, available=available))
    assert reading.status == status and not reading.is_immediate
    assert "available of" in reading.summary


def test_memory_used_by_workers_is_only_a_warning() -> None:
    low = HostMemorySample(total=100 * GIB, available=1 * GIB)
    reading = evaluate_memory(low, is_busy=True)
    assert reading.status == "fit" and mentions(reading.warning, "1.0 GiB", "available")
    assert evaluate_memory(low).status == "unfit"
    assert evaluate_memory(HostMemorySample(total=100 * GIB, available=50 * GIB), is_busy=True).warning == ""


def test_a_control_groups_limit_counts_too() -> None:
    rich = {"total": 100 * GIB, "available": 50 * GIB}
    assert evaluate_memory(HostMemorySample(**rich, group_limit=10 * GIB, group_free=200 * MIB)).status == "unfit"
    assert evaluate_memory(HostMemorySample(**rich, group_limit=10 * GIB, group_free=300 * MIB)).status == "fit"
    assert evaluate_memory(HostMemorySample(**rich, group_limit=200 * GIB, group_free=0)).status == "fit", (
        "no limit at all"
    )


@pytest.mark.parametrize(
    ("disk", "status", "fact"),
    [
        (DiskSample(path="/s", total=100 * GIB, free=2 * GIB, read_only=False), "fit", False),
        (DiskSample(path="/s", total=50 * GIB, free=400 * MIB, read_only=False), "unfit", False),
        (DiskSample(path="/s", total=10_000 * GIB, free=2 * GIB, read_only=False), "fit", False),
        (DiskSample(path="/s", total=2 * GIB, free=60 * MIB, read_only=False), "unfit", False),
        (DiskSample(path="/s", total=16 * MIB, free=8 * MIB, read_only=False), "fit", False),
        (DiskSample(path="/s", total=100 * GIB, free=50 * GIB, read_only=True), "unfit", True),
    ],
)
def test_the_file_system_of_the_state_folder(disk: DiskSample, status: str, fact: bool) -> None:
    reading = evaluate_disk(disk)
    assert (reading.status, reading.is_immediate) == (status, fact)
    assert "/s" in reading.summary


def test_a_disk_that_fills_while_workers_run_is_only_a_warning() -> None:
    reading = evaluate_disk(DiskSample(path="/s", total=50 * GIB, free=MIB, read_only=False), is_busy=True)
    assert reading.status == "fit" and mentions(reading.warning, "disk", "/s")
    assert (
        evaluate_disk(DiskSample(path="/s", total=50 * GIB, free=GIB, read_only=True), is_busy=True).status == "unfit"
    )


def test_load_and_quota_are_not_a_fault() -> None:
    before = CpuSample(at_ms=0, quota_wait_us=0, thermal_ms=0, thermal_events=0)
    reading = evaluate_cpu(before, CpuSample(at_ms=5_000, quota_wait_us=4_000_000, thermal_ms=100, thermal_events=3))
    assert reading.status == "fit"
    assert mentions(reading.warning, "quota", "80%")


def test_throttling_by_heat() -> None:
    hot = evaluate_cpu(CpuSample(at_ms=0, thermal_ms=1_000), CpuSample(at_ms=5_000, thermal_ms=2_500))
    assert (hot.status, hot.is_immediate) == ("unfit", False) and mentions(hot.summary, "overheated", "30%")
    counted = evaluate_cpu(CpuSample(at_ms=0, thermal_events=0), CpuSample(at_ms=5_000, thermal_events=200))
    assert counted.status == "unfit" and mentions(counted.summary, "overheated", "40 times")
    assert evaluate_cpu(None, CpuSample(at_ms=0, thermal_ms=10**9)).status == "fit", "what was before is not known"
    assert evaluate_cpu(CpuSample(at_ms=0, thermal_ms=50), CpuSample(at_ms=5_000, thermal_ms=1)).status == "fit", (
        "counters began anew"
    )


def eth(at_ms: int, **more: object) -> NetworkSample:
    values = {"address": "10.0.0.1", "interface": "eth0", "carrier": True, **more}
    return NetworkSample(at_ms=at_ms, **values)  # type: ignore[arg-type]


def test_network_links() -> None:
    assert evaluate_network(None, eth(0)).status == "fit"
    down = evaluate_network(eth(0), eth(5_000, up=False, carrier=None))
    assert (down.status, down.is_immediate) == ("unfit", True) and mentions(down.summary, "eth0", "10.0.0.1", "down")
    cut = evaluate_network(eth(0), eth(5_000, carrier=False))
    assert (cut.status, cut.is_immediate) == ("unfit", True) and mentions(cut.summary, "eth0", "10.0.0.1", "carrier")
    gone = evaluate_network(eth(0), eth(5_000, interface=""))
    assert (gone.status, gone.is_immediate) == ("unfit", True)
    assert mentions(gone.summary, "eth0", "address", "10.0.0.1")
    assert evaluate_network(None, eth(0, interface="")).status == "skipped", "behind an address translation, say"


@pytest.mark.parametrize(
    ("packets", "errors", "drops", "status"),
    [
        (100_000, 0, 0, "fit"),
        (100_000, 2, 0, "fit"),
        (100_000, 5_000, 0, "unfit"),
        (3, 3, 0, "fit"),
        (100_000, 0, 3_000, "fit"),
        (100_000, 0, 20_000, "fit"),
    ],
)
def test_errors_and_drops_that_keep_rising(packets: int, errors: int, drops: int, status: str) -> None:
    before = eth(0, packets=50, errors=7, drops=9)
    reading = evaluate_network(before, eth(5_000, packets=50 + packets, errors=7 + errors, drops=9 + drops))
    assert ("drops" in reading.warning) == (drops == 20_000)
    assert reading.status == status and not reading.is_immediate


def test_counters_of_different_interfaces_are_not_compared() -> None:
    before = eth(0, interface="eth1", errors=0)
    assert evaluate_network(before, eth(5_000, errors=10**6, packets=10**6)).status == "fit"


def test_a_clock_jump_is_only_a_warning() -> None:
    before = 1_000_000 - 500
    back = evaluate_clock(before, 1_000_000 - 5_500)
    assert back.status == "fit" and mentions(back.warning, "clock", "-5.0 s")
    slewed = evaluate_clock(before, 1_005_400 - 5_500)
    assert (slewed.status, slewed.warning) == ("fit", "")


@pytest.mark.parametrize(
    ("gpu", "words"),
    [
        (GpuSample(index=3, lost_reason="GPU is lost"), ("GPU 3", "GPU is lost")),
        (GpuSample(index=0, uncorrected=2), ("GPU 0", "2 new", "uncorrectable")),
        (GpuSample(index=0, remap_failed=True), ("row", "remap")),
        (
            GpuSample(index=0, remap_pending=True),
            ("row", "reset"),
        ),
        (GpuSample(index=0, links_up=(0, 3)), ("NVLink 1, 2", "down")),
    ],
)
def test_faults_of_a_gpu(gpu: GpuSample, words: tuple[str, ...]) -> None:
    before = [GpuSample(index=0, uncorrected=0, links_up=(0, 1, 2, 3) if gpu.links_up else ()), GpuSample(index=3)]
    reading = evaluate_gpus(before, [GpuSample(index=1), gpu])
    assert (reading.status, reading.is_immediate) == ("unfit", True) and mentions(
        reading.summary, f"GPU {gpu.index}", *words
    )


def test_only_new_memory_errors_count() -> None:
    first = (GpuSample(index=0, uncorrected=3), GpuSample(index=1), GpuSample(index=2, lost_reason="once"))
    base = update_gpu_baseline((), first)
    old = evaluate_gpus(base, first[:2])
    assert old.status == "fit" and mentions(old.warning, "3", "GPU 0")
    new = evaluate_gpus(base, [GpuSample(index=0, uncorrected=4), GpuSample(index=1)])
    assert (new.status, new.is_immediate) == ("unfit", True)
    assert mentions(new.summary, "GPU 0", "1 new", "uncorrectable")
    later = update_gpu_baseline(
        base, [GpuSample(index=0, uncorrected=0), GpuSample(index=2, uncorrected=5), GpuSample(index=9, uncorrected=1)]
    )
    assert [d.uncorrected for d in later] == [0, None, 5, 1], "the driver was loaded again; others tell at last"
    assert evaluate_gpus(later, [GpuSample(index=0, uncorrected=1)]).status == "unfit"


def test_a_hot_gpu_is_a_trend() -> None:
    hot = evaluate_gpus([], [GpuSample(index=0, celsius=92, slowdown_celsius=90)])
    assert (hot.status, hot.is_immediate) == ("unfit", False) and mentions(hot.summary, "GPU 0", "92 °C", "90 °C")
    assert (
        evaluate_gpus([], [GpuSample(index=0, name="H100", celsius=70, slowdown_celsius=90, uncorrected=0)]).status
        == "fit"
    )
    assert evaluate_gpus([], [GpuSample(index=0)]).status == "fit", "a device that tells nothing has no faults to tell"


def test_the_sites_command() -> None:
    assert evaluate_command(0, "all well").status == "fit"
    bad = evaluate_command(3, "\n  link 2 is \x1b[31mdown\x1b[0m \nmore")
    assert (bad.status, bad.is_immediate) == ("unfit", True)
    assert bad.summary == "link 2 is  [31mdown [0m"
    assert mentions(evaluate_command(1, "").summary, "command", "code 1")


def test_a_reason_is_one_bounded_line() -> None:
    assert one_line("") == one_line(" \n\t\n") == ""
    assert one_line("a\r\nb") == "a"
    assert len(one_line("x" * 5_000)) == health.MAX_REASON_CHARS


# -- the verdict ------------------------------------------------------------------------------------------------------


def bad(check: str = "memory", *, fact: bool = False, lasting_ms: int = 0, found: str = "bad") -> Reading:
    return Reading(check=check, status="unfit", summary=found, is_immediate=fact, ttl_ms=lasting_ms)


def good(check: str = "memory", warning: str = "") -> Reading:
    return Reading(check=check, warning=warning)


def verdicts(judge: HealthTracker, *readings: Reading, from_ms: int = 0, step_ms: int = 5_000) -> list[bool]:
    return [judge.update([r], from_ms + i * step_ms)[0].is_healthy for i, r in enumerate(readings)]


def test_a_definite_fault_counts_at_once_a_trend_after_three() -> None:
    assert verdicts(HealthTracker(), bad(fact=True)) == [False]
    assert verdicts(HealthTracker(), bad(), bad(), bad()) == [True, True, False]
    assert verdicts(HealthTracker(), bad(), bad(), good(), bad(), bad()) == [True] * 5


def test_fit_again_after_two_good_readings() -> None:
    judge = HealthTracker()
    assert verdicts(judge, bad(fact=True), good(), bad(), good(), good()) == [False, False, False, False, True]
    assert judge.verdict() == HealthVerdict(is_healthy=True, reason="")


def test_an_event_counts_for_its_duration() -> None:
    event = bad("kernel", fact=True, lasting_ms=20_000)
    assert verdicts(HealthTracker(), event, good("kernel"), good("kernel"), good("kernel")) == [False] * 4
    assert verdicts(HealthTracker(), event, *[good("kernel")] * 5, from_ms=0) == [False] * 5 + [True]


def test_the_reason_stays_while_the_same_checks_find_the_host_unfit() -> None:
    judge = HealthTracker()
    judge.update([bad("gpu", fact=True, found="GPU 0: lost"), bad("disk", fact=True, found="read-only")], 0)
    judge.update([bad("gpu", fact=True, found="GPU 1: lost")], 5_000)
    assert judge.verdict() == HealthVerdict(is_healthy=False, reason="disk: read-only; gpu: GPU 0: lost")
    for at_ms in (10_000, 15_000):
        judge.update([good("disk"), bad("gpu", fact=True, found=f"GPU 2: {at_ms} errors")], at_ms)
    assert judge.verdict() == HealthVerdict(is_healthy=False, reason="gpu: GPU 0: lost")
    for at_ms in (20_000, 25_000):
        judge.update([good("gpu")], at_ms)
    judge.update([bad("gpu", fact=True, found="GPU 1: lost")], 30_000)
    assert judge.verdict() == HealthVerdict(is_healthy=False, reason="gpu: GPU 1: lost")


def test_a_skipped_check_is_reported_once_and_changes_nothing() -> None:
    judge = HealthTracker()
    nothing = health.skipped("command", "it did not end")
    assert judge.update([nothing], 0) == (
        HealthVerdict(),
        (HealthMessage(check="command", kind="skipped", text="it did not end"),),
    )
    assert judge.update([nothing], 1) == (HealthVerdict(), ())
    _, said = judge.update([good("command")], 2)
    assert [s.kind for s in said] == ["runs"]
    judge.update([bad("command", fact=True, found="link down")], 3)
    verdict, said = judge.update([nothing], 4)
    assert not verdict.is_healthy and [s.kind for s in said] == ["skipped"]
    assert verdicts(HealthTracker(), bad(), bad(), health.skipped("memory", "?"), bad()) == [True, True, True, False]


def test_lasting_warnings_are_reported_once_and_events_each_time() -> None:
    judge = HealthTracker()
    slow = good("cpu", warning="quota")
    told = [len(judge.update([slow], i)[1]) for i in range(6)]
    assert told == [0, 0, 1, 0, 0, 0]
    judge.update([good("cpu")], 7)
    assert sum(len(judge.update([slow], 8 + i)[1]) for i in range(4)) == 1
    jump = evaluate_clock(0, 5_000)
    assert [len(judge.update([jump], i)[1]) for i in range(2)] == [1, 1]
