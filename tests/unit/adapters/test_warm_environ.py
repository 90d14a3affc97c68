"""Which environment variables a fork server reports as read."""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest

from lmres.adapters.bootstrap.preimport import EnvReadTracker
from lmres.link.modules import ALL_VARIABLES

BY_PREFIX = "found = {k: v for k, v in os.environ.items() if k.startswith('TQDM_')}"


@pytest.fixture
def watch() -> Iterator[EnvReadTracker]:
    watch = EnvReadTracker()
    watch.install()
    yield watch
    watch.uninstall()


def look(code: str, module: str) -> None:
    exec(code, {"__name__": module, "os": os})


def test_reading_by_prefix_does_not_count_as_listing(watch: EnvReadTracker) -> None:
    look(BY_PREFIX, "tqdm.utils")
    assert watch.readers == {}


@pytest.mark.parametrize("code", [BY_PREFIX, "list(os.environ)", "len(os.environ)", "dict(os.environ)"])
def test_any_other_module_counts_as_listing(watch: EnvReadTracker, code: str) -> None:
    look(code, "site_tools")
    assert ALL_VARIABLES in watch.readers


def test_a_single_variable(watch: EnvReadTracker) -> None:
    look("os.environ.get('RANK'); os.getenv('HOME')", "site_tools")
    assert watch.readers.keys() == {"RANK", "HOME"}
