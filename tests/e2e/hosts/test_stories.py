"""The main stories on hosts that have their own home and disks, each under ``lmres run`` and under torchrun alone."""

import signal
from dataclasses import dataclass

import pytest

from tests.e2e.kit.host_story import STORE_HOST, HostStory
from tests.e2e.kit.separate_hosts import SHARED, separate_hosts

pytestmark = [pytest.mark.timeout(900), pytest.mark.parametrize("launcher", ["prefix", "torchrun"])]

ENDPOINT = f"--rdzv-endpoint={STORE_HOST}:29400"
RUN_OPTIONS = {"prefix": "", "torchrun": f"{ENDPOINT} --rdzv-id=story"}
POLICY = "schema_version: 1\nheartbeat.timeout_s: 8\ncheckpoint.interval_steps: 10\n"


def command(launcher, *, hosts, standbys=0, options=""):
    """Return the command for each of so many hosts, standbys included. ``options``: those of ``lmres run``."""
    if launcher == "prefix":
        options += f" --standbys {standbys}" if standbys else ""
        torchrun = f"torchrun --nnodes={hosts} --rdzv-backend=c10d {ENDPOINT}"
        return f"lmres run --id story --policy policy.yaml {options} -- {torchrun} train.py --digests"
    backend = f"--rdzv-backend=lm_resiliency {ENDPOINT} --rdzv-id=story --rdzv-conf=policy=policy.yaml"
    return f"torchrun --nnodes={hosts - standbys}:{hosts} --max-restarts=10 {backend} train.py --digests"


def start(story, line, *names):
    """Boot these hosts, run the command on each, and return the jobs by name."""
    hosts = [story.add(name) for name in names]
    return {host.name: host.run(line) for host in hosts}


@dataclass(frozen=True)
class Step:
    """A step that a worker has printed, with the digests of the weights before and after it."""

    number: int
    ranks: int
    before: str
    after: str
    pid: int


def steps_of(job):
    found = job.find(r"^step (\d+) rank \d+ of (\d+) weights (\w+) to (\w+) pid (\d+)\n")
    return [Step(int(number), int(ranks), before, after, int(pid)) for number, ranks, before, after, pid in found]


def test_a_worker_is_killed_a_host_is_lost_and_the_job_is_preempted(tmp_path, launcher):
    """The hosts share the checkpoint directory. The next job gets other hosts, and ends like a run without faults."""
    directory = f"{SHARED}/ck"
    policy = POLICY if launcher == "prefix" else f"{POLICY}checkpoint.durable.directory: {directory}\n"
    options = f"--checkpoints {directory}"
    with separate_hosts(tmp_path, files={"policy.yaml": policy}, is_shared=True) as site:
        story = HostStory(site, RUN_OPTIONS[launcher])
        jobs = start(story, command(launcher, hosts=3, standbys=1, options=options), "host0", "host1", "host2")
        story.wait_protected(standbys=1)

        jobs[story.active()[1]].kill_worker()
        story.recovers("process_crash", story.active())
        story.wait_protected(standbys=1)

        lost = story.victim()
        lost.power_off()
        del jobs[lost.name]
        story.replaces(lost, story.standby())
        story.wait_protected()

        for job in jobs.values():
            job.send_signal(signal.SIGTERM)
        assert [job.wait_exit() for job in jobs.values()] == [143, 143]
        story.assert_no_other_recovery()
        last_step = max(job.steps()[-1] for job in jobs.values())
        for host in story.hosts:
            host.kill()

        story = HostStory(site, RUN_OPTIONS[launcher])
        jobs = start(story, command(launcher, hosts=2, options=options), "host0", "host3")
        assert story.plan()["recovery_step"] >= last_step
        for job in jobs.values():
            job.wait_step(last_step + 5)
            assert job.steps()[0] > last_step
        assert [each["source"] for each in story.events("checkpoint_restored")] == ["durable"] * 2
        site.finish(list(jobs.values()))
        story.assert_no_other_recovery()
        assert not site.events("resume_degraded")


def test_the_group_shrinks_and_grows_with_a_new_host(tmp_path, launcher):
    """The hosts share nothing. Under the prefix, the command is an elastic one of plain torchrun."""
    policy = f"{POLICY}recovery.grow_after_s: 1\n"
    if launcher == "prefix":
        line = command(launcher, hosts="1:2")
    else:
        line = command(launcher, hosts=2)
        policy += "recovery.on_no_standby: shrink\n"
    with separate_hosts(tmp_path, files={"policy.yaml": policy}) as site:
        story = HostStory(site, RUN_OPTIONS[launcher])
        survivor = start(story, line, "host0", "host1")["host0"]
        story.wait_protected()

        story.host("host1").kill()
        story.recovers("node_lost", ["host0"], level="state")
        shrunk_at = story.plan()["recovery_step"]

        newcomer = story.add("host2").run(line)
        recoveries = story.recovers("none", ["host0", "host2"], level="state")
        assert [each["steps_lost"] for each in recoveries] == [0, 0]
        site.wait("five steps of the new host", lambda: newcomer.steps()[4:])
        site.stop_program()
        assert [survivor.wait_exit(), newcomer.wait_exit()] == [0, 0]
        story.assert_no_other_recovery()

        steps = steps_of(survivor)
        alone = [step for step in steps if step.ranks == 1]
        assert alone[0].before == steps[shrunk_at - 1].after
        assert steps_of(newcomer)[0].before == alone[-1].after
        assert survivor.results() == newcomer.results() != []


def test_a_replica_returns_after_a_kill_and_on_a_new_host(tmp_path, launcher):
    """The hosts share nothing. The other replica never stops, and both have the same weights after each step."""
    line = command(launcher, hosts=2)
    with separate_hosts(tmp_path, files={"policy.yaml": f"{POLICY}mode: quorum\n"}) as site:
        story = HostStory(site, RUN_OPTIONS[launcher])
        survivor, victim = start(story, line, "host0", "host1").values()
        victim.wait_step(15)

        made = len(victim.steps())
        victim.kill_worker()
        site.wait("a healed replica", lambda: victim.host.events("recovery_completed"))
        site.wait("its steps", lambda: victim.steps()[made + 15 :])

        victim.host.power_off()
        survivor.wait_step(victim.steps()[-1] + 5)
        newcomer = story.add("host2").run(line)
        site.wait("steps of the new host", lambda: newcomer.steps()[15:])
        site.stop_program()
        assert [survivor.wait_exit(), newcomer.wait_exit()] == [0, 0]

        steps = steps_of(survivor)
        assert [step.number for step in steps] == list(range(1, len(steps) + 1))
        assert len({step.pid for step in steps}) == 1
        assert len({step.pid for step in steps_of(victim)}) == 2
        for step in steps_of(victim) + steps_of(newcomer):
            assert step.after == steps[step.number - 1].after, step
        assert survivor.results() == newcomer.results() != []
        for job in (victim, newcomer):
            (recovery,) = job.host.events("recovery_completed")
            assert (recovery["level"], recovery["healed_from"]) == ("exact", 0)
        assert not survivor.host.events("recovery_completed")
        assert not site.events("resume_degraded")
