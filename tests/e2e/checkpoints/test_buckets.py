"""Jobs whose files are in a real S3 server, which fails in each way. Each job has new state folders."""

import re
import signal
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from lmres.drill.cluster import C10D, ClusterError
from lmres.enabled.reading import RUN_ID
from lmres.gemini.files.layout import scan
from lmres.gemini.protocol.inventory import complete_checkpoints
from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.files import assert_continues, assert_refuses
from tests.e2e.kit.running import Run, running
from tests.support.s3_proxy import Gate, gate_before
from tests.support.s3_server import (
    SECRET,
    S3Server,
    fixture_server,  # noqa: F401
)

PROGRAM = "permitted.py"
LAST_STEP, INTERVAL = 25, 2
WORDS = {
    "killed": "cannot be reached",
    "busy": "is throttling requests",
    "full": "free space",
}
"""For each fault, what its message must say."""


@dataclass
class Store:
    """A directory in the server, and the jobs that use it."""

    server: S3Server
    gate: Gate
    directory: str
    folder: Path

    def complete(self) -> list[int]:
        """Return the steps that all ranks have in files, newest first."""
        return [key.step for key in complete_checkpoints(scan(self.directory, RUN_ID).copies)]

    def wait_complete(self, step: int) -> int:
        """Return the first step from this one on that is in files. A busy host does not capture each step."""
        return min(wait_until(f"the files of step {step}", lambda: [each for each in self.complete() if each >= step]))

    def permit(self, step: int) -> None:
        (self.folder / "next").write_text(str(step))
        (self.folder / "next").replace(self.folder / "permit")

    def train(self, run: Run, step: int = 0, fault: str = "") -> int:
        """Let the job train up to this step, or else until a write begins, while the store has this fault. Return the
        last step that it has begun to write."""
        before = self.gate.step
        if fault == "killed":
            self.gate.hold("^PUT .*partNumber=1")
        elif fault == "busy":
            self.gate.busy = r"^PUT .*rank-000001\.json"  # so rank 0 writes its half of each step
        elif fault == "full":
            self.server.start(is_full=True)
        if step:
            self.permit(step)
            run.wait_step(step)  # also while an upload is held
        while not step and self.gate.step == before:  # a busy host leaves out a capture or a write
            assert run.steps() + INTERVAL < LAST_STEP, f"no write has begun\n{run.logs()}"
            self.permit(following := run.steps() + INTERVAL)
            run.wait_step(following)
            with suppress(ClusterError):
                wait_until("a write", lambda: self.gate.step > before, 5)
        if fault == "killed":
            assert self.gate.holds.wait(120), "no part was uploaded"
            self.server.kill()
            self.gate.release()
        return self.gate.step

    def mend(self) -> None:
        if not self.server.is_healthy:
            self.server.start()
        self.gate.busy = None

    @contextmanager
    def job(self, name: str, until: int = LAST_STEP, *, enable: bool = False, **env: str) -> Iterator[Run]:
        """Start two hosts. ``enable``: under plain torchrun. At the end, no file of the job has a secret key."""
        self.permit(until)
        durable = f'{{directory: "{self.directory}", interval_steps: {INTERVAL}, keep: 2}}'
        settings: dict[str, Any] = {
            "policy": None if enable else f"checkpoint: {{durable: {durable}}}\ndetection: {{enabled: false}}\n",
            "env": {"PERMIT": str(self.folder / "permit"), **env},
            "max_restarts": 0,
        }
        arguments = [self.directory] * enable
        with running(self.folder / name, PROGRAM, *arguments, nnodes="2:2", run_id=RUN_ID, **settings) as run:
            run.reference = (PROGRAM,)
            for node in "ab":
                run.cluster.start(node, args={**C10D, "--local-addr": "127.0.0.1"} if enable else None)
            yield run
        secret = env.get("AWS_SECRET_ACCESS_KEY", SECRET).encode()
        files = [path for path in (self.folder / name).rglob("*") if path.is_file()]
        assert files and not [path for path in files if secret in path.read_bytes()]

    def assert_no_secret(self) -> None:
        client = self.server.client
        objects = client.list_objects_v2(Bucket="bucket", Prefix=self.directory.rpartition("/")[2])["Contents"]
        for found in objects:
            assert SECRET.encode() not in client.get_object(Bucket="bucket", Key=found["Key"])["Body"].read()


