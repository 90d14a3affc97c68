"""The agent reads the stacks of a real process without harming it, and tells its work from a deadlock."""

import contextlib
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from lmres.adapters.runtime.stack_file import SIGNAL
from lmres.rendezvous.workers.stacks import StackReader
from lmres.rendezvous.workers.threads import sample_worker
from lmres.scout.hangs.activity import Activity, detect_activity
from tests import environments
from tests.support.repository import ROOT
from tests.support.waiting import BOUND_S, until

PROGRAM = Path(__file__).parents[1] / "programs" / "inspected.py"
LONG_TIMEOUT_MS = 600_000


@contextlib.contextmanager
def inspected(what, python=sys.executable):
    env = {**os.environ, "PYTHONPATH": str(ROOT)}
    with subprocess.Popen([python, PROGRAM, what], env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        try:
            yield child, StackReader(child.pid, SIGNAL, int(child.stdout.readline()))
        finally:
            child.kill()


def sample(child, reader):
    stacks = until(reader.inspect, "the stacks")
    return sample_worker(child.pid, stacks, time.monotonic_ns() // 1_000_000)


@pytest.mark.parametrize(
    ("what", "expected"),
    [
        ("deadlock", None),
        ("deadlock_with_a_far_timeout", None),
        ("endless_sleep", None if sys.version_info >= (3, 11) else Activity.WAITS_FOR_IO),
        ("own_socket", None),
        ("short_sleep", Activity.SLEEPS if sys.version_info >= (3, 11) else Activity.WAITS_FOR_IO),
        ("timed_wait", Activity.SLEEPS),
        ("polling", Activity.RUNS),
        ("network", Activity.WAITS_FOR_IO),
        ("child", Activity.WAITS_FOR_IO),
        ("shared_lock", Activity.WAITS_FOR_IO),
        ("sleeping_thread", Activity.THREAD_WORKS),
        ("computing_child", Activity.CHILD_WORKS),
        ("debugger", Activity.DEBUGGER),
        ("post_mortem", Activity.DEBUGGER),
    ],
)
def test_the_sign_of_work(what, expected):
    with inspected(what) as (child, reader):

        def is_seen_three_times():
            """The program may need a moment to arrive, and shows other signs on its way."""
            samples = [sample(child, reader)]
            for _ in range(3):
                time.sleep(0.15)
                samples.append(sample(child, reader))
                sign = detect_activity(*samples[-2:], phase="user", usual_places=None, long_timeout_ms=LONG_TIMEOUT_MS)
                if sign is not expected:
                    return False
            return any(frame.endswith(f" {what}") for frame in samples[0].main.frames)

        until(is_seen_three_times, f"{expected} in {what}")


def test_a_held_gil_gives_no_stacks_unless_they_are_forced():
    with inspected("holds_the_gil") as (child, reader):
        until(lambda: Path(f"/proc/{child.pid}/syscall").read_text().split()[1:2] == ["0x0"], "it reads its input")
        assert reader.inspect(0.2) is None
        assert reader.inspect(BOUND_S * 100) is None, "the first request is still pending, so this one does not wait"
        assert until(reader.force_main_stack, "the forced stack")[-1].endswith(" holds_the_gil")
        os.write(child.stdin.fileno(), b"!")
        until(lambda: (stacks := reader.inspect()) and " deadlock" in str(stacks.main.frames), "answers again")


@pytest.mark.timeout(1800)
@pytest.mark.parametrize(("version", "inspections"), [("own", 500), ("3.11", 20_000), ("3.13", 20_000)])
def test_inspections_of_busy_threads_neither_crash_nor_deadlock(version, inspections):
    try:
        python = sys.executable if version == "own" else environments.find_python(version)
    except environments.Missing as missing:
        pytest.skip(str(missing))
    with inspected("busy_threads", python) as (child, reader):
        until(lambda: " busy " in " ".join(until(reader.inspect, "the stacks").main.frames), "all threads are busy")
        positions = set()
        for number in range(inspections):
            stacks = reader.inspect(BOUND_S)
            assert stacks is not None, f"no answer to inspection {number}; the exit code is {child.poll()}"
            assert len(stacks.others) >= 2
            positions.add(stacks.main)
        assert child.poll() is None
        assert len(positions) > 1
