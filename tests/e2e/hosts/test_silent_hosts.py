"""With the default settings, the wait for a silent host follows the cost of replacing it by mistake.

The bounds on times come from the timeouts that events report, because the machine can be busy.
"""

import re
import time
from itertools import pairwise

import pytest

from tests.e2e.kit.host_story import STORE_HOST, HostStory
from tests.e2e.kit.separate_hosts import separate_hosts

pytestmark = pytest.mark.timeout(900)

SHORT_S = 7
REPLICA_S = 5
FULL_S = 15


def files_for(mode):
    return {"policy.yaml": f"schema_version: 1\nmode: {mode}\n"}


def start(site, *, hosts=3, standbys=1, arguments=""):
    """Start a job, and wait until it is protected. Return its story, and its jobs by host name."""
    story = HostStory(site)
    options = f"--standbys {standbys}" if standbys else ""
    torchrun = f"torchrun --nnodes={hosts} --rdzv-backend=c10d --rdzv-endpoint={STORE_HOST}:29400"
    line = f"lmres run --id silent --policy policy.yaml {options} -- {torchrun} train.py {arguments}"
    jobs = {host.name: host.run(line) for host in [story.add(f"host{index}") for index in range(hosts)]}
    story.plan()
    site.wait("protection", lambda: any(job.find("the run is protected") for job in jobs.values()))
    return story, jobs


def wait_for_timeouts(story, *reasons, of="host"):
    """Wait until the timeout in force has one of these reasons, and return all timeouts."""

    def find():
        time.sleep(1)  # each status competes with the job for the processor
        timeouts = story.host(STORE_HOST).ask("status")["silence_timeouts"]
        return timeouts if timeouts and timeouts[of]["reason"] in reasons else None

    return story.site.wait(f"a timeout for a silent {of} with the reason {reasons}", find)


def timeout_s(story, of="host"):
    """Wait for a timeout that the evidence has determined, and return it. A busy machine raises it with its pauses."""
    timeouts = wait_for_timeouts(story, "floor", "pause", "recovery", of=of)
    floor_s = SHORT_S if of == "host" else REPLICA_S
    if timeouts[of]["reason"] != "recovery":
        assert timeouts[of]["ms"] == min(1000 * FULL_S, max(1000 * floor_s, 10 * timeouts["longest_silence_ms"]))
    return timeouts[of]["ms"] / 1000


def awaited_s(story):
    """Wait until a host is declared lost, and return the silence that the event gives as the reason."""
    lost = story.site.wait("a lost host", lambda: story.events("fault_detected", failure_class="node_lost"))
    return float(re.search(r"no heartbeat for ([\d.]+) s", lost[0]["detail"])[1])


def cut(host, seconds):
    host.disconnect()
    time.sleep(seconds)
    host.reconnect()


def train_on(jobs, steps=3):
    step = max(step for job in jobs for step in (0, *job.steps()))
    for job in jobs:
        job.wait_step(step + steps)


def test_a_host_without_power_is_replaced_early_if_a_standby_is_ready(tmp_path):
    with separate_hosts(tmp_path, files=files_for("restart")) as site:
        story, jobs = start(site)
        story.wait_protected(standbys=1)
        in_force_s = timeout_s(story)
        assert f"a silent host is replaced after {in_force_s:g} s" in " ".join(site.hosts[0].sh("lmres status").split())

        lost, standby = story.victim(), story.standby()
        lost.power_off()
        off_s = time.time()
        del jobs[lost.name]
        story.replaces(lost, standby)
        plan = story.plan()
        print(f"timeout {in_force_s} s, replaced after {plan['time'] - off_s:.2f} s")
        assert in_force_s <= awaited_s(story) < in_force_s + 4
        assert not plan["charged"]

        assert wait_for_timeouts(story, "no_standby")["host"]["ms"] == 1000 * FULL_S
        site.finish(list(jobs.values()))


def test_a_long_setup_raises_the_timeout_in_proportion(tmp_path):
    with separate_hosts(tmp_path, files=files_for("restart")) as site:
        story, _ = start(site, arguments="--setup-s=100")
        assert 10_000 <= wait_for_timeouts(story, "recovery")["host"]["ms"] <= 1000 * FULL_S
        assert "a tenth of what a recovery costs" in " ".join(site.hosts[0].sh("lmres status").split())


