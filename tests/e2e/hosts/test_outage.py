"""The switch drops the packets of a host for a while, and there is no standby. The job finishes, as under torchrun."""

import shutil
import time

import pytest

from tests.e2e.kit.separate_hosts import separate_hosts

ETCD = "store_type=etcd,policy=policy.yaml"
OUTAGE_S = 75
"""Longer than each default timeout, except those that follow ``join_timeout``."""
QUICK = "heartbeat: {interval_s: 0.3, timeout_s: 3.0}\ndetection.hang_timeout_s: 8\n"


def launch(site, kind, arguments=""):
    """Start a job on two hosts, or on three with etcd. The first host has the store, or a member of it."""
    if kind.startswith("etcd"):
        if shutil.which("etcd") is None:
            pytest.skip("no etcd here: apt-get install etcd-server")
        hosts = [site.add(f"host{index}") for index in range(3)]
        endpoint = ";".join(f"{host.name}:29400" for host in hosts)
        rendezvous = f"--rdzv-backend=lm_resiliency --rdzv-endpoint='{endpoint}' --rdzv-id=run --rdzv-conf={ETCD}"
        return [host.run(f"torchrun --nnodes=3 --max-restarts=1 {rendezvous} train.py {arguments}") for host in hosts]
    hosts = [site.add(f"host{index}") for index in range(2)]
    line = "lmres run --policy policy.yaml -- torchrun --nnodes=2 --node-rank={} --master-addr=host0 train.py {}"
    return [host.run(line.format(rank, arguments)) for rank, host in enumerate(hosts)]


def files_for(kind, settings=""):
    mode = "quorum" if kind.endswith("quorum") else "restart"
    if kind == "unprotected":
        settings += "checkpoint.enabled: false\n"
    return {"policy.yaml": f"schema_version: 1\nmode: {mode}\n{settings}"}


def train_on_and_finish(site, jobs, kind):
    step = max(step for job in jobs for step in (0, *job.steps()))
    for job in jobs:
        job.wait_step(step + 10, timeout_s=300)  # TCP retransmits after up to two minutes
    if kind.endswith("quorum"):  # a replica's batches are left out while it is away
        site.stop_program()
        assert [job.wait_exit() for job in jobs] == [0] * len(jobs)
        assert len({result for job in jobs for result in job.results()}) == 1
    else:
        site.finish(jobs, ranks=len(jobs))


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("kind", "phase"),
    [
        ("tcp", "loop"),
        ("tcp", "setup"),
        ("unprotected", "loop"),
        ("etcd", "loop"),
        ("etcd", "setup"),
        ("quorum", "loop"),
        ("quorum", "setup"),
        ("etcd_quorum", "loop"),
    ],
)
def test_a_long_outage_with_the_default_timeouts(tmp_path, kind, phase):
    with separate_hosts(tmp_path, files=files_for(kind)) as site:
        jobs = launch(site, kind, "--setup-s=20" if phase == "setup" else "")
        if phase == "setup":
            jobs[-1].wait_for("^setup of rank")
            time.sleep(3)
        elif kind == "unprotected":
            jobs[0].wait_step(30)
        else:
            site.wait("protection", lambda: any(job.find("the run is protected") for job in jobs))
        jobs[-1].host.disconnect()
        time.sleep(OUTAGE_S)
        assert [job.exit_code for job in jobs] == [None] * len(jobs)
        jobs[-1].host.reconnect()
        train_on_and_finish(site, jobs, kind)


def test_a_host_returns_from_an_outage_and_the_wait_for_it_is_no_hang(tmp_path):
    with separate_hosts(tmp_path, files=files_for("tcp", QUICK)) as site:
        first, second = jobs = launch(site, "tcp")
        first.wait_for("the run is protected")
        second.host.disconnect()
        second.wait_for("retrying for up to 660 s")
        first.wait_for("waiting for a standby")
        second.wait_for("is set aside in")  # the job might be killed during the outage
        # By now the survivor has waited in its collective for longer than the hang timeout.
        time.sleep(3)
        second.host.reconnect()
        train_on_and_finish(site, jobs, "tcp")
        assert {event["failure_class"] for event in site.events("fault_detected")} == {"node_lost", "store_lost"}
        assert not any(job.find(r"\bhang\b") for job in jobs)
