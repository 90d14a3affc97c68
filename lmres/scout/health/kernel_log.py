"""Judge new lines of the kernel log for faults of this host. Old lines are ignored: the fault may be repaired.

For NVIDIA GPUs (Xid) and NVSwitches (SXid): an Xid is a *fault* of the host if NVIDIA's Xid catalogue asks for more
than a restart of the application: a reset of the GPU, a reboot, or a look at the hardware. An Xid that a program can
cause means nothing for the host. Every other Xid, also one that is newer than this table, is a warning. If it needs a
reset, the driver says so with Xid 154.

Sources: the column "Resolution Bucket (Immediate Action)" of
https://docs.nvidia.com/deploy/xid-errors/analyzing-xid-catalog.html as of October 2025, and NVML's recovery actions.
"""

import re
from collections.abc import Collection, Iterable
from typing import Literal

from lmres.scout.health.rules import EVENT_TTL_MS, RECOVERY_ACTIONS, Reading, one_line
from lmres.system.formatting import pluralize

CHECK = "kernel"

_OOM = re.compile(r"(?:Out of memory|Memory cgroup out of memory|oom-kill)[^:]*: (?:Killed process|Kill process) (\d+)")
_UNCORRECTED = re.compile(
    r"EDAC .*\bUE\b|Uncorrect(?:ed|able)[\w ,]*(?:memory|hardware|machine check|error)|Memory failure: 0x"
    r"|mce: .*(?:Fatal|uncorrected)|Machine check: Processor context corrupt",
    re.IGNORECASE,
)
_ZERO_ERRORS = re.compile(r"\b0 (?:UE|uncorrect)", re.IGNORECASE)
_MEMORY = re.compile(r"EDAC|Memory failure|memory", re.IGNORECASE)
Severity = Literal["fault", "warning", "harmless"]
PciAddress = tuple[int, int, int]
"""Domain, bus and device."""

FATAL_XIDS = frozenset(
    {
        46,  # the GPU stopped processing
        48,  # double-bit ECC error
        54,  # auxiliary power is not connected
        62,  # a micro-controller halted
        64,  # a memory row could not be remapped
        74,  # NVLink error
        79,  # fallen off the bus
        95,  # uncontained memory error
        109,  # context switch timeout
        110,  # security fault
        119,  # the GPU's system processor (GSP) does not answer
        120,  # GSP error
        136,  # link training failed
        140,  # unrecovered ECC error
        143,  # the GPU could not be initialized
        151,  # key rotation failed
        155,  # NVLink error found by software
        156,  # a resource was retired
        158,  # fatal timeout
    }
)
PROGRAM_XIDS = frozenset({11, 13, 25, 31, 32, 43, 45, 69, 80})
"""A wrong address or instruction, an assert, or the clean-up after a killed process. If the hardware causes them, the
worker's own error leads to the node (``scout.device_errors``)."""
NVLINK5_XIDS = range(144, 151)
"""Each of these messages says whether it is fatal."""
RECOVERY_XID = 154


_XID = re.compile(r"NVRM: Xid \(([^)]*)\): (\d+)(.*)")
_SXID = re.compile(r"SXid \(([^)]*)\): (\d+, (Fatal|Non-fatal)?.*)")
_GPU_ADDRESS = re.compile(r"NVRM: .*?\b([0-9a-fA-F]{4,8}):([0-9a-fA-F]{2}):([0-9a-fA-F]{2})\b", re.DOTALL)
_OFF_THE_BUS = re.compile(r"NVRM: .*fallen off the bus", re.DOTALL)
_FATAL_LINK = re.compile(r"\bFatal\s+XC")
_NEW_ACTION = re.compile(r" to 0x([0-9a-fA-F]+)")


def killed_pids(lines: Iterable[str]) -> list[int]:
    """Return the processes that the kernel killed because memory ran out, numbered in its own pid namespace."""
    return [int(match[1]) for match in map(_OOM.search, lines) if match]


def evaluate_lines(
    lines: Collection[str], checks: Collection[str], job_gpus: Collection[PciAddress] | None = None
) -> Reading:
    """Judge new messages.

    Args:
        lines: The messages, without their prefix and in order.
        checks: The parts of the host to judge.
        own_gpus: The GPUs of this job. Messages about the GPUs of other jobs are ignored. None: all GPUs count.
    """
    faults: list[str] = []
    warnings: list[str] = []
    for line in lines:
        if message := parse_gpu_message(line):
            severity, description = message
            if severity == "harmless" or "gpu" not in checks or _concerns_other_job(line, job_gpus):
                continue
            if severity == "fault":
                faults.append(one_line(description))
            else:
                warnings.append(one_line(description))
        elif _UNCORRECTED.search(line) and not _ZERO_ERRORS.search(line) and not _OOM.search(line):
            component = "memory" if _MEMORY.search(line) else "cpu"
            if component in checks:
                faults.append(one_line(line))

    if faults:
        return Reading(check=CHECK, status="unfit", summary=faults[0], is_immediate=True, ttl_ms=EVENT_TTL_MS)
    if warnings:
        return Reading(check=CHECK, summary=warnings[0], warning=warnings[0], warning_is_event=True)
    return Reading(check=CHECK, summary=f"nothing of concern in {pluralize(len(lines), 'new line')}")


def _concerns_other_job(line: str, job_gpus: Collection[PciAddress] | None) -> bool:
    """Return whether a message names a GPU that this job does not use. An NVSwitch serves all jobs."""
    match = _GPU_ADDRESS.search(line)
    if job_gpus is None or match is None:
        return False
    address = tuple(int(part, 16) for part in match.groups())
    return address not in job_gpus


def parse_gpu_message(line: str) -> tuple[Severity, str] | None:
    """Return what a kernel message means for the host, and its words. None: it is no error of a GPU or a switch."""
    if match := _XID.search(line):
        address, xid, details = match.groups()
        return _severity(int(xid), details), f"GPU {address}: Xid {xid}{details}"

    if match := _SXID.search(line):
        address, details, level = match.groups()
        description = f"NVSwitch {address}: SXid {details}"
        if level == "Fatal":
            return "fault", description
        if level:
            return "warning", description
        return "harmless", description  # without a severity, the line continues an earlier one

    if _OFF_THE_BUS.search(line):
        return "fault", " ".join(line.split())
    return None


def _severity(xid: int, text: str) -> Severity:
    if xid == RECOVERY_XID and (action := _NEW_ACTION.search(text)):
        number = int(action[1], 16)
        if number in RECOVERY_ACTIONS:
            return "fault"
        return "warning" if number else "harmless"
    if xid in FATAL_XIDS or (xid in NVLINK5_XIDS and _FATAL_LINK.search(text)):
        return "fault"
    return "harmless" if xid in PROGRAM_XIDS else "warning"
