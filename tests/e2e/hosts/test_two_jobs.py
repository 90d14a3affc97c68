"""Two jobs never write one run."""

import fcntl
import signal

import pytest

from lmres.errors import ExitCode
from tests.e2e.kit.separate_hosts import SHARED, separate_hosts

DIRECTORY = f"{SHARED}/files"
LINES = {
    "prefix": f"lmres run --id mine --checkpoints {DIRECTORY} -- torchrun --nnodes=2 --rdzv-backend=c10d"
    " --rdzv-endpoint={}:29400 train.py",
    "torchrun": "torchrun --nnodes=2 --rdzv-backend=lm_resiliency --rdzv-id=mine --rdzv-endpoint={}:29400"
    f" --rdzv-conf=policy=default,checkpoints={DIRECTORY} train.py",
}


def wait_protected(site, jobs):
    site.wait("a safe snapshot", lambda: any("the run is protected" in job.log for job in jobs))


def test_a_single_process_with_a_standby_trains_on_one_host(tmp_path):
    line = f"lmres run --alone --standbys 1 --checkpoints {DIRECTORY} -- python train.py"
    single = "import os\nos.environ.update(RANK='0', WORLD_SIZE='1', MASTER_ADDR='localhost', MASTER_PORT='29600')\n"
    with separate_hosts(tmp_path, is_shared=True) as site:
        site.files["train.py"] = single + site.files["train.py"]
        hosts = [site.add("host0"), site.add("host1")]
        jobs = [host.run(line, PET_NNODES="2", PET_RDZV_ENDPOINT="host0:29400") for host in hosts]
        wait_protected(site, jobs)
        site.wait("both agents", lambda: len(site.events("agent_joined")) == 2)
        assert sorted(node["role"] for node in hosts[0].ask("status")["nodes"]) == ["active", "standby"]
        site.stop_program()
        assert [job.wait_exit() for job in jobs] == [0, 0]
        assert sorted(bool(job.steps()) for job in jobs) == [False, True]


@pytest.mark.parametrize("launcher", LINES)
def test_a_second_job_with_the_id_and_directory_of_a_running_one_is_refused(tmp_path, launcher):
    with separate_hosts(tmp_path, is_shared=True) as site:
        jobs = [site.add(name).run(LINES[launcher].format("host0")) for name in ("host0", "host1")]
        wait_protected(site, jobs)
        others = [site.add(name).run(LINES[launcher].format("host2")) for name in ("host2", "host3")]
        for other in others:
            assert other.wait_exit() == ExitCode.BAD_CONFIGURATION and "another job is training" in other.log
            assert not other.steps()
        site.finish(jobs)


@pytest.mark.parametrize("options", ["", "--id mine"], ids=["derived", "named"])
def test_the_next_job_continues_although_a_dead_hosts_locks_are_never_released(tmp_path, options):
    line = f"lmres run {options} --checkpoints {DIRECTORY} -- torchrun --standalone --nproc-per-node=2 train.py"
    with separate_hosts(tmp_path, is_shared=True) as site:
        first = site.add("host0").run(line)
        wait_protected(site, [first])
        first.send_signal(signal.SIGTERM)
        first.wait_exit()
        second = first.host.run(line)
        second.wait_step(first.steps()[-1] + 1)
        first.host.power_off()

        (ledger,) = site.shared.glob("files/.lmres-launches/*.json")
        (job_lock,) = site.shared.glob("files/*/.job")
        with ledger.open() as entries, job_lock.open() as run:  # as an NFSv3 server keeps them
            fcntl.lockf(entries, fcntl.LOCK_SH, 1, 1)
            fcntl.flock(run, fcntl.LOCK_SH)
            third = site.add("host1").run(line)
            third.wait_step(1)
            assert third.host.events("checkpoint_restored")
            site.finish([third])
