"""Signs of work that need a GPU or a collective.

``tests/contract/rendezvous/test_stack_inspection.py`` has those of real processes.
"""

from dataclasses import replace

import pytest

from lmres.scout.hangs.activity import Activity, ThreadSample, WorkerSample, detect_activity
from lmres.scout.hangs.places import ANY_LINE, checksums
from lmres.scout.hangs.thread_stacks import ThreadStack

READS_LOSS = ("train.py:7 main",)
OTHER_BRANCH = ("train.py:9 main",)
EVALUATES = ("train.py:7 main", "train.py:2 evaluate")
IN_ENGINE = ("train.py:7 main", "/site-packages/torch/autograd/graph.py:800 _engine_run_backward")
TRACKER = ("tracker.py:3 read",)
USUAL = checksums([("train.py", 7, "main"), ("train.py", ANY_LINE, "main")], [TRACKER])


def thread(frames=None, *, name="", thread_id=2, **fields):
    stack = None if frames is None else ThreadStack(frames=frames, name=name)
    return ThreadSample(thread_id=thread_id, stack=stack, **fields)


def sign(main, *others, phase="user", uses_gpu=False):
    """The counters of the threads are what they have gained in five seconds."""
    now = WorkerSample(at_ms=5_000, main=main, others=others, uses_gpu=uses_gpu)
    zeroed = [replace(each, cpu_ms=0, page_faults=0, wakeups=0, io_bytes=0) for each in (main, *others)]
    before = replace(now, at_ms=0, main=zeroed[0], others=tuple(zeroed[1:]))
    return detect_activity(before, now, phase=phase, usual_places=USUAL, long_timeout_ms=600_000)


def test_only_a_usual_place_is_a_deadlock():
    assert sign(thread(READS_LOSS, wait="lock")) is None
    assert sign(thread(OTHER_BRANCH, wait="lock")) is None
    assert sign(thread(EVALUATES, wait="lock")) is Activity.RARE_PLACE
    assert sign(thread(READS_LOSS, wait="unknown")) is Activity.NOT_INSPECTED


def test_a_program_under_debugpy_is_in_a_debugger_only_while_it_is_stopped():
    launched = ("/pydevd/pydevd.py:3717 main", *READS_LOSS)
    stopped = (*launched, "/pydevd/pydevd.py:2280 do_wait_suspend", "/lib/threading.py:331 wait")
    assert sign(thread(stopped, wait="lock", wakeups=25)) is Activity.DEBUGGER
    assert sign(thread(launched, wait="running")) is Activity.RUNS


def test_a_host_that_spins_on_its_gpu_does_no_work():
    spins = thread(READS_LOSS, wait="running", cpu_ms=5_000)
    assert sign(spins, thread(cpu_ms=5_000), uses_gpu=True) is None
    assert sign(spins) is Activity.RUNS
    assert sign(replace(spins, page_faults=1_000), uses_gpu=True) is Activity.RUNS
    assert sign(thread(OTHER_BRANCH, wait="running", cpu_ms=5_000), uses_gpu=True) is Activity.RUNS


def test_a_compilation_in_the_thread_of_autograd_is_work():
    compiles = thread(("/site-packages/torch/_inductor/compile_fx.py:1 compile",), thread_id=0)
    in_our_hook = thread(("/site-packages/lmres/adapters/detectors/watch/collectives.py:1 kernel",), thread_id=0)
    assert sign(thread(READS_LOSS, wait="lock"), compiles, phase="backward", uses_gpu=True) is Activity.THREAD_WORKS
    assert sign(thread(READS_LOSS, wait="lock"), in_our_hook, phase="backward", uses_gpu=True) is None


def test_idle_threads_do_not_hide_a_deadlock():
    blocked = thread(READS_LOSS, wait="lock")
    assert sign(blocked, thread(TRACKER, name="tracker", wait="external", wakeups=5, io_bytes=300)) is None
    assert sign(blocked, thread(EVALUATES, name="lmres-vault", wait="running", cpu_ms=5_000)) is None
    assert sign(blocked, thread(EVALUATES, name="prefetch", wait="external")) is Activity.THREAD_WORKS


@pytest.mark.parametrize(("phase", "frames"), [("collective", EVALUATES), ("backward", IN_ENGINE)])
def test_only_the_backend_helps_a_collective(phase, frames):
    waits = thread(frames, wait="lock", wait_left_ms=100_000)
    assert sign(waits, thread(EVALUATES, name="logger", wait="running", cpu_ms=5_000), phase=phase) is None
    assert sign(waits, thread(io_bytes=1 << 20), phase=phase) is Activity.TRANSFERS
