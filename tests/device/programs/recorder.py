"""Read the Flight Recorder of the NCCL backend that the installed torch uses."""

import json

import torch

_c10d = torch._C._distributed_c10d
IS_NCCL2 = hasattr(_c10d, "ProcessGroupNCCL2")


def dump() -> dict:
    return json.loads(_c10d._dump_fr_trace_json(backend="nccl2") if IS_NCCL2 else _c10d._dump_nccl_trace_json())


def entries() -> list[dict]:
    return dump().get("entries", [])
