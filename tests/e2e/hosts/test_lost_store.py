"""The host of the store is lost, on hosts that share nothing and with default settings."""

import shutil
import signal
import time

import pytest

from lmres.gemini.files.layout import scan
from lmres.gemini.protocol.inventory import complete_checkpoints
from tests.e2e.kit.host_story import HostStory
from tests.e2e.kit.separate_hosts import SHARED, separate_hosts

pytestmark = pytest.mark.timeout(900)

HOSTS = ("host0", "host1", "host2")
STORELESS = "No recovery is possible for now"
QUICK = {"policy.yaml": "schema_version: 1\nheartbeat.timeout_s: 8\ncheckpoint.interval_steps: 10\n"}


def command(*, hosts=3, standbys=1, options="", endpoint="host0:29400"):
    torchrun = f"torchrun --nnodes={hosts} --rdzv-backend=c10d --rdzv-endpoint='{endpoint}'"
    return f"lmres run --standbys {standbys} {options} -- {torchrun} train.py"


def start(site, line, names=HOSTS, *, standbys=1):
    story = HostStory(site)
    hosts = [story.add(name) for name in names]
    jobs = {host.name: host.run(line) for host in hosts}
    story.wait_protected(standbys=standbys)
    return story, jobs


def lose_standby_with_store(story, jobs):
    assert story.standby() == "host0"
    jobs.pop("host0").host.power_off()
    for job in jobs.values():
        job.wait_for(STORELESS)


def assert_never_restarted(job):
    assert job.steps() == list(range(1, len(job.steps()) + 1))
    assert len(set(job.find(r"^step \d+ .*pid (\d+)\n"))) == 1


def newest_checkpoint(directory, run_id):
    return max((key.step for key in complete_checkpoints(scan(directory, run_id).copies)), default=0)


def test_the_job_finishes_without_the_standby_that_had_the_store(tmp_path):
    """Checkpoints are still written, and the last one says that the training has finished."""
    policy = {"policy.yaml": "schema_version: 1\ncheckpoint.durable.interval_s: 3\n"}
    with separate_hosts(tmp_path, files=policy, is_shared=True) as site:
        options = f"--id run --policy policy.yaml --checkpoints {SHARED}/ck"
        story, jobs = start(site, f"{command(options=options)} --steps=500")
        lose_standby_with_store(story, jobs)
        step = jobs["host1"].steps()[-1]
        site.wait("a later checkpoint", lambda: newest_checkpoint(site.shared / "ck", "run") > step + 50)

        assert [job.wait_exit() for job in jobs.values()] == [0, 0]
        site.assert_clean_results(list(jobs.values()))
        for job in jobs.values():
            assert_never_restarted(job)
        assert [each["outcome"] for each in site.events("run_finished")] == ["succeeded"] * 2
        assert newest_checkpoint(site.shared / "ck", "run") == 500
        assert {copy.step for copy in scan(site.shared / "ck", "run").copies if copy.is_finished} == {500}


@pytest.mark.parametrize("fault", ["signal", "crash"])
def test_a_signal_or_a_failure_saves_the_state_and_the_same_command_continues(tmp_path, fault):
    """The run has no id of the user's and no checkpoint directory, and the store's host returns empty."""
    with separate_hosts(tmp_path) as site:
        story, jobs = start(site, command())
        lose_standby_with_store(story, jobs)
        if fault == "crash":
            jobs["host1"].kill_worker()
            for job in jobs.values():
                job.wait_for("is set aside in")
        for job in jobs.values():
            job.send_signal(signal.SIGTERM)
        assert [job.wait_exit() for job in jobs.values()] == [143, 143]
        saved = site.events("checkpoint_set_aside")
        assert {each["problem"] for each in saved} == {""}

        hosts = [site.add("host0"), story.host("host1"), story.host("host2")]
        next_jobs = [host.run(command()) for host in hosts]
        first_step = site.wait("a step", lambda: [step for job in next_jobs for step in job.steps()[:1]])[0]
        assert first_step > story.safe_step
        assert first_step - 1 in {each["step"] for each in saved}
        site.finish(next_jobs)


@pytest.mark.parametrize("store", ["tcp", "etcd"])
def test_each_host_loses_power_in_turn_and_returns_empty(tmp_path, store):
    """Under tcp the store's host goes first, as the standby, and again at the end, when it trains."""
    if store == "etcd" and shutil.which("etcd") is None:
        pytest.skip("no etcd here: apt-get install etcd-server")
    line = command(endpoint=";".join(f"{name}:29400" for name in HOSTS)) if store == "etcd" else command()
    with separate_hosts(tmp_path) as site:
        story, jobs = start(site, line)
        lost_jobs = []
        for name in (*HOSTS, "host0") if store == "tcp" else HOSTS:
            was_active = name in story.active()
            lost_jobs.append(jobs[name])
            jobs[name].host.power_off()
            time.sleep(30)  # the length of the outage is the point
            jobs[name] = story.add(name).run(line)
            if was_active:
                story.generation += 1
                assert story.plan()["recovery_step"] >= story.safe_step, story.plan()["reason"]
            site.wait(f"the return of {name}", lambda name=name: story.host(name).events("plan_committed"))
            story.wait_protected(standbys=1)

        site.finish(list(jobs.values()))
        story.assert_no_other_recovery()
        assert not site.events("resume_degraded")
        assert sum(job.steps().count(1) for job in (*lost_jobs, *jobs.values())) == 2


