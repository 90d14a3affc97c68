"""Restore an image in a new process, which must end bit for bit like the one that made the image."""

import json
import subprocess
import sys
from dataclasses import replace

import psutil
import pytest
import torch

from lmres.adapters.capture.collect import collect
from lmres.adapters.capture.copy import Copier
from lmres.adapters.capture.layout import plan_layout
from tests.unit.adapters import capture_kit as kit


@pytest.fixture(scope="module")
def ends(tmp_path_factory: pytest.TempPathFactory) -> tuple[dict[str, list[str]], dict[str, list[str]]]:
    """Return three digests for each program, from this process and the new one.

    They are the captured state, the final state, and the final state as torch reports it.
    """
    folder = tmp_path_factory.mktemp("images")
    here = {}
    for name in kit.PROGRAMS:
        program = kit.build(name, 5)
        program.run(kit.BEFORE)
        own, shared = kit.to_bytes(program.state())
        (folder / f"{name}.own").write_bytes(own)
        (folder / f"{name}.shared").write_bytes(shared)
        captured = kit.digest(program.state())
        program.run(kit.AFTER)
        here[name] = [captured, kit.digest(program.state()), kit.seen_by_torch(program)]
    command = [sys.executable, "-m", "tests.unit.adapters.capture_kit", str(folder)]
    ran = subprocess.run(command, capture_output=True, text=True, timeout=240, check=False)
    assert ran.returncode == 0, ran.stderr[-4000:]
    return here, json.loads(ran.stdout.splitlines()[-1])


@pytest.mark.parametrize("name", sorted(kit.PROGRAMS))
def test_another_process_continues_bit_for_bit(name: str, ends: tuple[dict[str, list[str]], ...]) -> None:
    here, there = ends
    assert there[name] == here[name]


def test_fifty_captures_need_no_more_memory_than_one() -> None:
    tensor = torch.ones(10 << 20)
    state, copier = replace(kit.build(min(kit.PROGRAMS), 5).state(), extra_tensors={"large": tensor}), Copier()
    layout = plan_layout(collect(state))
    own, shared = (memoryview(bytearray(size)) for size in (layout.own_bytes, layout.shared_bytes))
    used = []
    for _ in range(50):
        copier.start(collect(state), layout, shared=shared, own=own).finish()
        used.append(psutil.Process().memory_info().rss)
    assert used[-1] - used[0] < tensor.nbytes
