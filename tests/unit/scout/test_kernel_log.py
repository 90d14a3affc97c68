"""Real lines of kernel logs, and what they mean for the host."""

import pytest

from lmres.scout.health.kernel_log import evaluate_lines, killed_pids
from lmres.scout.health.rules import EVENT_TTL_MS

ALL = ("memory", "disk", "cpu", "gpu", "network")
LOST = "NVRM: Xid (PCI:0000:65:00): 79, pid='<unknown>', name=<unknown>, GPU has fallen off the bus."
PROGRAM = (
    "NVRM: Xid (PCI:0000:17:00): 31, pid=9113, name=python, Ch 00000008, intr 00000000. MMU Fault: ENGINE GRAPHICS"
)
REMAP = "NVRM: Xid (PCI:0000:4f:00): 63, pid='<unknown>', name=<unknown>, Row Remapper: New row marked for remapping"
CHECK = "mce: [Hardware Error]: Machine check: Processor context corrupt"
UNCORRECTED = (
    "EDAC MC0: 1 UE memory read error on CPU_SrcID#0_MC#0_Chan#0_DIMM#0 (channel:0 slot:0 page:0x12 offset:0x0)"
)
CORRECTED = "EDAC MC0: 1 CE memory read error on CPU_SrcID#0_MC#0_Chan#0_DIMM#0 (channel:0 slot:0 page:0x12 offset:0x0)"
POISON = "Memory failure: 0x1234ab: recovery action for dirty LRU page: Recovered"
OOM = "Out of memory: Killed process 4242 (python) total-vm:9000kB, anon-rss:8000kB, file-rss:0kB, UID:0 pgtables:1kB"
GROUP_OOM = "Memory cgroup out of memory: Killed process 4243 (pt_main_thread) total-vm:9000kB, anon-rss:8000kB"
OLD_OOM = "Out of memory: Kill process 77 (python) score 900 or sacrifice child"


@pytest.mark.parametrize(
    "line", [LOST, CHECK, UNCORRECTED, POISON, LOST.replace("79", "48"), LOST.replace("79", "119")]
)
def test_faults_of_the_hardware(line: str) -> None:
    reading = evaluate_lines(["usb 1-1: new device", line], ALL)
    assert (reading.check, reading.status, reading.is_immediate) == ("kernel", "unfit", True)
    assert reading.ttl_ms == EVENT_TTL_MS
    assert reading.summary


def test_a_pending_row_remap_is_only_a_warning() -> None:
    reading = evaluate_lines([REMAP], ALL)
    assert reading.status == "fit" and "Xid 63" in reading.warning


def test_only_the_chosen_parts_are_judged() -> None:
    assert evaluate_lines([LOST], ("memory", "cpu")).status == "fit"
    assert evaluate_lines([UNCORRECTED], ("gpu", "cpu")).status == "fit"
    assert evaluate_lines([CHECK], ("cpu",)).status == "unfit"


@pytest.mark.parametrize("line", [LOST, "NVRM: GPU 0000:65:00.0: GPU has fallen off the bus."])
def test_the_gpu_of_another_job_says_nothing_about_this_one(line: str) -> None:
    assert evaluate_lines([line], ALL, {(0, 0x17, 0)}).status == "fit"
    assert evaluate_lines([line], ALL, {(0, 0x17, 0), (0, 0x65, 0)}).status == "unfit"
    assert evaluate_lines([line, UNCORRECTED], ALL, ()).summary.startswith("EDAC")


def test_the_first_fault_is_named() -> None:
    reading = evaluate_lines([REMAP, UNCORRECTED, LOST], ALL)
    assert reading.summary.startswith("EDAC MC0: 1 UE")


def test_pids_that_the_kernel_killed() -> None:
    lines = [OOM, GROUP_OOM, OLD_OOM, "oom-kill:constraint=CONSTRAINT_MEMCG,task=python,pid=5,uid=0"]
    assert killed_pids(lines) == [4242, 4243, 77]
    assert evaluate_lines(lines, ALL).status == "fit", "it says nothing about the host"


XID = "NVRM: Xid (PCI:0000:9b:00): "
SXID = "nvidia-nvswitch1: SXid (PCI:0000:06:00.0): "
ACTION = XID + "154, GPU recovery action changed from "
LINES = {
    "fault": [
        XID + "109, pid=1797828, name=pt_main_thread, Ch 00000008, errorString CTX SWITCH TIMEOUT, Info 0x58005",
        XID + "119, pid=2024380, name=nvidia-smi, Timeout after 6s of waiting for RPC response from GPU4 GSP!",
        XID + "149, NETIR_LINK_EVT Fatal XC0 i0 Link 00 (0x025001c6 0x00000000 0x00000000 0x00000000)",
        ACTION + "0x0 (None) to 0x4 (Drain and Reset)",
        ACTION + "0x4 (Drain and Reset) to 0x1 (GPU Reset Required)",
        SXID + "20034, Fatal, Link 48 LTSSM Fault Up",
        "NVRM: GPU 0000:18:00.0: GPU has fallen off the bus.",
        *(f"{XID}{number}, pid='<unknown>', name=<unknown>" for number in (46, 62, 110, 136, 143, 155, 156, 158)),
    ],
    "warning": [
        XID + "145, RLW_REMAP Nonfatal XC0 i0 Link 00 (0x00000004 0x00000001 0x00000000 0x00000000)",
        SXID + "12028, Non-fatal, Link 32 egress non-posted PRIV error (First)",
        *(f"{XID}{number}, pid='<unknown>', name=<unknown>" for number in (8, 92, 94, 137, 157, 999)),
    ],
    "harmless": [
        XID + "13, pid='<unknown>', name=<unknown>, Graphics SM Global Exception on (GPC 8, TPC 5, SM 1): Multiple",
        PROGRAM,
        CORRECTED,
        "mce: [Hardware Error]: Machine check events logged",
        "EDAC MC: Ver: 3.0.0",
        "mce: CPU0: Thermal monitoring enabled (TM1)",
        "EDAC i10nm: 0 UE so far",
        "systemd[1]: Started memory accounting",
        "\x00\ud800",
        XID + "43, pid=2924364, name=pt_main_thread, Ch 00000008",
        XID + "45, pid=2924364, name=pt_main_thread, Ch 00000010",
        ACTION + "0x1 (GPU Reset Required) to 0x0 (None)",
        SXID + "20034, Data {0x50610002, 0x10100030}",
    ],
}


@pytest.mark.parametrize(("kind", "line"), [(kind, line) for kind, lines in LINES.items() for line in lines])
def test_which_lines_are_a_fault_a_warning_or_harmless(kind: str, line: str) -> None:
    reading = evaluate_lines([line], ALL)
    assert (reading.status, bool(reading.warning)) == ("unfit" if kind == "fault" else "fit", kind == "warning")
