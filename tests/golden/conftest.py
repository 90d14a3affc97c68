"""A test gives its story to ``golden``. At its end the transcript must equal the file of its name in ``decisions/``."""

from collections.abc import Generator
from pathlib import Path

import pytest

from tests.golden.story import Golden

DECISIONS = Path(__file__).parent / "decisions"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--rewrite-golden", action="store_true", help="write the transcripts anew, for review with git diff"
    )


@pytest.fixture
def golden() -> Golden:
    return Golden()


@pytest.hookimpl(wrapper=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> Generator[None, object, object]:
    """Compare the transcript of a test that has passed so far, or write it."""
    result = yield
    path, golden = DECISIONS / f"{pyfuncitem.name.removeprefix('test_')}.txt", pyfuncitem.funcargs.get("golden")
    if golden is not None or path.exists():
        assert isinstance(golden, Golden) and golden.lines, "the test must give its story to golden"
        text = "\n".join(golden.lines) + "\n"
        if pyfuncitem.config.getoption("--rewrite-golden"):
            path.write_text(text, encoding="utf-8")
        assert path.exists(), f"{path} is missing: run pytest --rewrite-golden"
        assert text == path.read_text(encoding="utf-8"), "the decision changed: if it is right, pytest --rewrite-golden"
    return result
