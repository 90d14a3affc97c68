"""The hosts of a scheduler's job use one store, whatever each of them has installed or still running."""

import sys
from pathlib import Path

from tests.contract.store.etcd_members import etcd_binary
from tests.e2e.kit.host_story import HostStory
from tests.e2e.kit.separate_hosts import separate_hosts

LINE = "lmres run --id run --standbys 1 --nproc-per-node=1 -- python train.py"


def launch(host, *, has_etcd=True):
    """Start the command as srun does."""
    etcd_binary()
    slurm = {"SLURM_JOB_ID": "7", "SLURM_STEP_NODELIST": "host[0-2]", "SLURM_NODEID": host.name[-1]}
    return host.run(LINE if has_etcd else f"env PATH={Path(sys.executable).parent} {LINE}", **slurm)


def test_only_some_hosts_have_etcd(tmp_path):
    with separate_hosts(tmp_path) as site:
        jobs = [launch(site.add(f"host{index}"), has_etcd=index != 1) for index in range(3)]
        site.wait("protection", lambda: any(job.find("the run is protected") for job in jobs))
        site.finish(jobs)
        assert all(job.find("store tcp at host0:") for job in jobs)
        assert jobs[0].find("not all of host0, host1, host2 have etcd")


def test_a_host_without_etcd_joins_the_cluster_and_all_say_what_is_lost(tmp_path):
    with separate_hosts(tmp_path) as site:
        story = HostStory(site)
        jobs = [launch(story.add(f"host{index}")) for index in range(3)]
        story.wait_protected(standbys=1)
        assert story.standby() == "host2"
        jobs[2].host.power_off()
        jobs[2] = launch(story.add("host2"), has_etcd=False)
        for job in jobs:
            job.wait_for("the store does not survive the loss of host0 or host1")
        story.wait_protected(standbys=1)
        site.finish(jobs)


def test_a_member_of_the_last_job_still_runs_on_one_host(tmp_path):
    with separate_hosts(tmp_path) as site:
        story = HostStory(site)
        old_jobs = [launch(story.add(f"host{index}")) for index in range(3)]
        story.wait_protected(standbys=1)
        survivor = old_jobs[2].host
        (agent,) = (node for node in survivor.ask("status")["nodes"] if node["role"] == "standby")
        for job in old_jobs[:2]:
            job.host.power_off()
        survivor.sh(f"kill -9 {agent['pid']}")
        old_jobs[2].wait_exit()

        jobs = [launch(host) for host in (site.add("host0"), site.add("host1"), survivor)]
        jobs[0].wait_step(10, timeout_s=300)
        jobs[2].wait_for("this node is now a standby")
        site.finish(jobs)
