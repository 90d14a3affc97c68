"""Our filters leave Python's memory of the program's warnings alone."""

import re
import warnings
from pathlib import Path

import lmres
from lmres.system.warning_filters import ignore_warnings, repeat_warnings


def warn(text: str) -> None:
    warnings.warn(text, stacklevel=1)


def test_a_warning_is_still_shown_once_and_an_ignored_one_is_not_used_up() -> None:
    with warnings.catch_warnings(record=True) as shown:
        warnings.simplefilter("default")
        for _ in range(3):
            warn("first")
            with ignore_warnings():
                warn("second")
        warn("second")
    assert [str(each.message) for each in shown] == ["first", "second"]


def test_a_warning_that_the_program_has_had_is_repeated_only_in_the_block() -> None:
    with warnings.catch_warnings(record=True) as shown:
        warnings.simplefilter("default")
        warn("a keyword")
        with repeat_warnings("keyword", may_have_been_shown=True):
            warn("a keyword")
            warn("a keyword")
        warn("a keyword")
    assert len(shown) == 3


def test_no_source_file_resets_the_memory() -> None:
    resets = re.compile(r"warnings\.(catch_warnings|simplefilter|filterwarnings|resetwarnings)\(")
    assert [path.name for path in Path(lmres.__file__).parent.rglob("*.py") if resets.search(path.read_text())] == []
