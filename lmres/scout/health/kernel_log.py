"""Judge new lines of the kernel log for faults of this host. Old lines are ignored: the fault may be repaired.

``xids`` knows the messages about GPUs.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable

from lmres.scout.health.rules import EVENT_STANDS_MS, Reading, one_line
from lmres.scout.health.xids import read_gpu_message
from lmres.system.words import counted

CHECK = "kernel"

_OOM = re.compile(r"(?:Out of memory|Memory cgroup out of memory|oom-kill)[^:]*: (?:Killed process|Kill process) (\d+)")
_UNCORRECTED = re.compile(
    r"EDAC .*\bUE\b|Uncorrect(?:ed|able)[\w ,]*(?:memory|hardware|machine check|error)|Memory failure: 0x"
    r"|mce: .*(?:Fatal|uncorrected)|Machine check: Processor context corrupt",
    re.IGNORECASE,
)
_NONE_YET = re.compile(r"\b0 (?:UE|uncorrect)", re.IGNORECASE)
_MEMORY = re.compile(r"EDAC|Memory failure|memory", re.IGNORECASE)


def killed_pids(lines: Iterable[str]) -> list[int]:
    """Return the processes that the kernel killed because memory ran out, numbered in its own pid namespace."""
    return [int(found[1]) for found in map(_OOM.search, lines) if found]


def judge_lines(lines: Collection[str], checks: Collection[str]) -> Reading:
    """Judge new messages, without their prefix and in order. ``checks``: the parts of the host to judge."""
    faults: list[str] = []
    notes: list[str] = []
    for line in lines:
        if message := read_gpu_message(line):
            severity, words = message
            if severity != "harmless" and "gpu" in checks:
                (faults if severity == "fault" else notes).append(one_line(words))
        elif _UNCORRECTED.search(line) and not _NONE_YET.search(line) and not _OOM.search(line):
            part = "memory" if _MEMORY.search(line) else "cpu"
            faults += [one_line(line)] if part in checks else []
    if faults:
        return Reading(check=CHECK, status="unfit", found=faults[0], fact=True, lasting_ms=EVENT_STANDS_MS)
    if notes:
        return Reading(check=CHECK, found=notes[0], warning=notes[0])
    return Reading(check=CHECK, found=f"nothing of concern in {counted(len(lines), 'new line')}")
