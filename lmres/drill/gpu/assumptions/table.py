"""The assumptions, what depends on each, and how its check is run. This module does not import torch."""

from collections.abc import Mapping
from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class Assumption:
    """An assumption about the hardware.

    Attributes:
        module: The module of this package that has the check.
        statement: What is assumed.
        consequence: What a job risks if the assumption is false.
        ranks: The number of processes. Several get a process group, and with NCCL each needs its own GPU.
        needs: The assumptions on which the check itself relies. If one is false, the check says nothing.
        env: Further environment variables of the processes.
        aborts: Whether rank 0 must be aborted, with a message that points to another rank or to the network.
    """

    module: str
    statement: str
    consequence: str
    ranks: int = 1
    backend: str = "nccl"
    needs: tuple[str, ...] = ("event_query_does_not_block",)
    env: Mapping[str, str] = field(default_factory=dict)
    aborts: bool = False


_STALLS = "snapshots would make training wait for the GPU"
_WRONG_HOST = "a hang or a network error could be blamed on the wrong node; set detection.action: report"
_NO_QUORUM = "mode: quorum could hang when a replica is lost; set quorum.backend: gloo"
_BLOCKED_LAUNCH = ("event_query_does_not_block", "full_queue_blocks_launch_and_releases_gil")
_ASYNC_NCCL = ("event_query_does_not_block", "collective_returns_before_peer_joins")
_SHORT_DUMP = {"TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "100"}


def _about_nccl(module: str, statement: str, consequence: str, *, aborts: bool = False, **env: str) -> Assumption:
    """Return an assumption whose check has two ranks, and launches collectives that the peer joins later or never.

    Args:
        module: The module that has the check.
        statement: What is assumed.
        consequence: What a job risks otherwise.
        aborts: Whether rank 0 must be aborted.
        **env: Further environment variables.
    """
    return Assumption(module, statement, consequence, ranks=2, needs=_ASYNC_NCCL, env=_SHORT_DUMP | env, aborts=aborts)


ASSUMPTIONS: Mapping[str, Assumption] = {
    "event_query_does_not_block": Assumption(
        "streams",
        "a launch, and the query of an event or a stream, do not wait for the GPU",
        "each step would wait for the GPU; check that CUDA_LAUNCH_BLOCKING is not set",
        needs=(),
    ),
    "copy_to_pinned_memory_does_not_block": Assumption(
        "streams", "a copy to pinned memory does not wait for earlier kernels", _STALLS
    ),
    "copy_to_registered_memory_does_not_block": Assumption(
        "streams", "shared memory can be pinned, and a copy to it does not wait for earlier kernels", _STALLS
    ),
    "full_queue_blocks_launch_and_releases_gil": Assumption(
        "launch_queue", "a launch into a full queue blocks, and lets other threads run", _WRONG_HOST
    ),
    "event_query_works_during_blocked_launch": Assumption(
        "launch_queue", "another thread can query events while a launch blocks", _WRONG_HOST, needs=_BLOCKED_LAUNCH
    ),
    "signal_handler_runs_after_blocked_launch": Assumption(
        "launch_queue",
        "a signal handler runs only after a blocked launch has returned",
        "a preemption could lose the steps since the last snapshot",
        needs=_BLOCKED_LAUNCH,
    ),
    "failed_registration_is_recoverable": Assumption(
        "errors",
        "the error of a failed pinning can be cleared",
        "a worker would crash if the driver refuses to pin a snapshot buffer",
        needs=(),
    ),
    "stream_query_repeats_device_assert": Assumption(
        "errors",
        "the query of a stream repeats a device-side assert",
        "a device-side assert of the program could be blamed on its node",
        needs=(),
    ),
    "backward_runs_in_autograd_thread": Assumption(
        "kernels",
        "the backward pass runs in autograd's own thread",
        "the backward pass could be mistaken for a second training loop",
        needs=(),
    ),
    "overwritten_graph_output_raises": Assumption(
        "kernels",
        "an overwritten output of a compiled CUDA graph raises on access",
        "a snapshot could hold a wrong value for a variable that refers to such an output",
        needs=(),
    ),
    "cudnn_benchmark_outputs_are_near": Assumption(
        "kernels",
        "the kernels that cuDNN's benchmark chooses agree within 1%",
        "a correct resume could be rejected; turn off torch.backends.cudnn.benchmark",
        ranks=2,
        backend="gloo",
        needs=(),
    ),
    "collective_returns_before_peer_joins": Assumption(
        "collectives", "a collective and its wait() return before the peer has joined", _WRONG_HOST, ranks=2
    ),
    "event_after_collective_waits_for_peer": _about_nccl(
        "collectives", "an event after a collective waits for the peer", "a snapshot could hold an unfinished step"
    ),
    "fsdp2_writes_shards_on_current_stream": _about_nccl(
        "collectives", "FSDP2's shards are written only on the current stream", "a snapshot could mix two steps"
    ),
    "recorder_completes_entries_without_further_launches": _about_nccl(
        "recorder", "the flight recorder completes an entry without a further launch", _WRONG_HOST
    ),
    "cpu_collectives_take_no_numbers_of_the_gpu": Assumption(
        "recorder", "a GPU backend counts only its own collectives", _WRONG_HOST, ranks=2, backend="cpu:gloo,cuda:nccl"
    ),
    "blocking_wait_keeps_the_counters_or_the_recorder_is_refused": _about_nccl(
        "recorder",
        "without a watchdog, the flight recorder works or is recognized as unusable",
        "a healthy job could count as hung; unset TORCH_NCCL_BLOCKING_WAIT",
        TORCH_NCCL_BLOCKING_WAIT="1",
    ),
    "batch_of_sends_is_pending_and_no_collective": _about_nccl(
        "recorder", "a batch of sends stays pending until its peer joins, and counts as no collective", _WRONG_HOST
    ),
    "only_the_waiting_gpu_has_started": _about_nccl(
        "recorder", "an event before a collective tells a waiting GPU from a working one", _WRONG_HOST
    ),
    "launch_marks_run_no_python_and_allow_graphs": _about_nccl(
        "recorder",
        "the hook that records such events runs no Python code, and does not disturb a CUDA graph",
        "the capture of a CUDA graph could fail; set detection.enabled: false",
    ),
    "abort_after_timeout_blames_no_reporter": _about_nccl(
        "failures", "the watchdog's message after a timeout is recognized", _WRONG_HOST, aborts=True
    ),
    "abort_after_network_error_blames_no_reporter": _about_nccl(
        "failures",
        "the watchdog's message after a network error is recognized",
        _WRONG_HOST,
        aborts=True,
        NCCL_P2P_DISABLE="1",
        NCCL_SHM_DISABLE="1",
        NCCL_IB_DISABLE="1",
    ),
    "error_is_published_before_kernels_are_aborted": _about_nccl(
        "failures",
        "a backend has an error before its aborted kernels end",
        "a snapshot could hold the result of an aborted collective",
        TORCH_NCCL_ASYNC_ERROR_HANDLING="2",
    ),
    "replicas_connect_at_first_launch_and_can_abort": _about_nccl(
        "failures", "a communicator between replicas connects at its first launch, and can be aborted", _NO_QUORUM
    ),
    "launch_that_connects_ends_at_its_timeout": _about_nccl(
        "failures", "a launch that connects ends at its timeout, and can be aborted afterwards", _NO_QUORUM
    ),
    "abort_waits_for_a_busy_gpu": _about_nccl(
        "failures", "an abort waits for a collective that the GPU has not reached", _WRONG_HOST
    ),
    "pair_check_runs_on_each_gpu": _about_nccl(
        "failures",
        "a backend can use another GPU than the default group",
        "healthy hosts could fail the pairwise checks; remove network from detection.health.checks",
    ),
}
"""By the name of the check, in the order in which they run."""
