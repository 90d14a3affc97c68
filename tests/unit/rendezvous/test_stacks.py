"""Frames from the output of ``faulthandler``, and processes that offer no stacks."""

import faulthandler
import os
import tempfile

from lmres.rendezvous.workers.stacks import StackReader, parse_faulthandler
from lmres.scout.hangs.report import MAX_STACK_LINES
from lmres.system.stacks import truncate_stack

HEADER = "Stack (most recent call first):\n"
TEXT = f"""{HEADER}  File "/home/me/my work/train.py", line 12 in inner
  File "/home/me/my work/train.py", line 40 in main
  File "<string>", line 1 in <module>
"""


def test_frames_start_with_the_outermost() -> None:
    assert parse_faulthandler(TEXT) == (
        "<string>:1 <module>",
        "/home/me/my work/train.py:40 main",
        "/home/me/my work/train.py:12 inner",
    )


def test_the_last_of_several_outputs_counts() -> None:
    later = TEXT.replace("inner", "later")
    assert parse_faulthandler(TEXT + later) == parse_faulthandler(later)


def test_other_text_has_no_frames() -> None:
    assert parse_faulthandler("") == ()
    assert parse_faulthandler(f"{HEADER}  <no Python frame>\n") == ()
    assert parse_faulthandler(f'{HEADER}  File "a.py", line 3 i') == ()


def test_only_the_innermost_frames_of_a_deep_stack_are_kept() -> None:
    frames = "\n".join(f'  File "a.py", line {n} in f{n}' for n in range(99))
    found = parse_faulthandler(f"{HEADER}{frames}\n  ...\n")
    assert found[0] == "...", "it is known that frames are missing"
    found = truncate_stack(found, MAX_STACK_LINES)
    assert len(found) == MAX_STACK_LINES
    assert found[-1] == "a.py:0 f0"


def test_the_frame_of_the_program_is_kept_below_any_number_of_ours() -> None:
    ours = '  File "/site-packages/lmres/quorum/manager.py", line 1 in wait\n' * 60
    found = truncate_stack(parse_faulthandler(f'{HEADER}{ours}  File "train.py", line 7 in main\n'), MAX_STACK_LINES)
    assert len(found) == MAX_STACK_LINES and found[:2] == ("train.py:7 main", "...")


def test_frames_of_this_interpreter() -> None:
    def spot() -> str:
        with tempfile.TemporaryFile("w+") as file:
            faulthandler.dump_traceback(file=file, all_threads=False)
            file.seek(0)
            return file.read()

    *_, last = parse_faulthandler(spot())
    assert last.endswith(" spot")
    assert last.startswith(__file__)


def test_no_signal_is_sent_to_a_process_that_offers_no_stacks() -> None:
    for reader in (StackReader(os.getpid(), 61, 0), StackReader(os.getpid(), 0, -1), StackReader(1 << 30, 61, 0)):
        assert reader.inspect(0.05) is None
        assert reader.force_main_stack(0.05) == ()
