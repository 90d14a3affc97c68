"""Format the code versions of a run for ``lmres status`` and ``lmres top``."""

from lmres.cli.text import DIGEST_CHARS, bullet_section, sanitize
from lmres.link.code import ALL_FILES
from lmres.observer.code import CodeStatus, VersionStatus
from lmres.system.formatting import format_step_ranges, join_truncated, pluralize

MAX_LISTED = 20


def format_code(code: CodeStatus) -> str:
    """Describe the running version in one line."""
    if not code.is_pinned:
        return "not pinned: each restart reads the files on disk"

    text = f"version {code.version}"
    if code.trial_until_step is not None:
        text += f", on trial until step {code.trial_until_step}"
    if code.pinned is None:
        return text
    if ALL_FILES in code.pinned.unpinned:
        return f"{text}; pinning has failed, so a recovery may read any file from the disk"
    if code.pinned.num_differing:
        text += f"; {pluralize(code.pinned.num_differing, 'file differs', 'files differ')} on disk"
    return f"{text} ({pluralize(code.pinned.files, 'file')} pinned, digest {code.pinned.digest[:DIGEST_CHARS]})"


def code_sections(code: CodeStatus, width: int) -> list[str]:
    """List the files that differ on disk and, if the job has had several versions, the steps of each."""
    lines = []
    if (pinned := code.pinned) is not None:
        paths = list(pinned.differing[:MAX_LISTED])
        if pinned.num_differing > len(paths):
            paths.append(f"and {pinned.num_differing - len(paths)} more")
        title = f"files that differ on the disk of {sanitize(pinned.host)} (lmres update applies them)"
        lines += bullet_section(title, paths, width)
        paths = [path for path in pinned.unpinned if path != ALL_FILES]
        if len(paths) > MAX_LISTED:
            paths[MAX_LISTED:] = ["and more; see lmres status --json"]
        lines += bullet_section("files that are not pinned (a recovery reads them from the disk)", paths, width)
    if len(code.versions) > 1:
        lines += bullet_section("code versions", [_describe_version(version) for version in code.versions], width)
    return lines


def _describe_version(version: VersionStatus) -> str:
    if version.rolled_back:
        text = "rolled back"
    elif version.steps:
        text = format_step_ranges(version.steps)
    else:
        text = "no steps"
    if version.changed:
        text += f" (changed: {join_truncated(version.changed)})"
    return f"version {version.number}: {text}"
