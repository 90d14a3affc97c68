"""A new job continues from the files of earlier releases.

``tests/contract/adapters/test_formats.py`` has all of them.
"""

import json
import os
import subprocess
import sys

from tests.stored import kit
from tests.stored.make import PROGRAMS, STEP, managed


def test_what_the_first_release_did_not_store_is_named(tmp_path):
    with kit.continued(tmp_path, kit.unpack("f634b89", tmp_path), "more") as run:
        (node,) = run.cluster.form("a")
        assert node.wait_exit() == 0, run.logs()
        (told,) = run.cluster.all_events("resume_degraded")
        assert (told["to"], told["step"]) == ("state", STEP)
        assert "omitted tensors" in told["reason"] and "in batches(loader)" in told["reason"]


def test_what_is_stored_changes_only_with_the_format(tmp_path):
    """If this fails, follow ``tests/stored/README.md``."""
    stored = kit.structure(kit.newest(kit.unpack(kit.PRESENT, tmp_path) / "durable"))
    with kit.continued(tmp_path, tmp_path / "new", STEP_S="0.15") as run:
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
