"""Whether a mismatch is corruption, and who is blamed. A string has one letter for each rank's digest."""

from typing import Any

import pytest

from lmres.scout.corruption.blame import blame, blame_after_repeat
from lmres.scout.corruption.consensus import group_by_value
from lmres.scout.corruption.judge import NOT_FINITE, Mismatch, judge, trusted_after_state_mismatch
from lmres.scout.corruption.program_changes import ProgramChanges

WRITES = [ProgramChanges(large_writes=1), ProgramChanges()]


def digests(letters: str) -> dict[int, str]:
    """An exclamation mark stands for non-finite values."""
    return {rank: NOT_FINITE if letter == "!" else letter for rank, letter in enumerate(letters)}


@pytest.mark.parametrize(
    ("letters", "evidence", "expected"),
    [
        ("aab", {}, "corruption"),
        ("ab", {}, "corruption"),
        ("ab", {"other_shards": [digests("cd")]}, "shards"),
        ("ab", {"other_shards": [digests("cd")], "follows_resume": True}, "corruption"),
        ("ab", {"other_shards": [digests("c!")], "changes": WRITES}, "corruption"),
        ("ab", {"changes": WRITES, "follows_resume": True}, "actions"),
        ("a!", {"changes": WRITES}, "corruption"),
        ("abc", {}, "all_differ"),
        ("ab!", {}, "corruption"),
        ("abc", {"follows_resume": True}, "corruption"),
        ("aab", {"attempts": [digests("aab")], "may_be_second_fault": True}, "reproduced"),
        ("aab", {"attempts": [digests("ccd")]}, "reproduced"),
        ("aab", {"attempts": [digests("ccd")], "may_be_second_fault": True}, "corruption"),
        ("aab", {"attempts": [digests("aac")]}, "corruption"),
        ("aab", {"unrepeated": digests("ccd")}, "deferred"),
        ("aab", {"unrepeated": digests("cdd")}, "corruption"),
        ("aa!", {"unrepeated": digests("ccd")}, "corruption"),
        ("aab", {"moved": {2}}, "moved"),
        ("aab", {"moved": {0}}, "corruption"),
        ("ab", {"has_agreed": False}, "never_agreed"),
        ("aab", {"has_agreed": False}, "corruption"),
        ("aab", {"exempt": {2}}, "equal"),
    ],
)
def test_the_first_rule_that_applies_decides(letters: str, evidence: dict[str, Any], expected: str) -> None:
    verdict = judge(Mismatch(digests(letters), **evidence))
    assert (verdict.cause or verdict.result) == expected
    assert (verdict.result == "program") == (verdict.cause is not None)


@pytest.mark.parametrize(
    ("letters", "evidence", "wrong"),
    [
        ("aba", {}, (1,)),
        ("ab", {}, ()),
        ("!!a", {"nonfinite": (0, 1)}, (0, 1)),
        ("ab", {"swapped": [1]}, (0,)),
        ("ab", {"swapped": [0, 1]}, ()),
        ("aab", {"swapped": [2]}, (2,)),
    ],
)
def test_who_is_blamed(letters: str, evidence: dict[str, Any], wrong: tuple[int, ...]) -> None:
    assert blame(group_by_value(digests(letters)), **evidence).wrong == wrong


@pytest.mark.parametrize(("repeated", "wrong"), [("aa", (1,)), ("cc", ()), ("a", ())])
def test_a_repetition_breaks_a_tie_only_if_a_rank_reproduces_its_digest(repeated: str, wrong: tuple[int, ...]) -> None:
    assert blame_after_repeat(digests("ab"), {rank: [digest] for rank, digest in digests(repeated).items()}) == wrong


@pytest.mark.parametrize(("is_held", "replay", "step"), [(False, "aa", 9), (False, "ab", 4), (True, "aa", 4)])
def test_a_doubtful_replay_overrules_the_state_check(is_held: bool, replay: str, step: int) -> None:
    trusted = trusted_after_state_mismatch((9, 1), (4, 1), has_held_pass=is_held, pending_replays=[digests(replay)])
    assert trusted == (step, 1)