@pytest.fixture
def store(server: S3Server, tmp_path: Path) -> Iterator[Store]:
    if not server.is_healthy:
        server.start()
    with gate_before(server) as gate:
        yield Store(server, gate, server.directory(), tmp_path)


def kill(run: Run) -> None:
    for node in run.cluster.living():
        node.kill_node()


def messages(run: Run, words: str) -> list[int]:
    """Return for each host how many lines of its output have these words."""
    return [sum(words in line for line in node.log_lines()) for node in run.cluster.nodes.values()]


def restored(run: Run) -> list[int]:
    """Return the steps that ``lmres.enable`` has restored."""
    logs = "".join(node.log for node in run.cluster.nodes.values())
    return [int(step) for step in re.findall(r"restored the checkpoint of step (\d+)", logs)]


def test_a_job_that_is_stopped_continues_on_empty_hosts(store: Store) -> None:
    with store.job("first", 0) as run:
        store.wait_complete(store.train(run))
        for node in run.active():
            node.signal(signal.SIGTERM)
        store.permit(LAST_STEP - 1)
        for node in run.cluster.nodes.values():
            node.wait_exit()
        step = store.complete()[0]
        assert step >= run.steps() - 1, run.logs()
    with store.job("second") as run:
        assert_continues(run, step)
    store.assert_no_secret()


@pytest.mark.timeout(900)
@pytest.mark.parametrize("fault", WORDS)
def test_training_goes_on_while_the_store_fails(store: Store, fault: str) -> None:
    with store.job("first", 0) as run:
        step = store.wait_complete(store.train(run))
        store.train(run, fault=fault)
        wait_until("the message", lambda: any(messages(run, WORDS[fault])))
        store.mend()
        assert store.complete()[0] == step
        step = store.wait_complete(store.train(run))
        assert sum(messages(run, WORDS[fault])) == 1, run.logs()

        store.train(run, fault=fault)
        wait_until("the message of the second outage", lambda: sum(messages(run, WORDS[fault])) == 2)
        assert run.generation() == 1
        assert not any(messages(run, "Traceback")), run.logs()
        kill(run)
    if fault != "full":  # a new job continues from a full store
        store.mend()
    with store.job("second") as run:
        assert_continues(run, step)


def test_a_job_waits_for_a_store_that_is_absent(store: Store) -> None:
    with store.job("first", 0) as run:
        step = store.wait_complete(store.train(run))
        kill(run)
    store.server.kill()
    with store.job("second") as run:
        wait_until("the message", lambda: any(messages(run, "cannot be reached")))
        assert not run.cluster.all_events("plan_committed")
        store.server.start()
        assert_continues(run, step)


def test_a_second_job_with_the_same_id_is_refused(store: Store) -> None:
    with store.job("first", 0) as run:
        store.wait_complete(store.train(run))
        with store.job("second", run.steps()) as second:
            assert_refuses(second, 64, "another job is training")
        store.permit(LAST_STEP)
        run.assert_bitwise()


def test_a_job_whose_login_is_refused_does_not_start(store: Store) -> None:
    with store.job("first", AWS_SECRET_ACCESS_KEY="a-wrong-secret") as run:
        assert_refuses(run, 64, "s3://bucket denied access", "AWS_SECRET_ACCESS_KEY")


# -- lmres.enable


def test_enable_continues_after_the_server_was_killed_in_an_upload(store: Store) -> None:
    with store.job("first", 4, enable=True) as run:
        store.wait_complete(1)  # step 5 would be skipped while this write is slow
        store.train(run, 5)
        store.wait_complete(5)
        store.train(run, 22, "killed")
        wait_until("the message", lambda: any(messages(run, WORDS["killed"])))
        store.train(run, 24)
        assert max(messages(run, WORDS["killed"])) == 1, run.logs()
        kill(run)
    store.mend()
    store.gate.busy = ""
    with store.job("second", enable=True, AWS_ENDPOINT_URL=f"http://localhost:{store.gate.server_port}") as run:
        wait_until("the message", lambda: any(messages(run, "retrying, because it may hold a checkpoint")))
        store.mend()
        run.assert_bitwise()
        assert restored(run) == [5]
    assert store.complete()[0] == LAST_STEP  # it was written, and the server's name resolved, at the program's exit
    store.assert_no_secret()
