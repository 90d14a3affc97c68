"""Without any option, a run belongs to its owner, and keeps the program's credentials out of its files."""

import json
import os
import random
import secrets
import signal
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from lmres.errors import ExitCode
from tests.contract.store.etcd_members import etcd_binary
from tests.e2e.kit.cluster import WITHOUT_TORCH, cluster, free_port, vaults_of, wait_until
from tests.e2e.kit.commands import lmres
from tests.e2e.kit.endless import tell_to_stop, until_told
from tests.e2e.kit.hosts import GLOO, IN_ORDER, hosts
from tests.e2e.kit.other_user import as_other_user
from tests.e2e.kit.prefixed import WAIT_S, Shell
from tests.e2e.kit.running import PROGRAMS, running

COMMAND = [sys.executable, "-m", "lmres.cli.main"]
NOT_PRIVATE = "this run is not private"


def run(*command, **env):
    done = subprocess.run(command, env=os.environ | env, capture_output=True, text=True, timeout=WAIT_S, check=False)
    return done.returncode, done.stdout + done.stderr


def home(folder, name):
    """Return the variables of a user whose home is a new directory."""
    (folder / name).mkdir(exist_ok=True)
    return {"HOME": str(folder / name), "XDG_STATE_HOME": ""}


@pytest.mark.parametrize(("launcher", "mode"), [(a, b) for a in ("prefix", "torchrun") for b in ("restart", "quorum")])
def test_a_second_user_is_refused_and_the_owner_is_not(tmp_path, launcher, mode):
    stranger = as_other_user(tmp_path / "stranger")
    policy = tmp_path / "stranger" / "policy.yaml"
    policy.write_text(f"schema_version: 1\nmode: {mode}\nworkers: {{preload: true}}\n")
    port = free_port()
    where = [f"--rdzv-endpoint=127.0.0.1:{port}", "--rdzv-id=mine"]
    plain = ["--max-restarts=3", "--rdzv-backend=lm_resiliency", *where, f"--rdzv-conf=policy={policy}"]
    launch = f"torchrun {' '.join(plain)}"
    if launcher == "prefix":
        launch = f"lmres run --id mine --policy {policy} -- torchrun --master-port={port}"

    with Shell(tmp_path / "run", is_forked=True, STEP_S="0.1") as shell:
        owner = shell.start(f"{launch} $P/epochs.py --epochs 10000")
        shell.wait_protected()
        for words in (["status"], ["stop"], ["update"], ["checkpoints", "export", "--to=copy", "--format=dcp"]):
            code, output = run(*stranger, *COMMAND, *words, *where)
            assert code == ExitCode.NO_SUCH_RUN and "is denied" in output and "secret_file=FILE" in output, output
        agent = [sys.executable, "-m", "torch.distributed.run", *plain, str(PROGRAMS / "clock.py")]
        code, output = run(*stranger, *agent)
        assert code == ExitCode.BAD_CONFIGURATION and "secret_file=none" in output, output

        assert shell.ask(f"status {' '.join(where)}")["state"] == "running"
        assert [len(shell.events(name)) for name in ("agent_joined", "plan_committed", "fault_detected")] == [1, 1, 0]
        export = [*COMMAND, "checkpoints", "export", *where, f"--to={tmp_path}/copy", "--format=dcp"]
        assert run(*export)[0] == 0
        assert run(*COMMAND, "stop", "--discard", *where)[0] == 0
        assert owner.wait(WAIT_S) == 77


@pytest.mark.parametrize("store", ["tcp", "etcd"])
def test_containers_with_other_homes_need_a_setting_and_the_error_names_it(tmp_path, store):
    conf = {"store_type": store, **({"etcd_binary": etcd_binary()} if store == "etcd" else {})}
    settings = {"program": [str(PROGRAMS / "clock.py")], "policy": WITHOUT_TORCH}
    with cluster(tmp_path / "first", conf=conf, **settings) as made:
        made.start("a", env=home(tmp_path, "one")).wait_event("agent_joined")
        other = made.start("b", env=home(tmp_path, "two"))
        assert other.wait_exit() == ExitCode.BAD_CONFIGURATION and "secret_file" in other.log
        status = [*COMMAND, "status", f"--rdzv-endpoint={made.endpoint}", f"--rdzv-id={made.run_id}"]
        status.append(f"--store-type={store}")
        assert run(*status, **home(tmp_path, "one"))[0] == 0
        code, output = run(*status, **home(tmp_path, "two"))
        assert code == ExitCode.NO_SUCH_RUN and "secret_file=FILE" in output
        file = tmp_path / "one/.local/state/lmres/secret"
        assert str(file) in made.nodes["a"].log
        assert run(*status, f"--rdzv-conf=secret_file={file}", **home(tmp_path, "two"))[0] == 0

    with cluster(tmp_path / "second", conf={**conf, "secret_file": "none"}, **settings) as made:
        nodes = [made.start(name, env=home(tmp_path, name)) for name in ("one", "two")]
        for node in nodes:
            node.wait_event("generation_started")


