"""``lmres.enable`` in the program of its page: it is killed and started again, and ends like a run that was not."""

import os
import random
import re
import select
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from lmres.drill.cluster import free_port
from lmres.enabled.files import LOCK_NAME
from lmres.enabled.reading import RUN_ID, complete_keys
from lmres.gemini.files.layout import run_folder, scan
from tests.contract.gemini.fuse_bucket import bucket
from tests.contract.resume_kit import COMMON, Nursery, Trial
from tests.e2e.kit.mounts import mounted
from tests.support.messages import mentions
from tests.support.waiting import until

PAGE = Path(__file__).parents[3] / "docs" / "enable.md"
RANKS = 2
BOUND_S = 120.0
LAST_SAVES = """
for _ in range(2):
    session._files.wait()
    dist.barrier()
    session.checkpoint()
    optimizer.step()
"""
"""Each rank chooses its own interval, so any number of steps may be incomplete. After these steps, at most one is."""
ENDING = """
import os
from common import finish
finish(model, optimizer, schedule.get_last_lr())
dist.destroy_process_group()
"""


def program(folder: Path, more: str = "") -> Path:
    """Write the program of the page, with the directory and the number of steps from the environment."""
    (text,) = re.findall(r"^```python\n(.*?lmres\.enable.*?)^```", PAGE.read_text(), re.MULTILINE | re.DOTALL)
    for there, here in (('"/scratch/run1"', 'os.environ["PLACE"]'), ("10_000", 'int(os.environ["STEPS"])')):
        assert text.count(there) == 1
        text = text.replace(there, here)
    file = folder / "train.py"
    file.write_text(f"import os\n{text}{more}{ENDING}")
    return file


class Job:
    """The ranks of one start of the program, as a scheduler starts them."""

    def __init__(self, file: Path, place: Path, steps: int) -> None:
        env = {
            **os.environ,
            "PYTHONPATH": f"{COMMON}:{PAGE.parents[2]}",
            "WORLD_SIZE": str(RANKS),
            "MASTER_ADDR": "127.0.0.1",
            "MASTER_PORT": str(free_port()),
            "GLOO_SOCKET_IFNAME": "lo",
            "OMP_NUM_THREADS": "1",
            "PLACE": str(place),
            "STEPS": str(steps),
        }
        self.ranks = [
            subprocess.Popen(
                [sys.executable, str(file)],
                env={**env, "RANK": str(rank)},
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
            )
            for rank in range(RANKS)
        ]

    def signal(self, number: int) -> None:
        for process in self.ranks:
            process.send_signal(number)

    def output(self) -> list[str]:
        return [process.communicate(timeout=BOUND_S)[0] for process in self.ranks]

    def final(self) -> list[str]:
        """Return the last line of each rank."""
        output = self.output()
        assert [process.returncode for process in self.ranks] == [0] * RANKS, output
        return [next(line for line in text.splitlines() if line.startswith("FINAL")) for text in output]


@pytest.fixture(name="start")
def fixture_start(tmp_path: Path) -> Iterator[Callable[[Path, int], Job]]:
    file, jobs = program(tmp_path, LAST_SAVES), []

    def start(place: Path, steps: int = 10**9) -> Job:
        jobs.append(Job(file, place, steps))
        return jobs[-1]

    yield start
    for job in jobs:
        job.signal(signal.SIGKILL)
        job.output()


def newest(place: Path) -> int:
    return max((key.step for key in complete_keys(scan(place, RUN_ID).copies)), default=0)


def stopped_while_writing(job: Job, place: Path) -> bool:
    """Stop all ranks, and let them continue unless one of them is writing a file."""
    job.signal(signal.SIGSTOP)
    if list(run_folder(place, RUN_ID).glob("step-*/.part-*")):
        return True
    job.signal(signal.SIGCONT)
    time.sleep(0.01)
    return False


@pytest.mark.timeout(900)
def test_a_killed_program_ends_like_one_that_was_not(start: Callable[..., Job], tmp_path: Path) -> None:
    place = tmp_path / "states"
    job = start(place)
    until(lambda: newest(place), "a saved step", BOUND_S)
    until(lambda: stopped_while_writing(job, place), "a rank that writes", BOUND_S)
    job.signal(signal.SIGKILL)
    job.output()  # until it has ended, a rank may still complete a step
    before = newest(place)

    job = start(place)
    until(lambda: newest(place) > before, "a later step", BOUND_S)
    time.sleep(random.uniform(0, 0.1))
    for process in random.sample(job.ranks, RANKS):
        process.kill()
    assert mentions(job.output()[0], f"step {before}", "restored")

    steps = newest(place) + 20
    again, clean = start(place, steps), start(tmp_path / "others", steps)
    assert again.final() == clean.final()
    left = [path.name for path in run_folder(place, RUN_ID).rglob(".*")]
    assert left == [LOCK_NAME]
    assert len(list(run_folder(place, RUN_ID).iterdir())) <= 4


