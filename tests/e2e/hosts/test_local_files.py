"""Jobs whose data and outputs are on the disk of each host."""

import pytest
from torch.utils.data import DistributedSampler

from tests.e2e.kit.separate_hosts import PROGRAM, separate_hosts
from tests.support.messages import mentions

LOCAL_FILES = PROGRAM.with_name("hosts_local_files.py")
SAMPLES = 200
FIRST_BATCH = list(DistributedSampler(range(SAMPLES), num_replicas=2, rank=0))[:4]
POLICY = {"policy.yaml": "schema_version: 1\ncheckpoint.interval_steps: 50\n"}
WITH_STANDBY = (
    "lmres run --standbys 1 --policy policy.yaml -- torchrun --nnodes=3 --rdzv-backend=c10d --rdzv-endpoint=spare:29400"
    " --rdzv-id=job --rdzv-conf=last_call_timeout=120 train.py"
)


def write_data(host, difference=""):
    host.path("data").mkdir()
    for name in range(SAMPLES):
        is_stale = difference == "samples" or (difference == "later samples" and name not in FIRST_BATCH)
        host.path(f"data/{name}").write_text(str(name + SAMPLES if is_stale else name))
    names = sorted(range(SAMPLES), reverse=difference == "order")
    host.path("data/index").write_text(" ".join(map(str, names)))


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("difference", "named"),
    [("order", "dataset.paths"), ("samples", "other contents"), ("later samples", "other contents")],
    ids=["order", "samples", "later samples"],
)
def test_a_standby_has_other_data_and_none_of_the_checkpoints(tmp_path, difference, named):
    """Rank 0 moves to the standby. At its end, the program deletes checkpoints that were on the lost host."""
    with separate_hosts(tmp_path, program=LOCAL_FILES, files=POLICY) as site:
        hosts = [site.add(name) for name in ("first", "second", "spare")]
        for host in hosts:
            write_data(host, difference if host.name == "spare" else "")
        lost, kept, spare = (host.run(WITH_STANDBY) for host in hosts)
        lost.wait_for("the run is protected")
        site.wait("some steps after a snapshot", lambda: (step := lost.steps()[-1]) > 50 and 10 < step % 50 < 25)
        lost.host.kill()

        if difference != "order":
            kept.wait_for("has other data than the previous hosts")
            assert mentions(kept.log, "rank 0", "first-", "spare-", named, "recovery.accept: any")
            assert not site.events("recovery_completed") or difference == "later samples"
            return

        for job in (kept, spare):
            (line,) = job.wait_for("^.*the program continues from .*\n")
            (event,) = site.wait("the event", lambda host=job.host: host.events("resume_degraded"))
            assert event["to"] == "state" and event["generation"] == 2
            assert mentions(event["reason"], "rank 0", "first-", "spare-", named) and event["reason"] in line
        site.stop_program()
        assert [kept.wait_exit(), spare.wait_exit()] == [0, 0]

        assert "level exact" not in kept.log + spare.log
        assert [event["level"] for event in site.events("recovery_completed")] == ["state"] * 2
        assert "out/step-50.pt, which does not exist" in spare.log


def test_retries_of_a_save_leave_nothing_on_a_full_disk(tmp_path):
    with separate_hosts(tmp_path, program=LOCAL_FILES) as site:
        host = site.add("host")
        write_data(host)
        host.sh("mkdir out; mount -t tmpfs -o size=64k none out; head -c 64k /dev/zero >out/other")
        job = host.run("lmres run -- torchrun --standalone train.py")
        assert job.wait_exit() != 0
        torn = host.events("own_checkpoint_torn")
        assert len(torn) > 1 and not any(event["moved_to"] for event in torn)
        assert host.sh("find . -name '*step-50*'") == ""
