"""Find a policy under which a failed trial of ``lmres doctor --gpu`` passes, by turning optional parts off."""

from collections.abc import Callable, Iterable, Mapping

from lmres.adapters.interpose.table import OPTIONAL
from lmres.cli.doctor.finding import CheckResult
from lmres.cli.doctor.gpu_checks import BUG_REPORT_ADVICE

OPTIONAL_PARTS: Mapping[str, str] = {
    "warm workers": "workers.warm: false",
    "replay": "detection.corruption.replay: false",
    "pinned code": "workers.code: disk",
    "the optional patches": f"workers.disable: [{', '.join(sorted(OPTIONAL))}]",
    "detection": "detection.enabled: false",
}
"""The settings that turn off each part which a recovery does not need. The likeliest and cheapest come first."""


def policy_without(parts: Iterable[str]) -> str:
    """Return the YAML of a policy that turns these parts off."""
    return "schema_version: 1\n" + "".join(f"{OPTIONAL_PARTS[part]}\n" for part in parts)


def find_passing_policy(passes_without: Callable[[list[str]], bool]) -> CheckResult:
    """Repeat the failed trials without all optional parts. If they then pass, turn as many as possible on again.

    Args:
        passes_without: Repeats the failed trials without the given parts, and returns whether all have passed.
    """
    if passes_without([]):  # otherwise a slow host or a rare failure would be blamed on the first part that is tried
        advice = f"if the time limit had expired, raise --trial-limit; otherwise {BUG_REPORT_ADVICE}"
        return CheckResult("warn", "the trial passes with the default policy when it is repeated", advice)

    off = list(OPTIONAL_PARTS)
    if not passes_without(off):
        found = f"the trial also fails without {', '.join(off)}"
        return CheckResult("fail", found, f"do not rely on recoveries on this host; {BUG_REPORT_ADVICE}")

    # Usually one part is at fault, and halving finds it in few runs.
    while len(off) > 1:
        halves = (off[: len(off) // 2], off[len(off) // 2 :])
        passing = next(filter(passes_without, halves), None)
        if passing is None:
            break
        off = passing
    found = f"the trial passes without {', '.join(off)}, which is this policy:\n{policy_without(off).rstrip()}"
    return CheckResult("warn", found, f"give such a file to lmres run --policy, and {BUG_REPORT_ADVICE}")
