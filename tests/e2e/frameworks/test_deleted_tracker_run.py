"""A job continues its training although the user has deleted its run in the tracker.

The clients are the real ones. For W&B, a small server on loopback answers as the service does for a deleted run.
"""

import contextlib
import http.server
import json
import shutil
import sys
import threading
from pathlib import Path

import pytest

from tests.e2e.kit.running import running

TRACKERS = str(Path(sys.prefix, "trackers", "bin", "python"))


@contextlib.contextmanager
def wandb_server(runs, deleted):
    """Yield the server's URL. It adds the id of each run that it accepts to ``runs``."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            body = self.rfile.read(int(self.headers["Content-Length"]))
            status = 200
            answer = {"data": {"viewer": {"id": "1", "entity": "team", "username": "user"}}}
            if b"upsertBucket" in body:
                name = json.loads(body)["variables"].get("name")
                project = {"id": "1", "name": "tests", "entity": {"id": "1", "name": "team"}}
                bucket = {"id": "1", "name": name, "displayName": name, "project": project}
                answer = {"data": {"upsertBucket": {"bucket": bucket, "inserted": True}}}
                if name in deleted:
                    status = 409
                    answer = {"errors": [{"message": f"run {name} was previously created and deleted"}]}
                elif name:
                    runs.add(name)
            self.send_response(status)
            self.end_headers()
            self.wfile.write(json.dumps(answer).encode())

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


@pytest.mark.timeout(600)
@pytest.mark.parametrize("tracker", ["wandb", "mlflow"])
def test_the_next_job_begins_a_new_run_in_the_tracker(tmp_path, tracker):
    runs = set()
    deleted = set()
    policy = f"checkpoint: {{interval_steps: 2, durable: {{directory: {tmp_path / 'files'}}}}}\n"
    with wandb_server(runs, deleted) as url:
        env = {f"WANDB_{name}_DIR": str(tmp_path) for name in ("CACHE", "CONFIG", "DATA")}
        env |= {"WANDB_BASE_URL": url, "WANDB_API_KEY": "0" * 40, "WANDB_INIT_TIMEOUT": "15", "WANDB_CONSOLE": "off"}
        env |= {"WANDB_ERROR_REPORTING": "false", "WANDB_X_DISABLE_STATS": "true", "WANDB_X_DISABLE_META": "true"}
        env |= {"WANDB_X_DISABLE_MACHINE_INFO": "true", "STEP_S": "0.02"}
        env |= {"MLFLOW_DISABLE_TELEMETRY": "true", "MLFLOW_ALLOW_FILE_STORE": "true"}
        settings = {"nnodes": "1:1", "policy": policy, "run_id": "once", "env": env, "python": TRACKERS}
        for number, steps in enumerate([range(1, 8), range(8, 15)]):
            with running(tmp_path / str(number), "ordinary.py", str(tmp_path), "limit", tracker, **settings) as run:
                node = run.cluster.start("a")
                assert node.wait_exit(240) == 0 and run.printed() == list(steps), run.logs()
            for params in list(tmp_path.glob("mlruns/0/*/params")):
                runs.add(params.parent.name)
                shutil.rmtree(params.parent)
            deleted.update(runs)
            (tmp_path / "late").unlink(missing_ok=True)
    assert len(runs) == 2 and "starting a new run" in node.log
