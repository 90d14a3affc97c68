"""The result type of the ``lmres doctor`` checks, and a runner that turns exceptions into failed results."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Literal, TypeAlias

Status: TypeAlias = Literal["ok", "warn", "fail", "skip"]


@dataclass(frozen=True, slots=True)
class CheckResult:
    """The outcome of one ``lmres doctor`` check.

    Attributes:
        found: A human-readable description of what the check observed.
        advice: What the user should do about a problem, or an empty string.
    """

    status: Status
    found: str
    advice: str = ""


def run_checks(checks: Mapping[str, Callable[[], CheckResult | dict[str, CheckResult]]]) -> dict[str, CheckResult]:
    """Run the checks in order, and return their results by name.

    A check returns either one result or a dict of named results. An exception becomes a failed result.
    """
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
