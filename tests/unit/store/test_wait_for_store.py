"""An agent waits for a store that does not answer yet, but not for one that refuses it."""

from unittest import mock

import pytest

from lmres.errors import ConfigError, StoreDenied, StoreLost, StoreProtocolError, StoreRefused
from lmres.store.connection import wait_for_store


def wait(store: mock.Mock, timeout_s: float = 60) -> None:
    wait_for_store(store, mock.Mock(endpoint="host:1"), timeout_s, prepare=store.prepare, hint=lambda: "; a hint")


def test_a_store_that_starts_later_is_awaited() -> None:
    store = mock.Mock()
    store.connect_probe.side_effect = [StoreRefused("not yet"), StoreRefused("not yet"), None]
    wait(store)
    assert (store.prepare.call_count, store.close.call_count) == (3, 0)


@pytest.mark.parametrize(
    ("error", "timeout_s", "raised", "words"),
    [
        (StoreDenied("wrong password"), 60, ConfigError, "host:1: wrong password"),
        (StoreProtocolError("a web server"), 60, ConfigError, "host:1: a web server"),
        (StoreRefused("nobody listens"), 0, StoreLost, "host:1.*nobody listens; a hint"),
    ],
)
def test_a_refusal_or_the_timeout_ends_the_wait(error: Exception, timeout_s: float, raised: type, words: str) -> None:
    store = mock.Mock()
    store.connect_probe.side_effect = [error, None]
    with pytest.raises(raised, match=words):
        wait(store, timeout_s)
