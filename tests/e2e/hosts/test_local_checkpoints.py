"""Each host has its own checkpoint directory. A later job continues from the files, or says which ones it lacks."""

import contextlib
import re
import signal

from lmres.errors import ExitCode
from tests.contract.gemini.files_kit import tree
from tests.e2e.kit.separate_hosts import separate_hosts
from tests.support.messages import mentions

DIRECTORY = "/mnt/local/ck"


def submit(*hosts, options=""):
    """Start a job in which the hosts have the ranks in this order."""
    prefix = f"lmres run --id run --checkpoints {DIRECTORY} {options}"
    line = f"{prefix} -- torchrun --nnodes={len(hosts)} --master-addr={hosts[0].name}"
    return [host.run(f"{line} --node-rank={rank} train.py") for rank, host in enumerate(hosts)]


def preempt(jobs):
    """Let the job train and end it as a scheduler does. Return the step that it has saved."""
    jobs[0].wait_for("the run is protected")
    jobs[0].wait_step(jobs[0].steps()[-1] + 5)
    for job in jobs:
        job.send_signal(signal.SIGTERM)
    for job in jobs:
        job.wait_exit()
    return int(jobs[0].find(r"the state of step (\d+).* will be written")[-1])


def checkpoint_files(host):
    return {path: data for path, data in tree(host.path(DIRECTORY)).items() if not path.startswith(".")}


def history_bytes(host):
    with contextlib.suppress(FileNotFoundError):  # a newer version has replaced the file
        return b"".join(path.read_bytes() for path in host.path(DIRECTORY).glob("*/.history/*"))
    return b""


def saved_steps(host):
    return [int(folder.name.split("-")[1]) for folder in host.path(DIRECTORY).glob("*/step-*")]


def test_a_job_without_one_host_refuses_and_a_job_in_swapped_order_continues(tmp_path):
    with separate_hosts(tmp_path) as site:
        first, second, other = (site.add(name) for name in ("first", "second", "other"))
        jobs = submit(first, second)
        step = preempt(jobs)
        assert all(job.find("all files are written") for job in jobs)
        files = checkpoint_files(first)
        assert set(re.findall(r"rank-\d+", " ".join(files))) == {"rank-000000"}

        for job in submit(first, other):
            assert job.wait_exit() == ExitCode.BAD_CONFIGURATION
            assert job.find(f"files of rank 1 for step {step} in {DIRECTORY} .first.* has rank 0, other.* has none")
            assert not job.steps()
        assert checkpoint_files(first) == files

        jobs = submit(second, first)
        for job in jobs:
            job.wait_step(step + 30)
            assert job.steps()[0] == step + 1
            assert not job.find("is missing")
        site.finish(jobs)


def test_a_host_that_cannot_write_keeps_its_files_elsewhere(tmp_path):
    with separate_hosts(tmp_path) as site:
        first, second = site.add("first"), site.add("second")
        second.sh(f"mkdir {DIRECTORY}; mount -t tmpfs -o ro tmpfs {DIRECTORY}")
        jobs = submit(first, second)
        step = preempt(jobs)
        for job in jobs:
            assert not job.find("all files are written")
            assert job.find("only after the missing files are copied")
        (folder,) = set(jobs[0].find(r"second.*Read-only.*files are set aside in ([^ )]+)"))

        for job in submit(first, second):
            assert job.wait_exit() == ExitCode.BAD_CONFIGURATION
            assert job.find(f"files of rank 1 for step {step}")

        second.sh(f"umount {DIRECTORY}; cp -r {folder}/. {DIRECTORY}")
        jobs = submit(first, second)
        jobs[0].wait_step(step + 5)
        assert jobs[0].steps()[0] == step + 1
        site.finish(jobs)


