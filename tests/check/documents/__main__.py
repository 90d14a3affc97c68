"""Print each problem of the documents. The exit code is 1 if there is one."""

import sys
from collections.abc import Iterator

from tests.check.documents import examples, figures, names, quotations
from tests.support.pages import PAGES, page_name

PAGE_CHECKS = (
    examples.broken_links,
    examples.refused_commands,
    examples.invalid_policies,
    names.missing_names,
    names.broken_code,
)
OTHER_CHECKS = {
    "README.md": figures.unmeasured_figures,
    "lmres/README.md": names.broken_paths,
    "docs/guarantees.md": names.untested_guarantees,
    "docs/troubleshooting.md": quotations.unknown_messages,
    "docs/security.md": quotations.unquoted_startup_code,
}


def problems() -> Iterator[str]:
    for page in PAGES:
        yield from (f"{page_name(page)}: {problem}" for check in PAGE_CHECKS for problem in check(page))
    for name, check in OTHER_CHECKS.items():
        yield from (f"{name}: {problem}" for problem in check())


if __name__ == "__main__":
    sys.exit("\n".join(problems()) or None)
