"""Arguments that ``lmres update`` must not accept never reach the store."""

from unittest import mock

import pytest

from lmres.errors import ConfigError
from lmres.observer.client import Observer, RunAddress
from lmres.observer.updates import update


def test_new_arguments_need_a_trusted_store() -> None:
    store = mock.Mock()
    run = RunAddress("127.0.0.1:29400", "job", {"secret_file": "none"})
    result = update(Observer(run, store), "a test", 1, arguments=["--token=x"])
    assert (result.outcome, store.mock_calls) == ("declined", []) and "secret" in result.reason


@pytest.mark.parametrize("arguments", [["x"] * 257, ["x" * 16_385], ["a\0b"], ["\udcff"]])
def test_arguments_beyond_the_limits_are_refused(arguments: list[str]) -> None:
    store = mock.Mock()
    with pytest.raises(ConfigError, match="argument"):
        update(Observer(RunAddress("127.0.0.1:29400", "job"), store), "a test", 1, arguments=arguments)
    assert store.mock_calls == []
