"""The grammar of messages."""

from collections.abc import Iterable, Sequence


def pluralize(number: float, singular: str, plural: str = "") -> str:
    """Return "1 node" or "2 nodes". ``several``: if an s at the end is not enough, as for "node is"."""
    amount = f"{number}" if isinstance(number, int) else f"{number:g}"
    if number == 1:
        return f"{amount} {singular}"
    if plural:
        return f"{amount} {plural}"
    return f"{amount} {singular}s"


def join_truncated(items: Iterable[object], max_items: int = 8) -> str:
    """Return "a, b and 3 more", or "none"."""
    texts = list(map(str, items))
    shown = ", ".join(texts[:max_items]) or "none"
    if len(texts) > max_items:
        return f"{shown} and {len(texts) - max_items} more"
    return shown


def format_step_ranges(ranges: Iterable[Sequence[int]]) -> str:
    """Return "step 7" or "steps 7, 20-29" for pairs of a first and a last step."""
    texts = [str(first) if first == last else f"{first}-{last}" for first, last in ranges]
    if len(texts) == 1 and texts[0].isdigit():
        return f"step {texts[0]}"
    return f"steps {join_truncated(texts)}"
