"""Compare the files of a run that had faults with those of one or more runs without faults.

Whatever differs between the reference runs is noise, and is not compared.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from lmres.rehearsal.contents import Content
from lmres.rehearsal.lines import LineComparison, compare_lines, form_of
from lmres.rehearsal.names import Match, match_names
from lmres.rehearsal.pickles import OPAQUE
from lmres.system.formatting import join_truncated, pluralize

Files = Mapping[str, Content]
"""The files of a run by their paths, from the oldest to the newest."""
Kind = Literal["missing", "extra", "changed", "from_restart", "more_lines", "repeated_lines", "noisy", "opaque"]
FAILURES: tuple[Kind, ...] = ("missing", "extra", "changed")
"""The other kinds are expected of a right resume, which runs the setup and some steps again."""
_MAX_SHOWN_CHARS = 100


@dataclass(frozen=True, slots=True)
class FileFinding:
    """One way in which a file differs. ``lines`` has the lines that it has in addition."""

    name: str
    kind: Kind
    detail: str
    lines: Sequence[str] = ()

    def __str__(self) -> str:
        return f"{self.name}: {self.detail}"


def compare_files(references: Sequence[Files], found: Files, from_restarts: Collection[str] = ()) -> list[FileFinding]:
    """Return all findings, by the files' names.

    Args:
        references: The files of the runs without faults.
        found: The files of the run with faults.
        from_restarts: Those of its files that were last written between a fault and the next training step.
    """
    known = {path for files in references for path in files}
    new = set(from_restarts) - known
    matches = match_names(references, found)
    findings = []
    for match in matches:
        if all(match.references) and match.found:
            trained = [path for path in match.found if path not in new] or match.found
            expected = [_join(files, paths) for files, paths in zip(references, match.references, strict=True)]
            findings += compare_contents(match.name, expected, _join(found, trained), is_joined=len(trained) > 1)
            if any(paths != match.references[0] for paths in match.references):
                findings.append(FileFinding(match.name, "noisy", "its name varies"))
        else:
            findings += _compare_presence(match, new)
    return findings


def compare_named(expected: Files, found: Files) -> list[FileFinding]:
    """Like ``compare_files``, for a program that is known to give each file one name."""
    findings = []
    for name in sorted({*expected, *found}):
        if name in expected and name in found:
            findings += compare_contents(name, [expected[name]], found[name])
        elif name in expected:
            findings += _compare_presence(Match(name, [[name]], [], is_outdated=False), ())
        else:
            findings += _compare_presence(Match(name, [[]], [name], is_outdated=False), ())
    return findings


def _compare_presence(match: Match, from_restarts: Collection[str]) -> Iterator[FileFinding]:
    if all(match.references):
        yield FileFinding(match.name, "missing", "it is missing")
    elif any(match.references):
        yield FileFinding(match.name, "noisy", "only some runs write it")
    elif match.is_outdated or all(path in from_restarts for path in match.found):
        yield FileFinding(match.found[-1], "from_restart", "it was left by a fault or a repeated setup")
    else:
        yield FileFinding(match.found[-1], "extra", "a run without faults does not leave it")


def _join(files: Files, paths: Sequence[str]) -> Content:
    """Return the newest of several files with one name, or all their lines, because each may have a part of a log."""
    contents = [files[path] for path in paths]
    if isinstance(contents[-1], dict):
        return contents[-1]
    return [line for content in contents if isinstance(content, list) for line in content]


def compare_contents(
    name: str, references: Sequence[Content], found: Content, *, is_joined: bool = False
) -> list[FileFinding]:
    """Compare one file.

    Args:
        name: Its name, for the findings.
        references: Its contents in the runs without faults.
        found: Its contents in the run with faults.
        is_joined: Whether these lines are from several files, so that some may be outdated.
    """
    if all(content == found for content in references):
        return []
    texts = [content for content in references if isinstance(content, list)]
    if isinstance(found, list) and len(texts) == len(references):
        return list(_line_findings(name, compare_lines(texts, found), is_joined=is_joined))

    def items_of(content: Content) -> dict[str, str]:
        return content if isinstance(content, dict) else {"": f"a text of {pluralize(len(content), 'line')}"}

    return list(_item_findings(name, list(map(items_of, references)), items_of(found)))


def _line_findings(name: str, lines: LineComparison, *, is_joined: bool) -> Iterator[FileFinding]:
    if lines.is_noisy:
        yield FileFinding(name, "noisy", "some of its values vary")
    if lines.missing:
        first = lines.missing[0]
        others = [line for line in (*lines.wrong, *lines.unknown) if form_of(line) == form_of(first)]
        if others:
            yield FileFinding(name, "changed", f"it has {_excerpt(others[0], first)} for {_excerpt(first, others[0])}")
        else:
            yield FileFinding(
                name, "changed", f"it lacks {pluralize(len(lines.missing), 'line')}, first {_excerpt(first)}"
            )
    elif lines.wrong and not is_joined:
        yield FileFinding(name, "changed", f"it has the additional line {_excerpt(lines.wrong[0])}")
    elif lines.is_reordered and not (lines.repeated or is_joined):  # ranks may take turns differently after a restart
        yield FileFinding(name, "changed", "its lines are in another order")
    elif lines.unknown:
        yield FileFinding(name, "more_lines", f"it has the additional line {_excerpt(lines.unknown[0])}", lines.unknown)
    if lines.repeated:
        yield FileFinding(name, "repeated_lines", f"it repeats {_excerpt(lines.repeated[0])}", lines.repeated)


def _excerpt(line: str, other: str = "") -> str:
    """Quote a line. Of a long one, quote the part in which it begins to differ from ``other``."""
    pairs = enumerate(zip(line, other, strict=False))
    first = next((index for index, (char, other_char) in pairs if char != other_char), 0)
    start = max(0, min(first - _MAX_SHOWN_CHARS // 2, len(line) - _MAX_SHOWN_CHARS))
    end = start + _MAX_SHOWN_CHARS
    before = ".." if start else ""
    after = ".." if end < len(line) else ""
    return f"'{before}{line[start:end].strip()}{after}'"


def _item_findings(name: str, references: Sequence[dict[str, str]], found: dict[str, str]) -> Iterator[FileFinding]:
    expected = references[0]
    keys = dict.fromkeys(key for items in references for key in items)
    repeatable = [key for key in keys if all(items.get(key) == expected.get(key) for items in references)]
    if len(repeatable) < len(keys):
        yield FileFinding(name, "noisy", "some of its items vary" if repeatable else "its contents vary")
    if all(items.keys() == expected.keys() for items in references):
        repeatable += [key for key in found if key not in keys]

    changed = [key for key in repeatable if found.get(key) != expected.get(key)]
    if opaque := [key for key in changed if key.endswith(OPAQUE)]:
        yield FileFinding(name, "opaque", join_truncated(f"`{key.removesuffix(OPAQUE) or 'all'}`" for key in opaque))
        changed = [key for key in changed if not key.endswith(OPAQUE)]
    if changed:
        key = changed[0]
        detail = f"{f'`{key}`' if key else 'it'} is {found.get(key, 'absent')}, and was {expected.get(key, 'absent')}"
        if len(changed) > 1:
            detail += f" ({pluralize(len(changed) - 1, 'more item differs', 'more items differ')})"
        yield FileFinding(name, "changed", detail)