def test_a_second_program_waits_although_locks_hold_only_within_a_host(
    start: Callable[..., Job], tmp_path: Path
) -> None:
    server = tmp_path / "server"
    with mounted(server, tmp_path / "a"), mounted(server, tmp_path / "b"):
        first = start(tmp_path / "a")
        until(lambda: newest(server), "a saved step", BOUND_S)
        second = start(tmp_path / "b")
        until(lambda: select.select([second.ranks[0].stdout], [], [], 0)[0], "a message", BOUND_S)
        first.signal(signal.SIGKILL)
        assert "another program" not in first.output()[0]
        before = newest(server)
        until(lambda: newest(server) > before, "a later step", BOUND_S)
        second.signal(signal.SIGKILL)
        assert mentions(second.output()[0], "another program", "waiting", f"step {before}", "restored")


def test_a_lock_that_a_lost_host_has_left_is_taken_over(start: Callable[..., Job], tmp_path: Path) -> None:
    """An NFSv3 server keeps such a lock. Here the host is only suspended, and so can notice the takeover."""
    server = tmp_path / "server"
    with mounted(server, tmp_path / "a", "--multithreaded", "--enable-lock-forwarding"):
        first = start(server)
        saved = until(lambda: newest(server), "a saved step", BOUND_S)
        until(lambda: newest(server) > saved, "a later step", BOUND_S)  # a slow first write would space out the next
        first.signal(signal.SIGSTOP)
        before = newest(server)
        second = start(tmp_path / "a", before + 20)
        assert mentions(second.output()[0], "another program", "waiting", "restored") and newest(server) > before
        first.signal(signal.SIGCONT)
        until(lambda: select.select([first.ranks[0].stdout], [], [], 0)[0], "a message", BOUND_S)
        first.signal(signal.SIGKILL)
        assert mentions(first.output()[0], "another program is now also saving")


def test_a_killed_program_continues_from_a_bucket(
    start: Callable[..., Job], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with bucket(tmp_path / "bucket") as place:
        monkeypatch.setenv("BUCKET", str(place))
        job = start(Path("$BUCKET"))
        until(lambda: newest(place), "a saved step", BOUND_S)
        job.signal(signal.SIGKILL)
        job.output()
        before = newest(place)
        job = start(Path("$BUCKET"), before + 20)
        output = job.output()
        assert [process.returncode for process in job.ranks] == [0] * RANKS, output
        assert mentions(output[0], f"step {before}", "restored") and newest(place) > before


def test_the_same_program_in_an_attached_worker(nursery: Nursery, tmp_path: Path) -> None:
    """Clean, it saves its state in files. Attached, the vault has its state, and it begins at the restored step."""
    env = {"PLACE": str(tmp_path / "states"), "STEPS": "12", "KIT_SESSION": "1"}
    Trial(nursery, tmp_path, str(program(tmp_path)), ranks=RANKS, env=env).is_exact(7)
    assert run_folder(tmp_path / "states", RUN_ID).exists()


@pytest.mark.parametrize(("layout", "copies"), [("ddp", 1), ("drifting", 3), ("writer leaves out", 2)])
def test_replicas_write_their_state_once(nursery: Nursery, tmp_path: Path, layout: str, copies: int) -> None:
    """Ranks that only began alike keep their own states, and so do those whose writer does not save the step."""

    def life(name: str, steps: int) -> list[list[str]]:
        arguments = [layout, str(tmp_path / "states"), str(steps)]
        found = nursery.life("clean", COMMON / "enabled_replicas.py", arguments, tmp_path / name, ranks=3)
        assert found.codes == [0] * 3 and not any("cannot" in text or "failed to" in text for text in found.err), (
            found.err
        )
        return [re.findall(r"^STATE .*", text, re.MULTILINE) for text in found.out]

    first = life("first", 2)
    folder = max(run_folder(tmp_path / "states", RUN_ID).glob("step-*"))
    state_bytes = 4 * 4 * 256 * 256  # a weight, its gradient and its moments
    assert sum(path.stat().st_size for path in folder.iterdir()) // state_bytes == copies
    assert not list(folder.glob(".*"))
    step = 1 if layout == "writer leaves out" else 2
    assert [lines[0] for lines in life("second", 0)] == [lines[step] for lines in first]


def test_ranks_that_do_not_share_the_directory(nursery: Nursery, tmp_path: Path) -> None:
    """Each rank has a working directory of its own."""
    env = {"PLACE": "states", "STEPS": "1"}
    life = nursery.life("clean", program(tmp_path), [], tmp_path, ranks=RANKS, env=env)
    assert life.codes == [3] * RANKS
    assert all("rank 1: " in text and "must share" in text for text in life.err), life.err
