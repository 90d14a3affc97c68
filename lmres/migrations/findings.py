"""Translate the sentences that formats up to 15 have stored into the codes of ``schema.findings``.

Without the translation, an upgraded job would lose the result of its earlier verification, and might not resume at the
level ``exact``. The sentences here are those of the stored files, and never change.
"""

import re
from typing import Any

from lmres.adapters.schema.findings import FindingCode, ResumeAction

_REWORDINGS = {
    "cannot be seen into$": "is opaque, so any state it holds was not restored",
    "another thread takes the batches$": "another thread reads the data loader, so its position cannot be restored",
    "^the stream ": "the iterable dataset ",
    "was read again, and draws from the process's random generators: give it one of its own$": (
        "was read again and uses the global random generators, so its data may differ; give it its own generator"
    ),
    r"has given only (\d+) of (\d+) items again$": r"was empty after \1 of the \2 items needed to restore its position",
    "^the place of ": "the position of ",
    "^the first round has not run again, so what it does once may be missing$": (
        "the warm-up iteration was skipped, so lazy initialization may be missing"
    ),
}
"""Patterns of the texts up to format 11, with those of formats 12 to 15."""

_UNSOUGHT = "the position in the training loop cannot be restored: "
_LOADER = r"(?:a data loader|the iterable dataset (\S+))"
_USES_GLOBAL_RNG = (
    " was read again and uses the global random generators, so its data may differ; give it its own generator"
)
_SEEK_PATTERNS: dict[FindingCode, str] = {
    "no_loop": "the training steps do not run in a for or while loop",
    "in_comprehension": "the training steps run in a comprehension",
    "in_iterator": "the training steps run inside an iterator of type (.+), in (.+)",
    "in_driver": r"the training steps run inside (\w+)\(\), in (.+)",
    "recursion": "(.+) calls itself recursively",
    "no_source": r"(.+?) has no source code available \((.*)\)",
    "no_loop_head": "the body of the loop in (.+) is not on a separate line, or its source file changed",
    "unknown_frames": "lmres cannot read the stack frames of Python (.+)",
}
_PATTERNS: dict[FindingCode, str] = {
    **{code: _UNSOUGHT + pattern for code, pattern in _SEEK_PATTERNS.items()},
    "loop_not_found": "the training loop was not found, so the state was restored at the first forward pass",
    "warmup_skipped": "the warm-up iteration was skipped, so lazy initialization may be missing",
    "opaque_object": r"(.+) \(a (.+)\) is opaque, so any state it holds was not restored",
    "cuda_graph_missing": "the CUDA graph (.+) was not recorded again",
    "partial_restore": "the state is restored only in part: (.+?): (.*)",
    "incompatible_adapter": (
        r"the adapter for (.+?) is incompatible with the installed version \((.*)\), so a resume may not be exact"
        r" \(level state\)"
    ),
    "not_declared": "the snapshot is of an unchanged program, whose variables are not restored",
    "stored_at_exit": "['\"](.*)['\"] was stored as the program left it",
    "estimated_position": "the position of (.+) is estimated",
    "other_first_batch": "the data order differs: (.+) has begun with another batch",
    "other_batches": _LOADER + " yields other batches than before the restart",
    "read_by_other_thread": (
        "the data order differs: another thread reads the data loader, so its position cannot be restored"
    ),
    "queue_empty": r"(.+) was empty after (\d+) of the (\d+) items needed to restore its position",
    "loader_uses_global_rng": _LOADER + _USES_GLOBAL_RNG,
    "source_uses_global_rng": "(.+)" + _USES_GLOBAL_RNG,
}
"""The first pattern that matches gives the code, and its groups give the arguments."""

_ACTIONS: dict[str, ResumeAction] = {
    "rerunning the first iteration": "first_iteration",
    "rerunning the iterations that created objects": "object_iterations",
    "reading the data again": "reread",
    "writing back": "write_back",
    "restoring the declared state": "declared",
}


def upgrade_finding(sentence: str) -> dict[str, Any]:
    """Return the stored form of the ``Finding`` for a sentence. One that has no code is quoted."""
    reworded = sentence
    for pattern, replacement in _REWORDINGS.items():
        reworded = re.sub(pattern, replacement, reworded)
    for code, pattern in _PATTERNS.items():
        if match := re.fullmatch(pattern, reworded, re.DOTALL):
            arguments = ["<module>" if text == "the main module" else text for text in match.groups("")]
            return {"code": code, "arguments": arguments}
    return {"code": "quoted", "arguments": [sentence]}


def upgrade_actions(sentence: str) -> list[ResumeAction]:
    """Return the actions that a sentence lists. Empty for an earlier wording, so that the method is verified again."""
    phrases = sentence.split(" and ")
    return [_ACTIONS[phrase] for phrase in phrases] if _ACTIONS.keys() >= set(phrases) else []
