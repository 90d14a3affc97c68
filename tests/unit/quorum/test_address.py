"""The addresses that torchft's programs give."""

import pytest

from lmres.quorum.lighthouse.client import parse_host_port


@pytest.mark.parametrize("address", ["fe80::1:29500", "[fe80::1]:29500", "http://[fe80::1]:29500"])
def test_the_host_of_a_store_may_be_ipv6_without_brackets(address: str) -> None:
    assert parse_host_port(address, "store_addr", default_port=None) == ("fe80::1", 29500)