@pytest.mark.parametrize("shared", ["home", "checkpoints", "nothing"])
def test_hosts_get_a_secret_if_they_share_a_directory(tmp_path, shared):
    """Each host then recovers a worker from copies on the other, which needs all components to agree on the secret."""
    env = {**until_told(tmp_path), **GLOO}
    with hosts("h1", "h2") as net, cluster(tmp_path / "run", endpoint=f"{net.address('h1')}:29411", env=env) as made:
        homes = {name: home(tmp_path, "home" if shared == "home" else name) for name in net.names}
        conf = IN_ORDER | ({"checkpoints": str(tmp_path / "files")} if shared == "checkpoints" else {})
        for name in net.names:
            made.start(name, prefix=net.prefix(name), conf=conf, env=homes[name]).wait_event("agent_joined")
        first, second = made.nodes.values()
        wait_until("the first snapshot", lambda: "the run is protected" in first.log)
        os.kill(second.worker_pids(1)[0], signal.SIGKILL)
        assert first.wait_event("recovery_completed")["level"] == "exact"

        status = [*net.prefix("h2"), *COMMAND, "status", f"--rdzv-endpoint={made.endpoint}", f"--rdzv-id={made.run_id}"]
        code, output = run(*status, "--json", **homes["h2"])
        assert code == 0 and [node["role"] for node in json.loads(output)["nodes"]] == ["active"] * 2
        assert run(*status, **home(tmp_path, "operator"))[0] == (0 if shared == "nothing" else ExitCode.NO_SUCH_RUN)
        tell_to_stop(made)
        assert [node.wait_exit() for node in (first, second)] == [0, 0]
        assert (first.log + second.log).count(NOT_PRIVATE) == (shared == "nothing")
        made.assert_nothing_left(10)


def test_a_run_whose_secret_was_deleted_still_recovers(tmp_path):
    env = {**home(tmp_path, "home"), "HOLD_AT": "6"}
    with running(tmp_path, "epochs.py", env=env) as made:
        made.cluster.form("a", "b")
        made.wait_held()
        (tmp_path / "home/.local/state/lmres/secret").unlink()
        for vault in vaults_of(made.cluster.nodes["a"]):
            vault.kill()
        made.kill_worker(random.Random(0))
        made.assert_bitwise()


def test_credentials_are_in_nothing_that_lmres_writes_and_may_change_between_jobs(tmp_path):
    made_up = [f"made-up-{secrets.token_hex(8)}" for _ in range(6)]
    config = tmp_path / "config.json"

    def job(number, **settings):
        token, argument, password = made_up[3 * number : 3 * number + 3]
        config.write_text(json.dumps({"database": f"postgres://trainer:{password}@db.invalid/runs"}))
        program = ("credentials.py", "--api-key", argument, f"--config={config}")
        env = {"HUB_TOKEN": token, **settings.pop("env", {})}
        return running(tmp_path / f"job{number}", *program, run_id="mine", env=env, **settings)

    previous_umask = os.umask(0o022)
    try:
        with job(0, env={"STEP_S": "1", "HOLD_AT": "6"}) as first:
            first.kill_when_held("a", "b")
            assert first.cluster.nodes["a"].wait_event("recovery_completed")["level"] == "exact"
            lmres(first.cluster, "stop", "--wait")
            wait_until("the end of both agents", lambda: not first.cluster.living())
        set_aside = first.cluster.folder / "lmres-set-aside"
        unasked = [set_aside, *first.cluster.folder.glob("*/state")]
        modes = {path: stat.S_IMODE(path.stat().st_mode) for top in unasked for path in (top, *top.rglob("*"))}
        assert len(modes) > 10 and {path: oct(mode) for path, mode in modes.items() if mode & 0o077} == {}

        (saved,) = set_aside.iterdir()
        saved.rename(tmp_path / "chosen")
        with job(1, conf={"checkpoints": str(tmp_path / "chosen")}) as second:
            nodes = second.cluster.form("a", "b")
            assert [node.wait_exit() for node in nodes] == [0, 0], second.logs()
            assert second.plan(1)["recovery_step"] >= 6
            incidents = lmres(first.cluster, "incidents", "--events", *(str(node.state_dir) for node in nodes))
        newest = max((tmp_path / "chosen").glob("*/step-*"))
        assert {stat.S_IMODE(path.stat().st_mode) for path in (newest, *newest.iterdir())} == {0o700, 0o600}
    finally:
        os.umask(previous_umask)

    written = {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file() and path != config}
    written[Path("incidents")] = incidents.encode()
    assert [(path, text) for path, data in written.items() for text in made_up if text.encode() in data] == []
