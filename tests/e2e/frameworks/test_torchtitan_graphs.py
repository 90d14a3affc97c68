"""TorchTitan is protected on the simulated device with its default CUDA graphs."""

import os
import random
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests import environments
from tests.device import kit
from tests.e2e.kit import frameworks
from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.host_story import STORE_HOST, HostStory
from tests.e2e.kit.running import PROGRAMS, Run, clean_end, ends
from tests.e2e.kit.separate_hosts import SHARED, separate_hosts

pytestmark = pytest.mark.timeout(2 * environments.INSTALL_S)

PROGRAM = PROGRAMS / "device" / "graphed_torchtitan.py"
NAN_AT = 7


def python_0_4() -> Path:
    try:
        return environments.build("current_frameworks")
    except environments.Missing as error:
        pytest.skip(str(error))


@contextmanager
def training(folder: Path, python: Path, ranks: int, *options: str, **env: str) -> Iterator[Run]:
    arguments = ("FOLDER/outputs", "--steps=12", *options)
    settings = {"nnodes": "1:1", "nproc": ranks, "python": str(python), "policy": frameworks.COLD, "preload": False}
    with kit.running(folder, PROGRAM, *arguments, env=env, **settings) as run:
        run.cluster.start("a")
        yield run


def assert_resumes_exactly(folder: Path, python: Path, *options: str) -> None:
    with training(folder, python, 2, *options, HOLD_AT="8") as run:
        node = run.cluster.nodes["a"]
        run.wait_step(8)
        wait_until("a safe step", lambda: "the run is protected" in node.log)
        run.kill_worker(random.Random(1))
        run.assert_bitwise()

        assert [event["generation"] for event in node.events("recovery_completed")] == [2]
        # The only repeated step is the one in which the worker was killed, so its hashes may be missing.
        assert all("nothing could be compared" in event["reason"] for event in node.events("resume_degraded")), node.log
        assert run.plan(2)["recovery_step"] > 3, node.log
        assert node.events("checkpoint_captured")[0]["step"] <= 5
        assert "REPLAYS rank 0 0" not in node.log


def assert_nan_is_undone(folder: Path, python: Path, *options: str) -> None:
    with training(folder, python, 1, *options, NAN_AT=str(NAN_AT)) as run:
        run.assert_bitwise()
        assert run.plan(2)["failure_class"] == "bad_numbers", run.logs()
        assert 0 < run.plan(2)["recovery_step"] < NAN_AT


def test_0_3_resumes_exactly(tmp_path: Path) -> None:
    assert_resumes_exactly(tmp_path, frameworks.PYTHON)


def test_0_3_has_its_nan_undone(tmp_path: Path) -> None:
    assert_nan_is_undone(tmp_path, frameworks.PYTHON)


@pytest.mark.parametrize("options", [(), ("--optimizer-graph",)], ids=["one_graph", "two_graphs"])
def test_0_4_resumes_exactly(tmp_path: Path, options: tuple[str, ...]) -> None:
    assert_resumes_exactly(tmp_path, python_0_4(), *options)


def test_0_4_resumes_on_another_host(tmp_path: Path) -> None:
    """A worker is killed, and then the host of rank 0 is lost.

    The steps are slow enough for a snapshot before step 3, which records the graph. So a resume reruns only that step.
    """
    python = python_0_4()
    program = (str(PROGRAM), "outputs", "--steps=12")
    torchrun = f"torchrun --nnodes=3 --rdzv-backend=c10d --rdzv-endpoint={STORE_HOST}:29400"
    line = f"lmres run --policy policy.yaml --standbys 1 -- {torchrun} {' '.join(program)}"
    policy = f"schema_version: 1\nheartbeat.timeout_s: 8\ncheckpoint.interval_steps: 1\n{frameworks.COLD}"
    env = {"PATH": f"{python.parent}:{os.environ['PATH']}", "FINAL_DIR": SHARED}
    env |= {"STEP_S": "1", "HOLD_AT": "6", "HOLD_AGAIN_AT": "10"}
    with separate_hosts(tmp_path, files={"policy.yaml": policy}, is_shared=True) as site:
        story = HostStory(site)
        hosts = [story.add(f"host{number}") for number in range(3)]
        jobs = {host.name: host.run(line, FAKECUDA_ADDRESS=host.address(), **kit.ON_DEVICE, **env) for host in hosts}
        first, second = story.active()

        def wait_held(step: int) -> None:
            jobs[second].wait_for(f"^rank 1 step {step}$", environments.INSTALL_S)
            story.wait_protected(standbys=1)

        wait_held(6)
        (started,) = story.host(second).events("generation_started")
        story.host(second).sh(f"kill -KILL {started['pids'][0]}")
        story.recovers("process_crash", [first, second])

        wait_held(10)
        jobs.pop(first).host.power_off()
        story.replaces(story.host(first), STORE_HOST)
        assert [job.wait_exit() for job in jobs.values()] == [0, 0]
        assert not site.events("resume_degraded")
    assert ends(site.shared) == clean_end((str(PROGRAM), "FOLDER/outputs", "--steps=12"), 2, str(python))


def test_0_4_has_its_assertion_on_the_device_taken_for_a_nan(tmp_path: Path) -> None:
    assert_nan_is_undone(tmp_path, python_0_4())
