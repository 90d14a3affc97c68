"""The result of one check of ``lmres doctor``, also if the check raises an exception."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Literal, TypeAlias

Status: TypeAlias = Literal["ok", "warn", "fail", "skip"]


@dataclass(frozen=True, slots=True)
class CheckResult:
    """What a check found and, if something is wrong, what to do about it (``advice``)."""

    status: Status
    found: str
    advice: str = ""


def run_checks(checks: Mapping[str, Callable[[], CheckResult | dict[str, CheckResult]]]) -> dict[str, CheckResult]:
    """Run each check. Some return several results by name. An exception becomes a failed result."""
    findings: dict[str, CheckResult] = {}
    for name, check in checks.items():
        try:
            result = check()
        except Exception as error:
            text = f"the check itself failed: {type(error).__name__}: {error}"
            result = CheckResult("fail", text, "report this with the output of: lmres version")

        if isinstance(result, CheckResult):
            findings[name] = result
        else:
            findings.update(result)
    return findings
