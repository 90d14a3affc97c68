"""The check for leaks finds threads, children and orphans."""

import signal
import subprocess
import sys
import threading

import pytest

from tests.support import leaks


def test_a_thread_that_is_left_fails_once() -> None:
    before, stop = leaks.running(), threading.Event()
    thread = threading.Thread(target=stop.wait, args=(60,), name="forgotten")
    thread.start()
    with pytest.raises(pytest.fail.Exception, match=r"forgotten.*test_first"):
        leaks.fail_if_left(before, {thread.native_id: "test_first"}, grace_s=0)
    leaks.fail_if_left(before, {}, grace_s=0)
    stop.set()
    thread.join(60)


def test_a_child_that_is_left_fails_and_is_killed() -> None:
    before = leaks.running()
    with subprocess.Popen(["sleep", "60"], env={}) as child:
        with pytest.raises(pytest.fail.Exception, match=f"process {child.pid}"):
            leaks.fail_if_left(before, {}, grace_s=0)
        assert child.wait(30) == -signal.SIGKILL


def test_an_orphan_is_found_by_its_mark() -> None:
    before = leaks.running()
    start = "import os, time\nif pid := os.fork(): print(pid)\nelse: os.close(1); time.sleep(60)"
    pid = int(subprocess.check_output([sys.executable, "-S", "-c", start], timeout=30))
    with pytest.raises(pytest.fail.Exception, match=f"process {pid}"):
        leaks.fail_if_left(before, {}, grace_s=0)


def test_what_is_ending_is_waited_for() -> None:
    before = leaks.running()
    with subprocess.Popen(["sleep", "0.05"]) as child:
        leaks.fail_if_left(before, {})
        assert child.wait(30) == 0
