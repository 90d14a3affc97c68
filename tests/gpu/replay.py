"""Replay layers on the device: equal ranks get equal digests, and a rank with a flipped bit gets another one."""

from __future__ import annotations

import statistics
import time
from typing import Any

import torch
from torch import nn

from lmres.adapters.detectors.replay.player import Replayer
from tests.gpu.part import device_of, options, row

STEPS = 10
WIDTH = 256


def model(device: str) -> nn.Module:
    torch.manual_seed(2)
    layers = (nn.Linear(WIDTH, WIDTH), nn.GELU(), nn.LayerNorm(WIDTH), nn.Linear(WIDTH, WIDTH))
    return nn.Sequential(*layers, nn.Conv1d(8, 8, 3), nn.Dropout(0.1)).to(device)


def digests(net: nn.Module, device: str) -> tuple[dict[tuple[int, int], str], list[Any]]:
    """Return the digests by step and part, and the reports about covered parts."""
    told: dict[tuple[int, int], str] = {}
    covered: list[Any] = []

    def tell(*, step: int, part: int, digest: str, **_: Any) -> None:
        told[step, part] = digest

    player = Replayer(1, on_result=tell, on_coverage=lambda *found: covered.append(found))
    data = torch.randn(64, 8, WIDTH, generator=torch.Generator().manual_seed(3)).to(device)
    times = []
    for step in range(1, STEPS):
        state = torch.cuda.get_rng_state() if device == "cuda" else torch.get_rng_state()
        began = time.perf_counter()
        player.stop_recording_inputs()
        player.on_step_boundary(step, [net], ((data,), {}))
        times.append(time.perf_counter() - began)
        assert torch.equal(state, torch.cuda.get_rng_state() if device == "cuda" else torch.get_rng_state())
        net(data).square().mean().backward()
        net.zero_grad()
        if device == "cuda":  # the results of a replay are reported at the first boundary after they have arrived
            torch.cuda.synchronize()
    row("a layer computed anew", statistics.median(times[2:]) * 1000, "ms")
    return told, covered


def main() -> None:
    device = device_of(options())
    net = model(device)
    first, covered = digests(net, device)
    row("layers that can be", f"{covered[-1][0]} of {covered[-1][1]}")
    assert covered[-1][0] == covered[-1][1] and len(first) >= STEPS - 3, f"{covered} {first}"
    assert digests(model(device), device)[0] == first, "an equal rank computes something else"
    with torch.no_grad():
        weight = net[0].weight.view(torch.int32)
        weight[0, 0] ^= 1 << 20
    assert digests(net, device)[0] != first, "a flipped bit does not show"
    row("equal ranks agree, and a flipped bit shows", "yes")


if __name__ == "__main__":
    main()
