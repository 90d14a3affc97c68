"""Which environment variables a fork server reports as read."""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest

from lmres.adapters.bootstrap.preimport import EnvironWatch
from lmres.link.modules import ALL_NAMES

BY_PREFIX = "found = {k: v for k, v in os.environ.items() if k.startswith('TQDM_')}"


@pytest.fixture
def watch() -> Iterator[EnvironWatch]:
    watch = EnvironWatch()
    watch.begin()
    yield watch
    watch.end()


def look(code: str, module: str) -> None:
    exec(code, {"__name__": module, "os": os})


def test_reading_by_prefix_does_not_count_as_listing(watch: EnvironWatch) -> None:
    look(BY_PREFIX, "tqdm.utils")
    assert watch.first == {}


@pytest.mark.parametrize("code", [BY_PREFIX, "list(os.environ)", "len(os.environ)", "dict(os.environ)"])
def test_any_other_module_counts_as_listing(watch: EnvironWatch, code: str) -> None:
    look(code, "site_tools")
    assert ALL_NAMES in watch.first


def test_a_single_variable(watch: EnvironWatch) -> None:
    look("os.environ.get('RANK'); os.getenv('HOME')", "site_tools")
    assert watch.first.keys() == {"RANK", "HOME"}
