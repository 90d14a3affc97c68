"""Judge new lines of the kernel log for faults of this host. Old lines are ignored: the fault may be repaired.

``xids`` knows the messages about GPUs.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from dataclasses import dataclass

from lmres.scout.health.verdict import EVENT_STANDS_MS, Reading, one_line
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


@dataclass(frozen=True, slots=True, kw_only=True)
class LogFinding:
    """``killed``: pids that the kernel killed because memory ran out, numbered in the kernel's own pid namespace."""

    reading: Reading
    killed: tuple[int, ...] = ()


def judge_lines(lines: Iterable[str], checks: Collection[str]) -> LogFinding:
    """Judge new messages, without their prefix and in order. ``checks``: the parts of the host to judge."""
    faults: list[str] = []
    notes: list[str] = []
    killed: list[int] = []
    count = 0
    for line in lines:
        count += 1
        out_of_memory = _OOM.search(line)
        if out_of_memory is not None:
            killed.append(int(out_of_memory[1]))
            continue
        part, words, is_fault = _gpu(line) or _hardware(line) or ("", "", False)
        if part in checks:
            (faults if is_fault else notes).append(words)
    if faults:
        reading = Reading(check=CHECK, status="unfit", found=faults[0], fact=True, lasting_ms=EVENT_STANDS_MS)
    elif notes:
        reading = Reading(check=CHECK, found=notes[0], warning=notes[0])
    else:
        reading = Reading(check=CHECK, found=f"nothing of concern in {counted(count, 'new line')}")
    return LogFinding(reading=reading, killed=tuple(killed))


def _gpu(line: str) -> tuple[str, str, bool] | None:
    message = read_gpu_message(line)
    if message is None:
        return None
    severity, words = message
    return "" if severity == "harmless" else "gpu", one_line(words), severity == "fault"


def _hardware(line: str) -> tuple[str, str, bool] | None:
    if _UNCORRECTED.search(line) is None or _NONE_YET.search(line) is not None:
        return None
    return "memory" if _MEMORY.search(line) else "cpu", one_line(line), True