@pytest.mark.parametrize(("hosts", "standbys", "lost"), [(2, 0, 1), (5, 2, 2)], ids=["no_standby", "many_hosts"])
def test_otherwise_the_full_timeout_applies(tmp_path, hosts, standbys, lost):
    with separate_hosts(tmp_path, files=files_for("restart")) as site:
        story, _ = start(site, hosts=hosts, standbys=standbys)
        wait_for_timeouts(story, *(("floor", "pause") if standbys else ("no_standby",)))
        for name in [name for name in story.active() if name != STORE_HOST][:lost]:
            story.host(name).disconnect()
        assert awaited_s(story) >= FULL_S


def test_the_others_continue_early_without_a_silent_replica(tmp_path):
    with separate_hosts(tmp_path, files=files_for("quorum")) as site:
        story, jobs = start(site, standbys=0)
        in_force_s = timeout_s(story, "replica")
        lost = story.victim()
        lost.power_off()
        off_s = time.time()
        del jobs[lost.name]
        train_on(jobs.values(), steps=2)
        print(f"timeout {in_force_s} s, two further steps after {time.time() - off_s:.2f} s")
        (silence,) = [found for job in jobs.values() for found in job.find(r"sent no heartbeat for ([\d.]+) s")]
        assert float(silence) == pytest.approx(in_force_s, abs=0.1)


@pytest.mark.parametrize("mode", ["restart", "quorum"])
def test_twenty_outages_of_three_seconds_restart_nothing(tmp_path, mode):
    with separate_hosts(tmp_path, files=files_for(mode)) as site:
        story, jobs = start(site)
        print(f"the first outage meets a timeout of {timeout_s(story, 'host' if mode == 'restart' else 'replica')} s")
        training = [jobs[name] for name in story.active()]
        for number in range(20):
            cut(story.host(f"host{(number + 1) % 3}"), 3)
            train_on(training, steps=10)  # or two outages would merge

        timeouts = wait_for_timeouts(story, "pause")
        assert timeouts["host"]["ms"] == 1000 * FULL_S
        assert timeouts["longest_silence_ms"] >= 2_000
        longest = f"longest silence {timeouts['longest_silence_ms'] / 1000:g} s"
        report = site.hosts[0].sh("lmres report --to r.tgz >/dev/null; tar xzOf r.tgz lmres-report/status.txt")
        assert longest in " ".join(report.split())
        site.stop_program()
        assert [job.wait_exit() for job in jobs.values()] == [0] * len(jobs)
        story.assert_no_other_recovery()
        assert not story.events("fault_detected")
        assert not any(job.find("removing it from the quorum") for job in jobs.values())


@pytest.mark.parametrize("cut_s", [3, 4.5, 6, 7.5, 10, 20])
def test_a_host_that_is_cut_off_never_trains_beside_its_replacement(tmp_path, cut_s):
    """The ranks use no collective in their loop, so nothing but the fence stops those of the host."""
    with separate_hosts(tmp_path, files=files_for("restart")) as site:
        story, jobs = start(site, arguments="--apart")
        story.wait_protected(standbys=1)
        in_force_s = timeout_s(story)
        victim = story.victim()
        cut(victim, cut_s)

        # The host has returned without a reboot, so the mistake is not repeated.
        assert wait_for_timeouts(story, "pause")["longest_silence_ms"] >= 1000 * cut_s - 1000
        plans = [plan for plan in story.events("plan_committed") if plan["to_generation"] > 1]
        if jobs[victim.name].find("so it stopped its workers") or plans:
            site.wait("the recovery", lambda: story.events("recovery_completed"))
        status = story.host(STORE_HOST).ask("status")
        assert status["silence_timeouts"]["host"]["ms"] == 1000 * FULL_S
        assert not any(node["strikes"] for node in status["nodes"])
        assert not any(plan["charged"] for plan in story.events("plan_committed"))

        times = {}
        for name, job in jobs.items():
            for rank, at_s, pid in job.find(r"^step \d+ rank (\d+) .* at ([\d.]+) pid (\d+)\n"):
                times.setdefault(rank, {}).setdefault((name, pid), []).append(float(at_s))
        for rank, by_worker in times.items():
            spans = sorted((each[0], each[-1]) for each in by_worker.values())
            gaps_s = [round(later[0] - earlier[1], 2) for earlier, later in pairwise(spans)]
            print(f"cut {cut_s} s, timeout {in_force_s} s, rank {rank} on {[n for n, _ in by_worker]}, gaps {gaps_s}")
            assert all(gap_s > 0 for gap_s in gaps_s)
        if cut_s >= in_force_s + 2:
            assert story.events("plan_committed", action="replace")
