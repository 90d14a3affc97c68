"""Detect hardware faults in new kernel log messages. Older messages are ignored, because the fault may be repaired.

NVIDIA GPUs report errors as Xid messages, and NVSwitches as SXid messages. An Xid is a *fault* of the host if NVIDIA's
Xid catalog calls for more than an application restart: a GPU reset, a reboot, or a hardware inspection. An Xid that a
program can cause is harmless for the host. Every other Xid, including any that is newer than these tables, is a
warning. If such an error requires a reset, the driver reports that with Xid 154.

Sources: the column "Resolution Bucket (Immediate Action)" of
https://docs.nvidia.com/deploy/xid-errors/analyzing-xid-catalog.html as of October 2025, and NVML's recovery actions.
"""

import re
from collections.abc import Collection, Iterable
from dataclasses import replace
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
"""A PCI address as (domain, bus, device)."""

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
        119,  # GPU system processor (GSP) timeout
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
"""Xids that a program can cause: an illegal address or instruction, an assert, or the cleanup after a killed process.

If the hardware is the real cause, the worker's error identifies the node instead (``scout.device_errors``).
"""
NVLINK5_XIDS = range(144, 151)
"""NVLink 5 Xids, whose message text states whether the error is fatal."""
RECOVERY_XID = 154


_XID = re.compile(r"NVRM: Xid \(([^)]*)\): (\d+)(.*)")
_SXID = re.compile(r"SXid \(([^)]*)\): (\d+, (Fatal|Non-fatal)?.*)")
_GPU_ADDRESS = re.compile(r"NVRM: .*?\b([0-9a-fA-F]{4,8}):([0-9a-fA-F]{2}):([0-9a-fA-F]{2})\b", re.DOTALL)
_OFF_THE_BUS = re.compile(r"NVRM: .*fallen off the bus", re.DOTALL)
_FATAL_LINK = re.compile(r"\bFatal\s+XC")
_NEW_ACTION = re.compile(r" to 0x([0-9a-fA-F]+)")


def killed_pids(lines: Iterable[str]) -> list[int]:
    """Extract the pids of OOM-killed processes from kernel messages. They are in the kernel's root PID namespace."""
    return [int(match[1]) for match in map(_OOM.search, lines) if match]


def evaluate_lines(
    lines: Collection[str], checks: Collection[str], job_gpus: Collection[PciAddress] | None = None
) -> Reading:
    """Scan new kernel messages for GPU, memory and CPU faults, and return the most severe finding.

    Args:
        lines: The messages in order, without their prefix.
        checks: The enabled health checks. Faults of other components are ignored.
        job_gpus: This job's GPUs. Messages about other GPUs are ignored. If None, all GPUs count.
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


def add_xids(reading: Reading, xids: Iterable[tuple[int, int]]) -> Reading:
    """Add the Xids that NVML has reported, as pairs of a GPU index and a number, to a reading of the GPUs.

    NVML gives no text. An Xid whose severity depends on its text is therefore a warning.
    """
    for index, xid in xids:
        severity = _severity(xid, "")
        description = f"GPU {index}: Xid {xid}"
        if severity == "fault":
            return replace(reading, status="unfit", summary=description, is_immediate=True, ttl_ms=EVENT_TTL_MS)
        if severity == "warning":
            reading = replace(reading, warning=description, warning_is_event=True)
    return reading


def _concerns_other_job(line: str, job_gpus: Collection[PciAddress] | None) -> bool:
    """Return whether a message is about a GPU that this job does not use. NVSwitch messages concern all jobs."""
    match = _GPU_ADDRESS.search(line)
    if job_gpus is None or match is None:
        return False
    address = tuple(int(part, 16) for part in match.groups())
    return address not in job_gpus


def parse_gpu_message(line: str) -> tuple[Severity, str] | None:
    """Return the severity and description of a GPU or NVSwitch error, or None for any other kernel message."""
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
        return "harmless", description  # a line without a severity continues an earlier message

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
