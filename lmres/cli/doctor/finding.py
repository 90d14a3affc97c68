"""The result of one check of ``lmres doctor``."""

from dataclasses import dataclass
from typing import Literal, TypeAlias

Status: TypeAlias = Literal["ok", "warn", "fail", "skip"]


@dataclass(frozen=True, slots=True)
class CheckResult:
    """What a check found and, if something is wrong, what to do about it (``advice``)."""

    status: Status
    found: str
    advice: str = ""
