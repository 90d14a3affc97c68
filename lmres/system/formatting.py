"""Format counts, lists, sizes, durations and step ranges for log lines and error messages."""

from collections.abc import Iterable, Sequence


def pluralize(number: float, singular: str, plural: str = "") -> str:
    """Format a count with its noun, as in "1 node" or "2 nodes".

    Args:
        number: The count.
        singular: The text that follows a count of 1.
        plural: The text that follows other counts, such as "nodes are". Defaults to ``singular`` plus "s".
    """
    amount = f"{number}" if isinstance(number, int) else f"{number:g}"
    if number == 1:
        return f"{amount} {singular}"
    if plural:
        return f"{amount} {plural}"
    return f"{amount} {singular}s"


def join_truncated(items: Iterable[object], max_items: int = 8) -> str:
    """Join at most ``max_items`` items, as in "a, b and 3 more". Returns "none" if there are no items."""
    texts = list(map(str, items))
    shown = ", ".join(texts[:max_items]) or "none"
    if len(texts) > max_items:
        return f"{shown} and {len(texts) - max_items} more"
    return shown


def format_ranks(numbers: Sequence[int]) -> str:
    """Format ranks for a message, such as "rank 1" or "ranks 0 and 2"."""
    labels = [str(rank) for rank in numbers]
    if len(labels) == 1:
        return f"rank {labels[0]}"
    return f"ranks {', '.join(labels[:-1])} and {labels[-1]}"


def format_step_ranges(ranges: Iterable[Sequence[int]]) -> str:
    """Format inclusive ``(first, last)`` step ranges, as in "step 7" or "steps 7, 20-29"."""
    texts = [str(first) if first == last else f"{first}-{last}" for first, last in ranges]
    if len(texts) == 1 and texts[0].isdigit():
        return f"step {texts[0]}"
    return f"steps {join_truncated(texts)}"


def format_bytes(num_bytes: int) -> str:
    """Format a size in a binary unit, as in "1.5 GiB". A negative size, such as an exceeded headroom, is "0 B".

    GiB is the largest unit, because messages compare amounts of memory that differ by less than a tenth of a TiB.
    """
    for unit, unit_bytes in (("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)):
        if num_bytes >= unit_bytes:
            return f"{num_bytes / unit_bytes:.1f} {unit}"
    return f"{max(num_bytes, 0)} B"


def format_duration(seconds: float) -> str:
    """Format a duration in the largest unit of which it has at least two, as in "1.52 s", "10 min" or "2.5 h"."""
    for unit, unit_s in (("days", 86_400), ("h", 3_600), ("min", 60)):
        if seconds >= 2 * unit_s:
            return f"{round(seconds / unit_s, 1):g} {unit}"
    return f"{seconds:.3g} s"


def format_rate(bytes_per_s: float) -> str:
    """Format a transfer rate in the unit in which networks are sold, as in "0.94 Gb/s" or "186 Gb/s"."""
    gbps = bytes_per_s * 8 / 1e9
    return f"{gbps:.0f} Gb/s" if gbps >= 10 else f"{gbps:.2g} Gb/s"


def format_link(interface: str, address: str, bytes_per_s: int, store_bytes_per_s: int = 0) -> str:
    """Name a link to another host, as in "ib0 (from 10.1.0.2) at 92 Gb/s".

    Args:
        interface: This host's interface, or an empty string if it is unknown.
        address: The other host's address.
        bytes_per_s: The measured rate, or 0 if it is unknown.
        store_bytes_per_s: The rate of the store's network if that is another link, or 0.
    """
    text = f"{interface or 'the link'} (from {address})"
    if bytes_per_s:
        text += f" at {format_rate(bytes_per_s)}"
    if store_bytes_per_s:
        text += f", instead of the store's network at {format_rate(store_bytes_per_s)}"
    return text
