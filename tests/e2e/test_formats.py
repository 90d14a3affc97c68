"""A new job continues from the files that each release has written (``tests/stored``)."""

import json
import os
import random
import subprocess
import sys

import pytest

from tests.e2e.running import clean_end, running
from tests.stored import kit
from tests.stored.make import PROGRAMS, RANKS, STEP, managed, settings

PROGRAM = str(PROGRAMS / "train.py")


def continued(folder, files, *arguments, **env):
    return running(folder, PROGRAM, *arguments, env={"FILES": str(files), **env}, **settings(files))


@pytest.mark.parametrize("arguments", [(), ("own",)], ids=["from the start", "from its own checkpoint"])
@pytest.mark.parametrize("name", kit.NAMES)
def test_a_new_job_continues_from_the_files_of_each_release(tmp_path, name, arguments):
    """The further restart is from a state of the present format."""
    files = kit.unpack(name, tmp_path)
    with continued(tmp_path, files, *arguments, HOLD_AT=str(STEP + 7)) as run:
        run.expected = clean_end((PROGRAM,), RANKS)
        run.cluster.form("a")
        run.wait_held()
        run.kill_worker(random.Random(1))
        run.assert_bitwise()
        first, second = (plan["recovery_step"] for plan in run.cluster.all_events("plan_committed"))
        assert first == STEP < second
        assert run.cluster.all_events("protection_off") == []
        degraded = run.cluster.all_events("resume_degraded")
        assert [(told["to"], told["step"]) for told in degraded] == [("state", STEP)] * (name in kit.WITHOUT_LOOPS)
        assert all("no record of the loops" in told["reason"] for told in degraded)


def test_what_the_first_release_did_not_store_is_named(tmp_path):
    with continued(tmp_path, kit.unpack("f634b89", tmp_path), "more") as run:
        (node,) = run.cluster.form("a")
        assert node.wait_exit() == 0, run.logs()
        (told,) = run.cluster.all_events("resume_degraded")
        assert (told["to"], told["step"]) == ("state", STEP)
        assert "left out the tensors" in told["reason"] and "in batches(loader)" in told["reason"]


def test_what_is_stored_changes_only_with_the_format(tmp_path):
    """If this fails, follow ``tests/stored/README.md``."""
    stored = kit.structure(kit.newest(kit.unpack(kit.PRESENT, tmp_path) / "durable"))
    with continued(tmp_path, tmp_path / "new", STEP_S="0.15") as run:
        (node,) = run.cluster.form("a")
        assert node.wait_exit() == 0, run.logs()
    in_the_loop = sorted((tmp_path / "new").rglob("rank-000000.json"))[-2]  # the newest is of the loop's end
    assert kit.structure(in_the_loop) == stored


def test_enable_continues_from_the_files_of_each_release(tmp_path):
    folders = [kit.unpack(name, tmp_path / name) / "enabled" for name in kit.NAMES if name != "f634b89"]
    command = [sys.executable, PROGRAMS / "enabled.py", tmp_path / "clean", *folders]
    output = subprocess.check_output(command, env={**os.environ, "OMP_NUM_THREADS": "1"}, text=True, timeout=180)
    clean, *others = (line.split(" ", 1) for line in output.splitlines())
    assert clean[0] == "0"
    assert others == [["7", clean[1]]] * len(folders)


def test_a_manager_continues_from_files_without_learning_rates(tmp_path):
    files = kit.unpack("managed/format-4", tmp_path)
    step = json.loads(kit.newest(files).read_bytes())["step"]
    with managed(tmp_path, files) as run:
        run.pid(0), run.pid(1)
        assert min((run.notes(slot)[0]["step"], run.notes(slot)[0]["updates"]) for slot in (0, 1)) == (step + 1,) * 2
        run.stop()
        assert [node.wait_exit() for node in run.agents.nodes.values()] == [0, 0]
        assert run.notes(0)[-1]["digest"] == run.notes(1)[-1]["digest"]
