"""The probe subprocess of the pairwise check, which runs a test matmul or all-reduce that may hang or crash.

The probe exchanges JSON lines with its parent over a socket. ``{"set": {KEY: VALUE}}`` relays the backend's store
entries in both directions. The final message is ``{"devices": N}``, ``{"seconds": S}``, ``{"wrong": TEXT}`` or
``{"error": TEXT}``.
"""

import base64
import json
import os
import socket
import sys
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from lmres.scout.health.pairs import COLLECTIVE_BYTES

REPEATS = 5
MATRIX_SIZE = 128
"""Size of the test matrices. With entries of -1, 0 and 1, their product is exact in every dtype that training uses."""
GPU_TILES = 32
"""How often the product is tiled along both dimensions on a GPU, so that every multiprocessor gets work."""
_SINGLE_THREADED_STORE_ENV = {
    "TORCH_NCCL_ENABLE_MONITORING": "0",
    "TORCH_NCCL_DUMP_ON_TIMEOUT": "0",
    "TORCH_NCCL_DESYNC_DEBUG": "0",
}
_backends: list[object] = []
"""Keeps the backends alive until the process ends, because their destructors may wait for the partner or disturb it."""


class _RelayStore(dist.Store):  # type: ignore[misc]
    """A c10d store for two ranks, whose entries are relayed by the ranks' parent processes.

    Waits have no timeout, because the parent kills a probe that takes too long.
    """

    def __init__(self, channel: socket.socket) -> None:
        super().__init__()
        self._channel = channel
        self._lines = channel.makefile("rb")
        self._values: dict[str, str] = {}
        self._counts: Counter[str] = Counter()

    def send_to_parent(self, message: Mapping[str, object]) -> None:
        self._channel.sendall(json.dumps(message).encode() + b"\n")

    def set(self, key: str, value: bytes | str) -> None:
        if isinstance(value, str):
            value = value.encode()
        self._values[key] = base64.b64encode(value).decode()
        self.send_to_parent({"set": {key: self._values[key]}})

    def add(self, key: str, amount: int) -> int:
        """Increment a local counter, which is not shared with the other rank."""
        self._counts[key] += amount
        return self._counts[key]

    def check(self, keys: Sequence[str]) -> bool:
        return all(key in self._values for key in keys)

    def wait(self, keys: Sequence[str], timeout: timedelta | None = None) -> None:
        while not self.check(keys):
            self._values |= json.loads(self._lines.readline())["set"]

    def get(self, key: str) -> bytes:
        self.wait([key])
        return base64.b64decode(self._values[key])


def check_matmul(devices: int) -> dict[str, object]:
    """Verify a matmul against exact integer arithmetic on up to ``devices`` GPUs, or on the CPU if there are none.

    Returns:
        ``{"devices": N}`` with the number of GPUs tested, or ``{"wrong": TEXT}`` on a mismatch.
    """
    left, right = torch.randint(-1, 2, (2, MATRIX_SIZE, MATRIX_SIZE), generator=torch.Generator().manual_seed(0))
    expected = torch.stack([(row[:, None] * right).sum(0) for row in left])

    num_gpus = min(devices, torch.cuda.device_count()) if devices else 0
    if num_gpus:
        tiles = GPU_TILES
        dtypes = [torch.float32, torch.float16, torch.bfloat16]
    else:
        tiles = 1
        dtypes = [torch.float32]

    for device in _device_names(num_gpus):
        for dtype in dtypes:
            actual = torch.matmul(left.to(device, dtype).repeat(tiles, 1), right.to(device, dtype).repeat(1, tiles))
            num_wrong = int((actual != expected.to(device, dtype).repeat(tiles, tiles)).sum())
            if num_wrong:
                fault = f"a matrix product on {device} has wrong values: {num_wrong} of {actual.numel()} ({dtype})"
                return {"wrong": fault}
    return {"devices": num_gpus}


def _device_names(num_gpus: int) -> list[str]:
    if not num_gpus:
        return ["cpu"]
    return [f"cuda:{index}" for index in range(num_gpus)]


def check_all_reduce(store: dist.Store, rank: int, devices: int) -> dict[str, object]:
    """Verify and time an all-reduce with the partner host, using gloo on the CPU if ``devices`` is 0.

    Each GPU is tested with the partner's GPU of the same index, because each GPU may have its own network port.

    Returns:
        ``{"seconds": S}`` with the best time of the slowest GPU, or ``{"error": TEXT}`` for a wrong result.
    """
    slowest_s = 0.0
    for device in _device_names(devices):
        backend = _create_backend(dist.PrefixStore(device, store), rank, torch.device(device))
        _backends.append(backend)

        values = torch.empty(COLLECTIVE_BYTES[devices > 0] // 4, device=device)
        durations_s = []
        for _ in range(REPEATS):
            values.fill_(rank + 1)[0].item()
            start_s = time.perf_counter()
            backend.allreduce([values], dist.AllreduceOptions()).wait()
            values[0].item()  # waits for the GPU
            durations_s.append(time.perf_counter() - start_s)
            if wrong := int((values != 3).sum()):
                return {"error": f"an all-reduce on {device} has wrong values: {wrong} of {values.numel()}"}
        slowest_s = max(slowest_s, min(durations_s))
    return {"seconds": slowest_s}


def _create_backend(store: dist.Store, rank: int, device: torch.device) -> Any:
    """Create a backend for two ranks on one device.

    ``new_group`` cannot do that: with ``nccl2``, every group gets the GPU of the default group.
    """
    if device.type == "cpu":
        return dist.ProcessGroupGloo(store, rank, 2)
    torch.cuda.set_device(device)
    is_nccl2 = dist.ProcessGroupNCCL is getattr(dist, "ProcessGroupNCCL2", None)
    binding = {"device_id": device} if is_nccl2 else {}
    return dist.ProcessGroupNCCL(store, rank, 2, dist.ProcessGroupNCCL.Options(), **binding)


def serve(channel: socket.socket, task: Mapping[str, Any]) -> None:
    """Run the requested test and send its result, then block until the parent kills this process or exits."""
    relay = _RelayStore(channel)
    os.environ.update(task["environ"] | _SINGLE_THREADED_STORE_ENV)
    torch.set_num_threads(1)
    try:
        if task["rank"] is None:
            result = check_matmul(task["devices"])
        else:
            result = check_all_reduce(relay, task["rank"], task["devices"])
        relay.send_to_parent(result)
    except Exception as error:
        relay.send_to_parent({"error": f"{type(error).__name__}: {error}"})
    while channel.recv(1 << 16):
        pass


if __name__ == "__main__":
    try:
        serve(socket.socket(fileno=0), json.loads(sys.argv[1]))
    finally:
        os._exit(0)  # the backend's destructors would wait for the partner
