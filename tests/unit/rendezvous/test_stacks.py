"""Frames from the output of ``faulthandler``."""

import faulthandler
import os
import subprocess
import sys
import tempfile

import pytest

from lmres.rendezvous.workers.stacks import parse, read_stacks, sleep_left_ms
from lmres.scout.hangs.report import MAX_STACK_LINES
from lmres.system.stacks import innermost
from tests.waiting import until

TEXT = """Thread 0x00007f0000000001 (most recent call first):
  File "/usr/lib/python3/threading.py", line 320 in wait
  File "/usr/lib/python3/threading.py", line 900 in _bootstrap

Current thread 0x00007f0000000002 (most recent call first):
  File "/home/me/my work/train.py", line 12 in inner
  File "/home/me/my work/train.py", line 40 in main
  File "<string>", line 1 in <module>

Thread 0x00007f0000000003 [name] (most recent call first):
  File "/home/me/other.py", line 3 in run
"""


def test_frames_of_the_current_thread_start_with_the_outermost() -> None:
    assert parse(TEXT) == (
        "<string>:1 <module>",
        "/home/me/my work/train.py:40 main",
        "/home/me/my work/train.py:12 inner",
    )


def test_the_last_of_several_outputs_counts() -> None:
    assert parse(TEXT + "\n" + TEXT.replace("inner", "later"))[-1].endswith("later")


def test_other_text_has_no_frames() -> None:
    assert parse("") == ()
    assert parse(TEXT[: TEXT.index("Current")]) == ()
    assert parse("Current thread 0x1 (most recent call first):\n  <no Python frame>\n") == ()
    assert parse('Current thread 0x1:\n  File "a.py", line 3 i') == ()


def test_only_the_innermost_frames_of_a_deep_stack_are_kept() -> None:
    frames = "\n".join(f'  File "a.py", line {n} in f{n}' for n in range(99))
    found = parse(f"Current thread 0x1 (most recent call first):\n{frames}\n  ...\n")
    assert found[0] == "...", "it is known that frames are missing"
    found = innermost(found, MAX_STACK_LINES)
    assert len(found) == MAX_STACK_LINES
    assert found[-1] == "a.py:0 f0"


def test_the_frame_of_the_program_is_kept_below_any_number_of_ours() -> None:
    ours = '  File "/site-packages/lmres/quorum/manager.py", line 1 in wait\n' * 60
    found = innermost(parse(f'Current thread 0x1:\n{ours}  File "train.py", line 7 in main\n'), MAX_STACK_LINES)
    assert len(found) == MAX_STACK_LINES and found[:2] == ("train.py:7 main", "...")


def test_frames_of_this_interpreter() -> None:
    def spot() -> str:
        with tempfile.TemporaryFile("w+") as file:
            faulthandler.dump_traceback(file=file, all_threads=True)
            file.seek(0)
            return file.read()

    *_, last = parse(spot())
    assert last.endswith(" spot")
    assert last.startswith(__file__)


def test_no_signal_is_sent_to_a_process_without_a_handler() -> None:
    assert read_stacks(os.getpid(), 61, 0, 0.05) == ()
    assert read_stacks(os.getpid(), 0, -1, 0.05) == ()
    assert read_stacks(1 << 30, 61, 0, 0.05) == ()


@pytest.mark.skipif(sys.version_info < (3, 11), reason="time.sleep calls select")
def test_the_end_of_a_sleep_is_known_and_that_of_other_waits_is_not() -> None:
    with subprocess.Popen(
        [sys.executable, "-Sc", "import time; input(); time.sleep(1e6)"], stdin=subprocess.PIPE
    ) as child:
        try:
            assert child.stdin is not None and sleep_left_ms(child.pid) == 0
            os.write(child.stdin.fileno(), b"\n")
            assert until(lambda: sleep_left_ms(child.pid), "the child sleeps") == pytest.approx(1e9, rel=0.01)
        finally:
            child.kill()
    assert sleep_left_ms(child.pid) == 0