def test_a_job_that_has_begun_anew_at_a_new_store_yields_to_the_survivor(tmp_path):
    """The survivor's name server is slow, so the returning host is alone for long enough to begin at step 0."""
    line = command(hosts=2, options="--policy policy.yaml")
    with separate_hosts(tmp_path, files=QUICK) as site:
        story, jobs = start(site, line, HOSTS[:2])
        survivor = jobs["host1"]
        survivor.wait_step(150)
        story.wait_protected(standbys=1)
        jobs["host0"].host.power_off()
        survivor.wait_for("so it stopped its workers")  # a standby is a whole group here, so the fence applies
        names = survivor.host.path("/etc/hosts").read_text()
        returned = story.add("host0").run(line, PET_RDZV_CONF="last_call_timeout=1")
        survivor.host.path("/etc/hosts").write_text(names)
        returned.wait_step(1)

        made = len(survivor.steps())
        survivor.host.write_names()
        returned.wait_for("this agent starts over")
        site.wait("the survivor's next step", lambda: survivor.steps()[made:])
        assert survivor.steps()[made] > story.safe_step
        site.wait("the other host as its standby", lambda: returned.host.events("agent_parked"))
        site.finish([survivor, returned], ranks=1)


def test_a_cut_off_store_with_enough_standbys_leaves_one_group(tmp_path):
    with separate_hosts(tmp_path, files=QUICK) as site:
        _, jobs = start(site, command(hosts=2, options="--policy policy.yaml"), HOSTS[:2])
        jobs["host0"].host.disconnect()
        site.wait("the standby's first step", jobs["host0"].steps)
        assert jobs["host1"].find("so it stopped its workers")
        steps = jobs["host1"].steps()
        jobs["host0"].wait_step(steps[-1] + 20)
        assert jobs["host1"].steps() == steps
        jobs["host0"].host.reconnect()
        site.wait("the old host as the standby", lambda: jobs["host1"].host.events("agent_parked"))
        site.finish(list(jobs.values()), ranks=1)


WAITING = "no training host is heard"


def test_a_store_that_returns_restarts_no_worker(tmp_path):
    line = command(options="--policy policy.yaml")
    with separate_hosts(tmp_path, files=QUICK) as site:
        story, jobs = start(site, line)
        assert story.standby() == "host0"
        jobs["host0"].host.disconnect()
        jobs["host0"].wait_for(WAITING)
        jobs["host0"].host.reconnect()
        for name in HOSTS[1:]:
            jobs[name].wait_for("the store is responding again")
            jobs[name].wait_step(jobs[name].steps()[-1] + 100)
            assert_never_restarted(jobs[name])
        assert not jobs["host0"].steps()
        site.finish(list(jobs.values()))


def test_hosts_that_are_started_beside_a_store_that_is_cut_off_do_not_train(tmp_path):
    line = command(options=f"--id run --policy policy.yaml --checkpoints {SHARED}/ck")  # they have the secret
    with separate_hosts(tmp_path, files=QUICK, is_shared=True) as site:
        story, jobs = start(site, line)
        apart = [jobs["host0"].host, story.add("host3"), story.add("host4")]
        moves = (f"link set {host._port('eth0')} master apart" for host in apart)
        site.configure_switch("link add apart type bridge", "link set apart up", *moves)
        newcomers = [host.run(line) for host in apart[1:]]
        for job in newcomers:
            job.wait_for(WAITING)
        jobs["host1"].wait_step(jobs["host1"].steps()[-1] + 100)
        for host in apart:
            host.reconnect()
        assert [job.wait_exit() for job in newcomers] == [64, 64]  # the run is full
        assert not any(job.steps() for job in (jobs["host0"], *newcomers))
        assert_never_restarted(jobs["host1"])
        site.finish(list(jobs.values()))


def test_the_standby_beside_the_store_learns_that_the_training_has_ended_during_the_cut(tmp_path):
    with separate_hosts(tmp_path, files=QUICK) as site:
        _, jobs = start(site, f"{command(options='--policy policy.yaml')} --steps=300")
        jobs["host0"].host.disconnect()
        site.wait("the end", lambda: any(job.find("to tell the agents beside the store") for job in jobs.values()))
        jobs["host0"].host.reconnect()
        assert [job.wait_exit() for job in jobs.values()] == [0, 0, 0]


