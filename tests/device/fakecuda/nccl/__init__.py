"""NCCL on the simulated device, as torch's ``ProcessGroupNCCL.cpp`` drives it.

* The first collective of a group connects it, and the host waits there for all ranks. With ``device_id`` that happens
  in ``init_process_group``.
* A collective is a kernel. With ``async_op=False`` it runs on the caller's stream and there is no work. Otherwise it
  runs on the group's own stream, which first waits for the caller's.
* ``Work.wait()`` and ``Future.wait()`` make the caller's stream wait, not the host. Only a barrier makes the host wait.
* A kernel whose peer is dead, late or in another collective runs for ever. ``abort()`` ends it, with wrong results and
  without an error. After the group's timeout the watchdog ends the process.
* A CUDA graph captures the kernel, and each replay runs it. The watchdog and the Flight Recorder never see such a
  kernel, so a replay whose peer is dead has no timeout.
"""

from __future__ import annotations

import torch
import torch.distributed as dist
from torch.distributed import constants, distributed_c10d

from . import dispatch, recorder
from .group import DEFAULT_TIMEOUT, ProcessGroupNCCL


def install() -> None:
    """Give torch the backend ``nccl``."""
    c10d = torch._C._distributed_c10d
    for module in (c10d, distributed_c10d, dist):
        module.ProcessGroupNCCL = ProcessGroupNCCL
    distributed_c10d._NCCL_AVAILABLE = True
    distributed_c10d.default_pg_nccl_timeout = constants.default_pg_nccl_timeout = DEFAULT_TIMEOUT
    c10d._dump_nccl_trace, c10d._dump_nccl_trace_json = recorder.dump, recorder.dump_json
    dist.Logger.set_runtime_stats_and_log = lambda logger: None  # DDP's timer is not in the CPU wheel
    torch._C._nccl_version, torch._C._nccl_version_suffix = lambda: 2 << 32 | 28 << 16 | 9, lambda: b""
    if hasattr(distributed_c10d, "_register_nccl_backend"):  # torch 2.16 would choose another implementation
        distributed_c10d._NCCL_LEGACY_AVAILABLE = True
        distributed_c10d._use_nccl2_override = lambda: False
        distributed_c10d._register_nccl_backend(use_legacy=True)
    dispatch.install()
