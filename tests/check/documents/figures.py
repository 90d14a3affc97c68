"""The figures in the README are those of ``docs/numbers.md``."""

import re

from tests.support.repository import ROOT

NUMBER = r"\d+(?:\.\d+)?"


def section(page, anchor):
    parts = (ROOT / page).read_text(encoding="utf-8").split("\n## ")
    (found,) = [part for part in parts if part.partition("\n")[0].lower().replace(" ", "-") == anchor]
    return found


def tables(text):
    """Return the rows of each table. A cell is represented by its first number, or by None."""
    found = []
    for block in re.findall(r"(?:^\|.*\n)+", text, re.MULTILINE):
        rows = [line.split("|")[2:-1] for line in block.splitlines()[2:]]
        found.append([[next(iter(re.findall(NUMBER, cell)), None) for cell in row] for row in rows])
    return found


def column_ranges(text):
    for rows in tables(text):
        for column in zip(*rows, strict=True):
            if all(column):
                yield min(column, key=float), max(column, key=float)


def unsupported(claim, source):
    """Return the figures of a claim that the source does not have. A range must span one column of a table."""
    claim = re.sub(r"\]\(.*?\)", "", " ".join(claim.split()))
    ranges = re.findall(f"({NUMBER}) to ({NUMBER})", claim)
    wrong = [" to ".join(each) for each in ranges if each not in set(column_ranges(source))]
    if claim.startswith("|") and not ranges:
        (cells,) = tables(f"|\n|\n{claim}\n")[0]
        rows = [row[: len(cells)] for table in tables(source) for row in table]
        return [] if cells in rows else cells
    return wrong + [number for number in re.findall(NUMBER, claim) if number not in re.findall(NUMBER, source)]


def claims():
    """Yield each table row and list item of the README's figures, with the section of the numbers that it cites."""
    anchor = None
    for item in re.split(r"\n(?=\||- )", section("README.md", "numbers")):
        cited = re.search(r"docs/numbers\.md#([\w-]+)", item)
        if cited or item.startswith("- "):
            anchor = cited and cited[1]
        if re.search(r"\d", item):
            yield item, anchor


def unmeasured_figures():
    found = list(claims())
    if len(found) < 5:
        yield "the section 'Numbers' has fewer than five figures"
    for claim, anchor in found:
        if not anchor:
            yield f"link this figure to docs/numbers.md: {claim}"
        elif wrong := unsupported(claim, section("docs/numbers.md", anchor)):
            yield f"docs/numbers.md#{anchor} does not have {wrong}: {claim}"
    head = (ROOT / "README.md").read_text(encoding="utf-8").partition("\n## ")[0]
    for figure in set(re.findall(r"\d+\.\d+", head)) - set(re.findall(NUMBER, section("README.md", "numbers"))):
        yield f"the headline's {figure} is not in the section 'Numbers'"