def test_a_private_run_moves_only_to_a_store_that_proves_the_users_secret(tmp_path):
    """The first host that answers to the store's name lacks the shared directory, as a stranger would."""
    line = command(options=f"--id run --policy policy.yaml --checkpoints {SHARED}/ck")
    with separate_hosts(tmp_path, files=QUICK, is_shared=True) as site:
        story, jobs = start(site, line)
        lose_standby_with_store(story, jobs)
        stranger = site.add("host0", is_shared=False).run(line)
        for job in jobs.values():
            job.wait_for("has not proven that it is this user's")
        assert not stranger.host.events("plan_committed")
        stranger.host.power_off()

        jobs["host0"] = story.add("host0").run(line)
        site.wait("the standby's return", lambda: story.host("host0").events("agent_parked"))
        story.wait_protected(standbys=1)
        for name in HOSTS[1:]:
            assert_never_restarted(jobs[name])

        for name in HOSTS:  # the standby must get the job's code from the new store
            story.host(name).path("train.py").write_text("raise SystemExit('edited')\n")
        lost = story.victim()
        lost.power_off()
        del jobs[lost.name]
        story.replaces(lost, "host0")
        site.finish(list(jobs.values()))
        assert not any(job.find("is not private") for job in jobs.values())


def test_a_run_with_a_secret_file_moves_to_the_new_store(tmp_path):
    """As in the recipes for ssh and for two pods, the new store has the run's secret from the start."""
    conf = "--rdzv-conf=policy=policy.yaml,secret_file=/mnt/local/secret"
    torchrun = f"torchrun --nnodes=2:3 --max-restarts=3 --rdzv-backend=lm_resiliency --rdzv-endpoint=host0:29400 {conf}"
    line = f"bash -c 'chmod 600 secret; exec {torchrun} --rdzv-id=run train.py'"
    with separate_hosts(tmp_path, files=QUICK | {"secret": "made up for this test " * 2}) as site:
        story = HostStory(site, run_options=f"--rdzv-endpoint=host0:29400 --rdzv-id=run {conf}")
        hosts = [story.add(name) for name in HOSTS]
        jobs = {host.name: host.run(line) for host in hosts}
        story.wait_protected(standbys=1)
        lose_standby_with_store(story, jobs)

        jobs["host0"] = story.add("host0").run(line)
        site.wait("the standby's return", lambda: story.host("host0").events("agent_parked"))
        story.wait_protected(standbys=1)
        site.finish(list(jobs.values()))
        for name in HOSTS[1:]:
            assert_never_restarted(jobs[name])


def test_another_job_at_the_endpoint_is_left_alone(tmp_path):
    """That job has a vacant place, so its store lets the survivors in."""
    other = "lmres run --id other -- torchrun --nnodes=1:2 --rdzv-backend=c10d --rdzv-endpoint=host0:29400"
    with separate_hosts(tmp_path, files=QUICK) as site:
        story, jobs = start(site, command(options="--policy policy.yaml"))
        lose_standby_with_store(story, jobs)
        other_job = site.add("host0").run(f"{other} --rdzv-conf=last_call_timeout=1 train.py")
        for job in jobs.values():
            job.wait_for("no agent has begun this job in it")
        other_job.wait_step(30)
        site.finish(list(jobs.values()))
        assert other_job.wait_exit() == 0 and not other_job.find("starts over")
        assert not site.events("store_rejoined")
        for job in (*jobs.values(), other_job):
            assert_never_restarted(job)


@pytest.mark.parametrize("returns", [False, True], ids=["lost", "returns"])
def test_replicas_outlive_the_store(tmp_path, returns):
    """A host that returns takes the place of a replica, for which the workers must use the new store."""
    line = command(options="--policy policy.yaml")
    with separate_hosts(tmp_path, files={"policy.yaml": f"{QUICK['policy.yaml']}mode: quorum\n"}) as site:
        jobs = {name: site.add(name).run(line) for name in HOSTS}
        for name in HOSTS[1:]:
            jobs[name].wait_step(30)
        jobs.pop("host0").host.power_off()
        for job in jobs.values():
            job.wait_for(STORELESS)
            job.wait_step(job.steps()[-1] + 20)

        if returns:
            jobs["host0"] = site.add("host0").run(line)
            jobs["host0"].wait_for("(?s)this agent starts over.*is now a standby")
            jobs.pop("host2").host.power_off()
            site.wait("the steps of a new replica", lambda: jobs["host0"].steps()[10:])
        site.stop_program()
        assert [job.wait_exit() for job in jobs.values()] == [0, 0]
        assert len({result for job in jobs.values() for result in job.results()}) == 1
        assert_never_restarted(jobs["host1"])
