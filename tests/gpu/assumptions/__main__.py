"""Run each check of the part ``assumptions`` in new processes, so that one failure cannot affect the next check.

Those processes run this module too, with the name of a check and a rank as further arguments. A check with several
ranks gets a process group. Checks assert the order of events, never a duration.
"""

import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

import torch
import torch.distributed as dist

from lmres.scout.evidence import ABORT_TYPE, abort_message, classify_exception
from tests.gpu.assumptions import collectives, errors, failures, kernels, launch_queue, recorder, streams
from tests.gpu.part import Options, count_gpus, device_of, options, row

TIMEOUT_S = 120.0


@dataclass(frozen=True)
class Check:
    """``run`` raises if its assumption is false. With NCCL, each rank needs a GPU of its own.

    With ``aborts``, rank 0 must be aborted, with a message that points to another rank or to the network.
    """

    run: Callable[[], None]
    ranks: int = 1
    backend: str = "nccl"
    needs_real_gpu: bool = False
    env: Mapping[str, str] = field(default_factory=dict)
    aborts: bool = False


CHECKS = (
    Check(streams.event_query_does_not_block),
    Check(streams.copy_to_pinned_memory_does_not_block),
    Check(streams.copy_to_registered_memory_does_not_block),
    Check(launch_queue.full_queue_blocks_launch_and_releases_gil),
    Check(launch_queue.event_query_works_during_blocked_launch),
    Check(launch_queue.signal_handler_runs_after_blocked_launch, needs_real_gpu=True),
    Check(collectives.collective_returns_before_peer_joins, ranks=2),
    Check(collectives.event_after_collective_waits_for_peer, ranks=2),
    Check(collectives.fsdp2_writes_shards_on_current_stream, ranks=2),
    Check(recorder.recorder_completes_entries_without_further_launches, ranks=2),
    Check(recorder.cpu_collectives_take_no_numbers_of_the_gpu, ranks=2, backend="cpu:gloo,cuda:nccl"),
    Check(
        recorder.blocking_wait_keeps_the_counters_or_the_recorder_is_refused,
        ranks=2,
        env={"TORCH_NCCL_BLOCKING_WAIT": "1"},
    ),
    Check(recorder.batch_of_sends_is_pending_and_no_collective, ranks=2),
    Check(recorder.only_the_waiting_gpu_has_started, ranks=2),
    Check(recorder.launch_marks_run_no_python_and_allow_graphs, ranks=2),
    Check(failures.abort_after_timeout_blames_no_reporter, ranks=2, env=failures.SHORT_DUMP, aborts=True),
    Check(
        failures.abort_after_network_error_blames_no_reporter,
        ranks=2,
        needs_real_gpu=True,
        env=failures.OVER_SOCKETS,
        aborts=True,
    ),
    Check(failures.error_is_published_before_kernels_are_aborted, ranks=2, env=failures.ONLY_ABORTS_KERNELS),
    Check(failures.replicas_connect_at_first_launch_and_can_abort, ranks=2),
    Check(failures.launch_that_connects_ends_at_its_timeout, ranks=2),
    Check(failures.abort_waits_for_a_busy_gpu, ranks=2),
    Check(failures.pair_check_runs_on_each_gpu, ranks=2),
    Check(kernels.backward_runs_in_autograd_thread),
    Check(kernels.overwritten_graph_output_raises, needs_real_gpu=True),
    Check(kernels.cudnn_benchmark_outputs_are_near, ranks=2, backend="gloo", needs_real_gpu=True),
    Check(errors.failed_registration_is_recoverable),
    Check(errors.stream_query_repeats_device_assert),
)


def run_rank(given: Options, name: str, rank: int) -> None:
    (check,) = (each for each in CHECKS if each.run.__name__ == name)
    device_of(given)
    torch.cuda.set_device(rank % torch.cuda.device_count())
    if check.ranks > 1:
        store = f"file://{given.folder / name}.store"
        dist.init_process_group(check.backend, init_method=store, rank=rank, world_size=check.ranks)
    check.run()
    if check.ranks > 1:
        dist.barrier()
        dist.destroy_process_group()


def run_check(check: Check) -> str:
    """Return why the check has failed, or "" if it has passed. Tracebacks go to stderr."""
    if not check.aborts:
        return run_ranks(check, None, expected_code=0)
    with tempfile.TemporaryFile("w+", errors="replace") as log:
        problem = run_ranks(check, log.fileno(), expected_code=-signal.SIGABRT)
        log.seek(0)
        output = log.read()
    message = abort_message(output)
    if problem or not message or classify_exception(type_name=ABORT_TYPE, message=message).weight != "secondary":
        sys.stderr.write(output)
        return problem or f"the message of the abort was read as {message!r}"
    return ""


def run_ranks(check: Check, stderr: int | None, *, expected_code: int) -> str:
    """Return what went wrong, or "". If ``expected_code`` is not 0, the check is over when rank 0 ends with it."""
    command = [sys.executable, "-m", __package__, sys.argv[1], check.run.__name__]
    env = {**os.environ, "NCCL_SOCKET_IFNAME": "lo", "GLOO_SOCKET_IFNAME": "lo", **check.env}
    processes = [subprocess.Popen([*command, str(rank)], env=env, stderr=stderr) for rank in range(check.ranks)]
    deadline_s = time.monotonic() + TIMEOUT_S
    try:
        while time.monotonic() < deadline_s:
            exit_codes = [process.poll() for process in processes]
            if exit_codes[0] == expected_code and (expected_code or set(exit_codes) == {0}):
                return ""
            if any(exit_codes) or None not in exit_codes:
                return f"the exit codes of the ranks are {exit_codes}"
            time.sleep(0.1)
        return f"no result within {TIMEOUT_S:g} s"
    finally:
        for process in processes:
            process.kill()
            process.wait(30)


def main() -> int:
    given = options()
    if len(sys.argv) > 2:
        run_rank(given, name=sys.argv[2], rank=int(sys.argv[3]))
        return 0
    gpus = count_gpus(given)
    has_failed = False
    for check in CHECKS:
        if check.needs_real_gpu and given.simulated:
            result = "needs a real GPU"
        elif "nccl" in check.backend and check.ranks > gpus:
            result = f"needs {check.ranks} GPUs"
        elif problem := run_check(check):
            result = f"FAILED: {problem}"
            has_failed = True
        else:
            result = "yes"
        row(check.run.__name__, result)
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
