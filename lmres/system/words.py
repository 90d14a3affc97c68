"""The grammar of messages."""

from collections.abc import Iterable, Sequence


def counted(number: float, one: str, several: str = "") -> str:
    """Return "1 node" or "2 nodes". ``several``: if an s at the end is not enough, as for "node is"."""
    amount = f"{number}" if isinstance(number, int) else f"{number:g}"
    if number == 1:
        return f"{amount} {one}"
    if several:
        return f"{amount} {several}"
    return f"{amount} {one}s"


def first_few(things: Iterable[object], most: int = 8) -> str:
    """Return "a, b and 3 more", or "none"."""
    texts = list(map(str, things))
    shown = ", ".join(texts[:most]) or "none"
    if len(texts) > most:
        return f"{shown} and {len(texts) - most} more"
    return shown


def steps_text(stretches: Iterable[Sequence[int]]) -> str:
    """Return "step 7" or "steps 7, 20-29" for pairs of a first and a last step."""
    texts = [str(first) if first == last else f"{first}-{last}" for first, last in stretches]
    if len(texts) == 1 and texts[0].isdigit():
        return f"step {texts[0]}"
    return f"steps {first_few(texts)}"
