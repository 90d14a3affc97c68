"""Many agents join one run at the same moment. Requests are counted, not times."""

from pathlib import Path

import pytest

from benchmarks.crowd import join, running
from tests.contract.store.etcd_members import etcd_binary


@pytest.mark.parametrize("kind", ["tcp", "etcd"])
def test_the_requests_grow_no_faster_than_the_number_of_agents(tmp_path: Path, kind: str) -> None:
    if kind == "etcd":
        etcd_binary()
    per_agent = []
    for agents in (16, 64):
        folder = tmp_path / str(agents)
        folder.mkdir()
        with running(kind, folder) as (address, store):
            per_agent.append(join(address, store, agents)["requests"] / agents)
    assert per_agent[1] < 2.5 * per_agent[0], "four times, if each agent caused requests of all others"
