"""No run is lost to an ordinary event: a time limit, an outage, a lock, an import hook, a tracker."""

import contextlib
import http.server
import json
import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest

from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.running import PROGRAMS, clean_end, ends, running
from tests.support.messages import mentions

MODES = pytest.mark.parametrize("mode", ["restart", "quorum"])
CLEAN = ("ordinary.py", "FOLDER")
TRACKERS = str(Path(sys.prefix, "trackers", "bin", "python"))
OFFLINE = {
    **{"WANDB_MODE": "offline", "WANDB_ERROR_REPORTING": "false", "WANDB_CONSOLE": "off", "WANDB_SILENT": "true"},
    **{"MLFLOW_DISABLE_TELEMETRY": "true", "MLFLOW_ALLOW_FILE_STORE": "true"},
}


def job(folder, name, *words, mode="restart", **more):
    policy = f"mode: {mode}\ncheckpoint: {{interval_steps: 2, durable: {{directory: {folder / 'files'}}}}}\n"
    settings = {"nnodes": "2:2", "policy": policy, "run_id": "once", "env": {"STEP_S": "0.02"}} | more
    return running(folder / name, "ordinary.py", str(folder), *words, **settings)


def codes(run):
    nodes = list(run.cluster.nodes.values()) or [run.cluster.start(name) for name in "ab"]
    return [node.wait_exit() for node in nodes]


@MODES
def test_a_chain_of_jobs_that_stop_themselves_makes_each_step_once(tmp_path, mode):
    for number, steps in enumerate([range(1, 8), range(8, 15), range(15, 22), range(22, 25)]):
        with job(tmp_path, str(number), "limit", mode=mode) as run:
            assert codes(run) == [0, 0] and run.printed() == list(steps), run.logs()
            assert mentions(run.cluster.nodes["a"].log, "exited before its last step") == (number < 3)
    assert mode == "quorum" or ends(run.folder) == clean_end(CLEAN, 2)


@contextlib.contextmanager
def server(folder, is_down):
    class Rows(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(503 if is_down() else 200)
            self.end_headers()

        def log_message(self, *_):
            pass

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Rows) as made:
        (folder / "url").write_text(f"http://127.0.0.1:{made.server_port}")
        threading.Thread(target=made.serve_forever, daemon=True).start()
        try:
            yield
        finally:
            made.shutdown()


@MODES
@pytest.mark.parametrize("is_lasting", [False, True], ids=["passes", "lasts"])
def test_an_outage_of_the_data_server_gets_pauses(tmp_path, mode, is_lasting):
    conf = {"join_timeout": "8"} if is_lasting else {}
    with job(tmp_path, "run", "server", mode=mode, max_restarts=1, conf=conf, env={"STEP_S": "0.1"}) as run:

        def is_down():
            return run.steps() >= 5 and (
                is_lasting or "so the restart is delayed by 2 s" not in run.cluster.nodes["a"].log
            )

        with server(tmp_path, is_down):
            assert codes(run) == [75 if is_lasting else 0] * 2, run.logs()
        assert mentions(run.cluster.nodes["a"].log, "a server or a file system", "503")
        assert is_lasting or mode == "quorum" or ends(run.folder) == clean_end(CLEAN, 2)


def test_the_lock_of_an_interrupted_build_is_taken_over(tmp_path):
    with job(tmp_path, "run", "build", imported=("tests.e2e.kit.short_limits",)) as run:
        run.cluster.form("a", "b")
        builder = int(wait_until("a build", lambda: (tmp_path / "begun").exists() and (tmp_path / "begun").read_text()))
        waiting = run.first_node_of(1 - builder)
        wait_until("the log says where", lambda: mentions(waiting.log, "before its first step", "ordinary.py", "build"))
        os.kill(waiting.worker_pids(1)[0], signal.SIGKILL)
        run.reference = CLEAN
        run.assert_bitwise()
        assert run.generation() == 2 and not (tmp_path / "lock").exists()


@pytest.mark.parametrize("words", ["hook", "hook bypass"])
def test_another_import_hook_works_beside_ours(tmp_path, words):
    settings = {"policy": "checkpoint: {interval_steps: 1}\nworkers: {warm: false}\n", "preload": False}
    with job(tmp_path, "run", *words.split(), env={"HOLD_AT": "9"}, is_forked=False, **settings) as run:
        first, _ = run.kill_when_held("a", "b")
        run.reference = CLEAN
        run.assert_bitwise()
        assert run.printed().count(1) == 1 and first.log.count("the hook has run") == 2


@pytest.mark.parametrize(("tracker", "mode"), [("wandb", "restart"), ("mlflow", "restart"), ("mlflow", "quorum")])
def test_a_recovery_and_the_next_job_continue_the_run_in_the_tracker(tmp_path, tracker, mode):
    env = OFFLINE | {f"WANDB_{name}_DIR": str(tmp_path) for name in ("CACHE", "CONFIG", "DATA")}
    with job(
        tmp_path, "first", tracker, "longer", mode=mode, python=TRACKERS, env=env | {"STEP_S": "0.5", "CRAWL_AT": "4"}
    ) as run:
        run.cluster.form("a", "b")
        run.wait_step(5)
        time.sleep(0.5)  # into the step's pause: W&B writes the row of a step only when the next one is logged
        os.kill(run.first_node_of(0).worker_pids(1)[0], signal.SIGKILL)
        wait_until("the recovery", lambda: run.cluster.all_events("recovery_completed"))
        for node in run.cluster.nodes.values():
            os.kill(node.process.pid, signal.SIGTERM)
        assert codes(run) == [143, 143], run.logs()
    with job(tmp_path, "next", tracker, "longer", mode=mode, python=TRACKERS, env=env) as later:
        assert codes(later) == [0, 0] and later.printed(), later.logs()
    found = subprocess.check_output([TRACKERS, PROGRAMS / "tracked.py", tmp_path], env=os.environ | env, timeout=120)
    assert json.loads(found) == [sorted({*run.printed(), *later.printed()})]
