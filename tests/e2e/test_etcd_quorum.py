"""``mode: quorum`` with an etcd cluster that outlives the run."""

from dataclasses import replace
from pathlib import Path

from lmres.rendezvous.protocol.codec import encode
from lmres.rendezvous.protocol.records import Keys
from lmres.store.api import Put, Range, Txn
from tests.contract.etcd_members import client_of, running_etcd
from tests.contract.quorum.test_agents import DEAD, listed
from tests.contract.quorum.test_earlier_job import QUORUM
from tests.e2e.replicas import training


def test_a_standby_leaves_no_records_behind(tmp_path: Path) -> None:
    """The run also deletes those of a job that was killed. With them it would end at once."""
    with running_etcd(tmp_path) as (member,), training(tmp_path, endpoint=f"127.0.0.1:{member.port}") as run:
        store, keys = client_of(member.port, prefix="/lmres"), Keys(run=run.agents.run_id)
        killed = encode(replace(listed(DEAD, "a", "x"), config=QUORUM, finished=(2,)))
        puts = tuple(Put(key=key, value=killed) for key in (keys.quorum_agents, f"{keys.quorum}workers"))
        store.transact(Txn(success=(*puts, Put(key=f"{keys.quorum}program/begun", value="1"))), timeout_ms=9_000)
        for name in ("a", "b", "s"):
            run.agents.start(name, conf={"store_type": "etcd"})
        run.pid(0)
        run.wait_standby()
        run.end()
        assert not run.agents.all_events("fault_detected")
        (left,) = store.transact(Txn(success=(Range(prefix=""),)), timeout_ms=9_000).reads
        store.close()
        assert not left
