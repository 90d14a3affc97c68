"""Check what a restore has lost during the trial of ``lmres update``, and limit the lines that report it."""

from collections.abc import Sequence

from lmres.adapters.schema.findings import Reason, has_code
from lmres.adapters.verification.verifier import join_findings
from lmres.errors import UpdateDiffers
from lmres.link.settings import ResumeSettings

MAX_REPORTED_SETTINGS = 20
MAX_LINE_CHARS = 300


def refuse_state_loss(differences: Sequence[Reason], settings: ResumeSettings) -> None:
    """Raise ``UpdateDiffers`` if the restore has discarded state without permission."""
    lost = [difference for difference in differences if has_code(difference, "discarded_state")]
    if lost and not settings.may_lose_state:
        raise UpdateDiffers(
            f"the update would lose state: {join_findings(lost)}. To accept that, use --allow-state-loss"
        )


def limit_lines(lines: Sequence[Reason]) -> tuple[str, ...]:
    shown = [str(line)[:MAX_LINE_CHARS] for line in lines[:MAX_REPORTED_SETTINGS]]
    if len(lines) > MAX_REPORTED_SETTINGS:
        shown.append(f"and {len(lines) - MAX_REPORTED_SETTINGS} more")
    return tuple(shown)