def test_a_larger_job_reshards_the_files_of_two_hosts_and_each_host_prunes_its_own(tmp_path):
    policy = "schema_version: 1\ncheckpoint.durable: {interval_steps: 10, keep: 1}\n"
    with separate_hosts(tmp_path, files={"policy.yaml": policy}) as site:
        first, second, third = (site.add(name) for name in ("first", "second", "third"))
        step = preempt(submit(first, second))

        jobs = submit(third, first, second, options="--policy policy.yaml")
        jobs[0].wait_step(step + 1)
        assert jobs[0].steps()[0] == step + 1
        for host in site.hosts:
            site.wait(f"{host.name} has only later steps", lambda host=host: min(saved_steps(host), default=0) > step)
        site.stop_program()
        assert [job.wait_exit() for job in jobs] == [0, 0, 0]
        assert len({result for job in jobs for result in job.results()}) == 1


def test_replicas_continue_with_their_earlier_node_ranks_and_refuse_others(tmp_path):
    with separate_hosts(tmp_path, files={"policy.yaml": "schema_version: 1\nmode: quorum\n"}) as site:
        first, second = site.add("first"), site.add("second")
        preempt(submit(first, second, options="--policy policy.yaml"))
        step = max(saved_steps(first))

        for job in submit(second, first, options="--policy policy.yaml"):
            assert job.wait_exit() == ExitCode.BAD_CONFIGURATION
            assert job.find("first.* has the files of replica 0.*earlier --node-rank")

        jobs = submit(first, second, options="--policy policy.yaml")
        for job in jobs:
            job.wait_step(step + 5)
            assert job.steps()[0] > step
        site.stop_program()
        assert [job.wait_exit() for job in jobs] == [0, 0]
        assert jobs[0].results() == jobs[1].results() != []


def test_the_status_tells_of_a_lost_host_and_of_a_failed_last_checkpoint_and_the_history_outlives_both(tmp_path):
    with separate_hosts(tmp_path) as site:
        store, lost = site.add("store"), site.add("lost")
        line = f"lmres run --id run --checkpoints {DIRECTORY} -- torchrun --nnodes=2 --rdzv-backend=c10d"
        line += " --rdzv-endpoint=store:29400 --node-rank={} train.py"
        jobs = [lost.run(line.format(0)), store.run(line.format(1))]
        jobs[1].wait_for("the run is protected")
        jobs[1].kill_worker()
        site.wait("a history on the first decider", lambda: b"process_crash" in history_bytes(lost))
        assert store.ask("readmit lost")["node_id"].startswith("lost-")
        lost.power_off()

        def waiting():
            status = store.ask("status")
            assert "run ends" not in status["reason"] and status["state"] in (
                "running",
                "stalled",
                "recovering",
                "waiting_for_standby",
            )
            return status if status["state"] == "waiting_for_standby" else None

        assert re.search(r"has waited for \d+ s.*same lmres run command", site.wait("the wait", waiting)["advice"])
        new = site.add("new")
        jobs[0] = new.run(line.format(0))
        site.wait("the recovery", lambda: site.events("recovery_completed", generation=3))
        step = store.ask("save")["step"]
        site.wait("a history on another host", lambda: b"node_lost" in history_bytes(new) + history_bytes(store))

        jobs[1].wait_step(step + 5)
        for host in (new, store):
            host.sh(f"mount --bind {DIRECTORY} {DIRECTORY}; mount -o remount,bind,ro {DIRECTORY}")
        stop = store.run("lmres stop --wait")
        assert stop.wait_exit() == 1
        text = " ".join(stop.log.split())
        assert mentions(text, "was not written", f"checkpoint: step {step}", "Read-only", "set aside in /"), text
        assert [job.wait_exit() for job in jobs] == [ExitCode.STOPPED] * 2

        writer = new if b"node_lost" in history_bytes(new) else store
        incidents = writer.ask(f"incidents --checkpoints {DIRECTORY}")["incidents"]
        assert [each["failure_class"] for each in incidents[:2]] == ["process_crash", "node_lost"]
