"""``mode: quorum`` with an etcd cluster that outlives the run."""

from pathlib import Path

from lmres.store.api import Range, Txn
from tests.contract.store.etcd_members import client_of, running_etcd
from tests.e2e.kit.replicas import training

ETCD = {"store_type": "etcd"}


def test_a_job_takes_over_the_records_of_a_killed_one_and_leaves_none(tmp_path: Path) -> None:
    policy = f"checkpoint: {{interval_steps: 5, durable: {{directory: {tmp_path / 'files'}, interval_steps: 5}}}}\n"
    with (
        running_etcd(tmp_path) as (member,),
        training(tmp_path, endpoint=f"127.0.0.1:{member.port}", policy=policy) as run,
    ):
        killed = [run.agents.start(name, conf=ETCD) for name in "ab"]
        run.lost = run.pid(0), run.pid(1)
        for node in killed:
            node.kill_node()
        for name in "xys":
            run.agents.start(name, conf=ETCD)
        for slot, pid in enumerate(run.lost):
            run.wait_back(slot, pid)
        run.end(*killed)
        assert run.first_step_again(2) > 1, "from the files"
        store = client_of(member.port, prefix="/lmres")
        (left,) = store.transact(Txn(success=(Range(prefix=""),)), timeout_ms=9_000).reads
        store.close()
        assert not left
