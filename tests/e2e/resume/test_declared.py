"""The guide's own trainer survives each kind of fault on the core alone, without the layer for unchanged programs."""

import json
import signal
from contextlib import contextmanager

import pytest

from tests.device.kit import ON_DEVICE
from tests.device.needs import why_no_device
from tests.e2e.kit.cluster import signal_all
from tests.e2e.kit.frameworks import PYTHON
from tests.e2e.kit.running import clean_end, ends, running
from tests.stories.story import PROMPT_STATUS, Story

IMPORTED = (PROMPT_STATUS, "tests.e2e.kit.core_only", "torchdata.stateful_dataloader")


@contextmanager
def job(folder, files, program):
    durable = json.dumps({"directory": str(files), "interval_steps": 1000})
    policy = f"workers: {{resume: declared, code: disk}}\ncheckpoint: {{durable: {durable}}}\n"
    policy += "recovery: {node_strikes: 9}\n"
    settings = {"python": str(PYTHON), "imported": IMPORTED, "run_id": "chain", "max_restarts": 9}
    with running(folder, *program, policy=policy, env={"STEP_S": "0.2"}, **settings) as run:
        yield Story(run.cluster, run.reference, run.folder)


@pytest.mark.parametrize("device", ["cpu", "gpu"])
@pytest.mark.parametrize("layout", ["fsdp2", "ddp"])
def test_a_killed_worker_a_nan_a_lost_host_and_a_preemption(tmp_path, monkeypatch, layout, device):
    if device == "gpu":
        if reason := why_no_device():
            pytest.skip(reason)
        for name, value in {**ON_DEVICE, "FAKECUDA_SEED": "1", "FAKECUDA_NOISE": "0"}.items():
            monkeypatch.setenv(name, value)
    # An epoch has three batches, so some resumes begin a new one.
    program = ("own_trainer.py", "--steps=120", "--characters=6500", *["--ddp"] * (layout == "ddp"))

    with job(tmp_path / "first", tmp_path / "files", program) as first:
        a, b, s = first.begin("a", "b", "s")
        first.signal_worker(b)
        first.recovers("process_crash", "ab")
        first.plant("1 nan")
        first.recovers("bad_numbers", "ab")
        a.kill_node()
        first.recovers("node_lost", "sb")
        signal_all([b, s], signal.SIGTERM)
        assert [b.wait_exit(), s.wait_exit()] == [1, 1] and not ends(first.folder)

    with job(tmp_path / "next", tmp_path / "files", program) as second:
        nodes = second.begin("a", "b")
        assert second.plan(1)["recovery_step"] >= first.safe_step
        second.plant("stop")
        assert [node.wait_exit() for node in nodes] == [0, 0]
        assert max(second.in_files(str(tmp_path / "files"))) == 120 and "Traceback" not in second.logs()
        clean = clean_end.__wrapped__(program, 2, str(PYTHON), IMPORTED)  # the cache does not know the device
        assert ends(second.folder) == clean
        assert ("cuda" in ends(second.folder)[0]) == (device == "gpu")

    seen = {line for path in tmp_path.glob("*/final/seen-*") for line in path.read_text().splitlines()}
    assert [json.loads(line) for line in seen] == [{"traced": False, "patched": [], "layer": []}]
