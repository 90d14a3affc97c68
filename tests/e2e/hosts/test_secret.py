"""The automatic secret costs no job that plain torchrun would run, and still keeps the hosts' other users out."""

import re
import shlex
from pathlib import Path

import pytest

from lmres.errors import ExitCode
from tests.contract.store.etcd_members import etcd_binary
from tests.e2e.kit.other_user import as_other_user
from tests.e2e.kit.separate_hosts import HOME, SHARED, separate_hosts
from tests.e2e.kit.traffic import encodings_of, recorded_traffic

NOT_PRIVATE = "this run is not private"
RENDEZVOUS = "--rdzv-backend=c10d --rdzv-endpoint=host0:29500 --rdzv-id=mine"
AT_ONCE = "--rdzv-conf=last_call_timeout=1"
WHERE = "--rdzv-endpoint=host0:29500 --rdzv-id=mine"


def test_a_late_host_with_another_home_joins_and_other_users_do_not(tmp_path):
    line = f"lmres run --id mine --policy grow.yaml -- torchrun --nnodes=1:2 {RENDEZVOUS} {AT_ONCE} train.py"
    policy = "schema_version: 1\nrecovery: {grow_after_s: 1}\n"
    with separate_hosts(tmp_path, files={"grow.yaml": policy}) as site:
        hosts = [site.add("host0"), site.add("host1")]
        jobs = [hosts[0].run(line)]
        jobs[0].wait_for("the run is protected")
        assert NOT_PRIVATE not in jobs[0].log
        assert "is denied" in hosts[1].sh(f"lmres status {WHERE} 2>&1", check=False)

        jobs.append(hosts[1].run(line))
        jobs[1].wait_step(1)
        assert jobs[0].steps() == list(range(1, len(jobs[0].steps()) + 1))
        (admitted,) = jobs[0].wait_for(f"{NOT_PRIVATE}, because it has admitted (\\S+),")
        assert admitted == hosts[1].address()

        for host in hosts:
            stranger = shlex.join(as_other_user(host.path("/tmp/stranger"), seen_as=Path("/tmp/stranger")))
            for command in ("status", "stop"):
                output = host.sh(f"{stranger} lmres {command} {WHERE} 2>&1 || echo exit $?")
                assert "is denied" in output and f"exit {int(ExitCode.NO_SUCH_RUN)}" in output, output
            assert host.ask("status")["state"] == "running"
        site.stop_program()
        assert [job.wait_exit() for job in jobs] == [0, 0]
        assert len(set(jobs[0].results() + jobs[1].results())) == 1


STORES = {
    "tcp": "--rdzv-endpoint=host0:29500",
    "etcd": "--rdzv-endpoint='host0:29500;host1:29500;host2:29500' --rdzv-conf=store_type=etcd",
}
COMMANDS = ("status", "stop", "checkpoints export --format dcp --to model")


def usable_nodes(host, where):
    return [node for node in host.ask(f"status {where}")["nodes"] if node["role"] in ("active", "standby")]


def assert_denied(host, where, prefix=""):
    for command in COMMANDS:
        output = host.sh(f"{prefix} lmres {command} {where} 2>&1 || echo exit $?")
        assert "is denied" in output and f"exit {int(ExitCode.NO_SUCH_RUN)}" in output, output
        assert "run commands as its user on one of its hosts" in output and "secret_file=FILE" in output, output


