"""A simulated CUDA device. Importing this package installs it; its first use initializes it.

``tests/device/README.md`` says what it models, and has the map of these modules.
"""

import os

import torch._dynamo  # its import must see torch as it is

from . import api, cuda_build, graphs, guard, nccl, operators, pinned, tables
from .copies import hold_copies
from .counters import host_syncs, registrations, stats, syncs
from .faults import busy, cut_link, device_assert, hang, limit_memory, slow_down
from .streams import Event, Stream, current_stream, default, launch, settle, stream
from .tensors import host

__all__ = [
    "Event", "Stream", "busy", "current_stream", "cut_link", "default", "device_assert", "hang", "hold_copies",
    "host", "host_syncs", "launch", "limit_memory", "registrations", "settle", "slow_down", "stats", "stream", "syncs",
]  # fmt: skip

if "REAL_GPUS" in os.environ:
    raise ImportError("this program would use the simulated device, although its test runs on real GPUs")

tables.install()
guard.install()
if torch.backends.cuda.is_built():
    cuda_build.install()
operators.install()
pinned.install()
api.install()
graphs.install()
nccl.install()
