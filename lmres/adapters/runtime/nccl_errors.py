"""Tell whether NCCL has failed in this process, after which the GPU's results cannot be trusted.

NCCL's watchdog aborts the communicator after a timeout or a network error. The pending collectives then end with
arbitrary values, and the GPU runs all kernels that were queued behind them, including optimizer steps. ``nccl2`` lets
the process live for another 15 s, which is enough to complete a snapshot of such a step. A backend publishes its error
before it aborts, so values that were read before a check without an error are not affected by an abort in this process.

A peer may receive invalid values without an error of its own, and keep its snapshot. That step cannot become safe,
because a safe step needs the snapshots of all ranks, and the rank that has aborted gives none. The exception is a send
or broadcast for which the aborting rank has not waited before its own snapshot of the step.
"""

import torch


def failed_group() -> str | None:
    """Return the name of a process group whose NCCL backend has an error, or None."""
    if not torch.distributed.is_available():
        return None
    device = torch.device("cuda")
    for group, name in torch.distributed.distributed_c10d._world.pg_names.copy().items():
        if device in group._device_types:
            backend = group._get_backend(device)
            backend = getattr(backend, "wrapped_pg", backend)  # with TORCH_DISTRIBUTED_DEBUG=DETAIL
            if backend.name().startswith("nccl") and backend.get_error().name != "SUCCESS":
                return str(name)
    return None