@pytest.mark.parametrize("store", STORES)
def test_a_full_run_admits_nobody_and_a_vacant_place_only_an_agent(tmp_path, store):
    """The hosts share nothing, so all but the first had to ask for the secret. The switch records the traffic."""
    if store == "etcd":
        etcd_binary()
    where = f"{STORES[store]} --rdzv-id=mine"
    launch = f"torchrun --nnodes=2:3 --max-restarts=3 --rdzv-backend=lm_resiliency {STORES[store]} --rdzv-id=mine"

    def line(*conf):
        options = ",".join(("policy=default", f"store_type={store}", *conf))
        return f"{launch} --rdzv-conf={options} train.py"

    with separate_hosts(tmp_path) as site, recorded_traffic(site) as traffic:
        hosts = [site.add(f"host{index}") for index in range(3)]
        jobs = [host.run(line()) for host in hosts]
        site.wait("three agents", lambda: len(site.events("agent_joined")) == 3)
        site.wait("a safe snapshot", lambda: any("the run is protected" in job.log for job in jobs))

        outsider = site.add("outsider")
        agent = outsider.run(line("timeout=6"))
        assert_denied(outsider, where)
        other_user = shlex.join(as_other_user(hosts[1].path("/tmp/stranger"), seen_as=Path("/tmp/stranger")))
        assert_denied(hosts[1], where, other_user)
        other_agent = hosts[1].run(f"{other_user} {line('timeout=6')}")
        assert [agent.wait_exit(), other_agent.wait_exit()] == [ExitCode.BAD_CONFIGURATION] * 2
        assert "the run already has all its hosts" in agent.log and "belongs to another user" in other_agent.log
        assert len(usable_nodes(hosts[1], where)) == 3

        lost = 0 if store == "etcd" else 2  # with etcd, the host that has created the secret
        hosts[lost].power_off()
        site.wait("a vacant place", lambda: len(usable_nodes(hosts[1], where)) == 2)
        assert_denied(outsider, where)
        jobs[lost] = site.add(hosts[lost].name).run(line())
        site.wait("the new host joins", lambda: jobs[lost].host.events("agent_joined"))
        (secret,) = {file.read_bytes().strip() for host in hosts for file in host.path(HOME).rglob("run-secret-*")}
        site.stop_program()
        assert [job.wait_exit() for job in jobs] == [0, 0, 0]

    assert b"LMRES-ASK" in traffic
    readable = (secret, b"/lmres/mine/lease/", b"train.py")
    assert [text for text in readable if any(form in traffic for form in encodings_of(text))] == []


def test_only_hosts_that_the_scheduler_lists_take_a_vacant_place(tmp_path):
    line = (
        "torchrun --nnodes=2 --rdzv-backend=lm_resiliency --rdzv-conf=policy=default,timeout={} " + f"{WHERE} train.py"
    )
    slurm = {"SLURM_JOB_ID": "7", "SLURM_STEP_NODELIST": "host[0-1]"}
    with separate_hosts(tmp_path) as site:
        jobs = [site.add("host0").run(line.format(120), **slurm)]
        unlisted = site.add("outsider").run(line.format(15), **slurm)
        assert unlisted.wait_exit() == ExitCode.BAD_CONFIGURATION and "no host of the scheduler's job" in unlisted.log
        jobs.append(site.add("host1").run(line.format(120), **slurm))
        jobs[1].wait_step(3)
        site.finish(jobs)


def test_a_lighthouse_admits_replicas_of_other_hosts_but_no_other_user(tmp_path):
    program = "import datetime; from lmres.quorum.coordination import LighthouseClient as Client; "
    program += "wait = datetime.timedelta(seconds=20); print(Client('host0:29510', wait).quorum('a', wait).quorum_id)"
    replica = f'python -c "{program}" 2>&1'
    with separate_hosts(tmp_path) as site:
        hosts = [site.add("host0"), site.add("host1")]
        hosts[0].run("lmres lighthouse").wait_for("lighthouse started")
        assert hosts[1].sh(replica).strip() == "1"
        other_user = shlex.join(as_other_user(hosts[0].path("/tmp/stranger"), seen_as=Path("/tmp/stranger")))
        assert "belongs to another user" in hosts[0].sh(f"{other_user} {replica}", check=False)
        assert_denied(site.add("outsider"), "--rdzv-endpoint=host0:29510 --rdzv-id=mine")


def test_a_host_joins_after_the_checkpoint_directory_got_group_permissions(tmp_path):
    line = f"lmres run --checkpoints {SHARED}/files -- torchrun --nnodes=2 {RENDEZVOUS} train.py"
    with separate_hosts(tmp_path, is_shared=True) as site:
        jobs = [site.add(name).run(line) for name in ("host0", "host1")]
        for job in jobs:
            job.wait_step(10)
        site.wait("a safe snapshot", lambda: any("the run is protected" in job.log for job in jobs))
        jobs[0].host.sh(f"chmod -R g+rw {SHARED}")
        jobs[1].host.kill()
        jobs[1] = site.add("host1").run(line)
        site.wait("a recovery", lambda: site.events("recovery_completed"))
        site.finish(jobs)

        logs = "".join(job.log for job in site.jobs)
        assert len(re.findall("the members of the group root can now read the secret", logs)) == 1
        assert NOT_PRIVATE not in logs
