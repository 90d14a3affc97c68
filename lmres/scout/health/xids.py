"""Read the kernel's messages about NVIDIA GPUs (Xid) and NVSwitches (SXid).

An Xid is a *fault* of the host if NVIDIA's Xid catalogue asks for more than a restart of the application: a reset of
the GPU, a reboot, or a look at the hardware. An Xid that a program can cause means nothing for the host. Every other
Xid, also one that is newer than this table, is a warning. If it needs a reset, the driver says so with Xid 154.

Sources: the column "Resolution Bucket (Immediate Action)" of
https://docs.nvidia.com/deploy/xid-errors/analyzing-xid-catalog.html as of October 2025, and NVML's recovery actions.
"""

from __future__ import annotations

import re
from typing import Literal

Severity = Literal["fault", "warning", "harmless"]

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

RECOVERY_ACTIONS = {
    1: "a reset",
    2: "a reboot of the host",
    3: "an end of all peer-to-peer traffic",
    4: "a drain and a reset",
    6: "a reset of its bus",
    7: "a reboot of the system",
}
"""What a GPU needs, by the number in Xid 154 and in NVML. 0 is nothing; 5 concerns the IMEX domain, not one host."""

_XID = re.compile(r"NVRM: Xid \(([^)]*)\): (\d+)(.*)")
_SXID = re.compile(r"SXid \(([^)]*)\): (\d+, (Fatal|Non-fatal)?.*)")
_OFF_THE_BUS = re.compile(r"NVRM: .*fallen off the bus", re.DOTALL)
_FATAL_LINK = re.compile(r"\bFatal\s+XC")
_NEW_ACTION = re.compile(r" to 0x([0-9a-fA-F]+)")


def read_gpu_message(line: str) -> tuple[Severity, str] | None:
    """Return what a kernel message means for the host, and its words. None: it is no error of a GPU or a switch."""
    if match := _XID.search(line):
        return _severity(int(match[2]), match[3]), f"GPU {match[1]}: Xid {match[2]}{match[3]}"
    if match := _SXID.search(line):  # without a severity, the line continues an earlier one
        severity: Severity = "fault" if match[3] == "Fatal" else "warning" if match[3] else "harmless"
        return severity, f"NVSwitch {match[1]}: SXid {match[2]}"
    if _OFF_THE_BUS.search(line):
        return "fault", " ".join(line.split())
    return None


def _severity(xid: int, text: str) -> Severity:
    if xid == RECOVERY_XID and (action := _NEW_ACTION.search(text)):
        number = int(action[1], 16)
        return "fault" if number in RECOVERY_ACTIONS else "warning" if number else "harmless"
    if xid in FATAL_XIDS or (xid in NVLINK5_XIDS and _FATAL_LINK.search(text)):
        return "fault"
    return "harmless" if xid in PROGRAM_XIDS else "warning"
