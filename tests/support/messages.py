"""Checks of messages that hold when a message is reworded."""

from __future__ import annotations

import re


def mentions(message: str | None, *facts: str) -> bool:
    """Return whether the message names each fact, in any order and as whole words: ``rank 1`` is not in ``rank 12``."""
    return message is not None and all(re.search(_as_whole_words(fact), message) for fact in facts)


def _as_whole_words(fact: str) -> str:
    before, after = (r"\b" if edge.isalnum() else "" for edge in (fact[0], fact[-1]))
    return before + re.escape(fact) + after
