"""Tell whether NCCL has failed in this process, after which the GPU's results cannot be trusted.

NCCL's watchdog aborts the communicator after a timeout or a network error. The pending collectives then end with
arbitrary values, and the GPU runs all kernels that were queued behind them, including optimizer steps. ``nccl2`` lets
the process live for another 15 s, which is enough to complete a snapshot of such a step. A backend publishes its error
before it aborts, so values that were read before a check without an error are not affected by an abort in this process.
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
