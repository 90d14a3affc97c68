"""A program whose setup refuses all that its own workers leave survives a killed worker and a lost host."""

import pytest

from tests.e2e.kit.host_story import STORE_HOST, HostStory
from tests.e2e.kit.separate_hosts import SHARED, separate_hosts

pytestmark = pytest.mark.timeout(900)

PROGRAM = f"""
import os, pathlib, runpy
from multiprocessing import resource_tracker, shared_memory
import torch

out = pathlib.Path("{SHARED}/out{{}}".format(os.environ["RANK"]))
is_taken = out.exists() and any(out.iterdir())
if is_taken:
    raise ValueError("the output folder is not empty")
out.mkdir(exist_ok=True)
(out / "settings.txt").write_text("lr 0.01")
lock = os.open("train.lock", os.O_CREAT | os.O_EXCL)
memory = shared_memory.SharedMemory("training", create=True, size=8)
resource_tracker.unregister("/training", "shared_memory")
assert not any(memory.buf[:8])
memory.buf[0] = 1
runpy.run_path("train.py", run_name="__main__")
"""


def test_leftovers_cost_one_attempt_once_and_the_standby_needs_none(tmp_path):
    files = {"policy.yaml": "schema_version: 1\nheartbeat.timeout_s: 8\n", "refuses.py": PROGRAM}
    torchrun = f"torchrun --nnodes=3 --rdzv-backend=c10d --rdzv-endpoint={STORE_HOST}:29400"
    with separate_hosts(tmp_path, files=files, is_shared=True) as site:
        story = HostStory(site)
        hosts = [story.add(name) for name in ("host0", "host1", "host2")]
        line = f"lmres run --policy policy.yaml --standbys 1 -- {torchrun} refuses.py"
        jobs = {host.name: host.run(line) for host in hosts}
        story.wait_protected(standbys=1)

        active = story.active()
        jobs[active[1]].kill_worker()
        story.generation += 1
        story.recovers("user_exception", active)
        story.wait_protected(standbys=1)

        lost = story.victim()
        lost.power_off()
        del jobs[lost.name]
        story.replaces(lost, story.standby())
        story.wait_protected()

        site.finish(list(jobs.values()))
        story.assert_no_other_recovery()
