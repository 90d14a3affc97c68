"""``lmres doctor`` tells a real etcd that compacts its history from one that does not."""

from contextlib import closing

import pytest

from lmres.cli.doctor.run import check_store_types
from lmres.drill.cluster import free_port, wait_until
from lmres.observer.client import RunAddress
from lmres.store.api import Put, Txn
from tests.contract.store.etcd_members import client_of, running_etcd


def check(port):
    return check_store_types(RunAddress(f"127.0.0.1:{port}", "run", {"store_type": "etcd"}))["etcd"]


@pytest.mark.parametrize("compacts", [True, False])
def test_compaction_is_seen(compacts, tmp_path):
    options = ["--auto-compaction-retention=1s"] if compacts else []
    with running_etcd(tmp_path, options=options) as (member,), closing(client_of(member.port)) as store:
        for number in range(5):
            store.transact(Txn(success=(Put(key="/lmres/run/a", value=str(number)),)), timeout_ms=30_000)
        if compacts:
            wait_until("the doctor to see a compaction", lambda: check(member.port).status == "ok", 60)
        else:
            found = check(member.port)
            assert found.status == "warn" and "--auto-compaction-retention" in found.advice


def test_an_etcd_that_agents_will_start_is_no_problem():
    assert check(free_port()).status == "skip"
