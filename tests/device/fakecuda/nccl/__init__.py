"""NCCL on the simulated device, driven as the installed torch drives it.

The name ``nccl`` selects the backend that torch itself selects: ``ProcessGroupNCCL`` in 2.13 (``legacy``), and
``nccl2`` in 2.16. Each of the two modules lists what is special to its backend. Both have these rules:

* A collective is a kernel. With ``async_op=False`` it runs on the caller's stream. Otherwise it runs on the group's own
  stream, which first waits for the caller's.
* ``Work.wait()`` and ``Future.wait()`` make the caller's stream wait, not the host. Only a barrier makes the host wait.
* A kernel whose peer is dead, late or in another collective runs for ever. ``abort()`` ends it, with wrong results and
  without an error. After the group's timeout, or an error of the network, the watchdog ends the process.
* A CUDA graph captures the kernel, and each replay runs it. The watchdog and the Flight Recorder never see such a
  kernel, so a replay whose peer is dead has no timeout.

Comments name the source of each recorder entry and message, relative to ``torch/csrc/distributed/c10d``.
"""

from __future__ import annotations

import torch
import torch.distributed as dist

from . import dispatch


def install() -> None:
    """Give torch its NCCL backend."""
    dist.Logger.set_runtime_stats_and_log = lambda logger: None  # DDP's timer needs the CUDA runtime
    if hasattr(torch._C._distributed_c10d, "ProcessGroupNCCL2"):
        from . import nccl2 as backend
    else:
        from . import legacy as backend
    major, minor, patch = backend.NCCL_VERSION
    torch._C._nccl_version, torch._C._nccl_version_suffix = lambda: major << 32 | minor << 16 | patch, lambda: b""
    backend.install()
    dispatch.install(backend.make_kernel)
