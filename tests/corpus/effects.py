"""What a program has left in files, databases and servers, and how that differs from a clean run.

The comparison is that of ``lmres rehearse``, but stricter: a line may be there twice only if it names a lost step, as
in ``step 12``.
"""

from __future__ import annotations

import re
import tempfile
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from fnmatch import fnmatch
from pathlib import Path

from lmres.rehearsal.contents import Content, read_content
from lmres.rehearsal.files import compare_named

Left = dict[str, Content]
TIMES = re.compile(r'(_runtime|_per_second)": ')
"""The lines in which Transformers saves how fast it was."""
FOLDER = re.compile(r"(?<![^.])/.*/")


def left_in(files: Mapping[str, bytes]) -> Left:
    left = {}
    with tempfile.TemporaryDirectory() as folder:
        for name, data in files.items():
            if data != b"(folder)":
                Path(folder, "file").write_bytes(data)
                left[name] = _without_run(read_content(Path(folder, "file")))
    return left


def left_below(folder: Path) -> Left:
    return left_in({str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()})


def _without_run(content: Content) -> Content:
    """Omit the times, and the folders of the absolute paths in a checkpoint, because each run has its own."""
    if isinstance(content, list):
        return [line for line in content if not TIMES.search(line)]
    return {FOLDER.sub("", name): _last_part(value) for name, value in content.items()}


def _last_part(value: str) -> str:
    """Of a long text, the description has the beginning, the end and a digest."""
    return re.split(r"/|\.\.", value.partition("' (")[0])[-1].rstrip("'") if value.startswith("'/") else value


def differences(
    clean: Left, found: Left, *, lost: Collection[int] | None, is_whole: bool = True, varies: Sequence[str] = ()
) -> list[str]:
    """Return a sentence for each difference. ``lost``: the steps that ran twice; None: any line may be there twice.
    ``is_whole``: the restart found the earlier output, so nothing may be missing."""
    if not is_whole:
        clean = {name: _part_in(content, found[name]) for name, content in clean.items() if name in found}
    return [
        str(finding)
        for finding in compare_named(_repeatable(clean, varies), _repeatable(found, varies))
        if not (finding.kind == "repeated_lines" and all(_is_lost(line, lost) for line in finding.lines))
    ]


def _repeatable(left: Left, varies: Sequence[str]) -> Left:
    def is_kept(name: str) -> bool:
        return not any(fnmatch(name, pattern) for pattern in varies)

    kept = {name: content for name, content in left.items() if is_kept(name)}
    for name, content in kept.items():
        if isinstance(content, dict):
            kept[name] = {item: value for item, value in content.items() if is_kept(f"{name}:{item}")}
    return kept


def _part_in(content: Content, found: Content) -> Content:
    """Return the lines of a clean run's file that a run without the earlier output has written too."""
    if not (isinstance(content, list) and isinstance(found, list)):
        return content
    remaining = Counter(found)
    kept = []
    for line in reversed(content):
        if remaining[line] > 0:
            remaining[line] -= 1
            kept.append(line)
    return kept[::-1]


def _is_lost(record: str, lost: Collection[int] | None) -> bool:
    step = re.search(r"step[ -](\d+)", record)
    return lost is None or (step is not None and int(step[1]) in lost)
