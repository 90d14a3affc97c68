"""Which launch options make the store's host ask to be a standby."""

import pytest

from lmres.policy.schema import parse_policy
from lmres.rendezvous.agent.registration import make_settings
from lmres.rendezvous.options import parse_options, split_conf
from lmres.rendezvous.torch_agent import read_worker_spec
from tests.support.samples import member_of


def is_held_back(*, host="h0", conf="", policy="", max_nodes=3, node_rank=None, is_on_store_host=True):
    options = parse_options(
        endpoint=f"{host}:29400", run_id="r", min_nodes=2, max_nodes=max_nodes, local_addr=None, config=split_conf(conf)
    )
    member = member_of("a", node_rank=node_rank, is_on_store_host=is_on_store_host)
    parsed_policy = parse_policy(f"schema_version: 1\n{policy}", source="policy")
    settings = make_settings(options, parsed_policy, read_worker_spec(None), me=member, store_exits_with_agent=False)
    return bool(settings.me.prefers_standby)


@pytest.mark.parametrize(
    ("launch", "expected"),
    [
        ({}, True),
        ({"is_on_store_host": None}, False),
        ({"max_nodes": 2}, False),
        ({"node_rank": 0}, False),
        ({"node_rank": 0, "conf": "hold_back_store_host=true"}, True),
        ({"conf": "hold_back_store_host=false"}, False),
        ({"host": "localhost"}, False),
        ({"host": "localhost", "conf": "is_host=true"}, True),
        ({"host": "localhost", "conf": "is_host=true,hold_back_store_host=true", "node_rank": 0}, False),
        ({"conf": "elastic_min_nodes=1"}, False),
        ({"conf": "elastic_min_nodes=1,elastic_standbys=1"}, True),
        ({"policy": "mode: quorum"}, True),
        ({"policy": "mode: quorum\nquorum: {world: dynamic}"}, False),
    ],
)
def test_when_the_stores_host_is_held_back(launch, expected):
    assert is_held_back(**launch) == expected
