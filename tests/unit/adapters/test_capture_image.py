"""Lay out a state as bytes: a valid safetensors file, stable between steps, in which every wrong field is refused."""

import json
import random
import subprocess
import sys
from typing import Any

import hypothesis.strategies as st
import pytest
import torch
from hypothesis import given, settings
from safetensors import safe_open

from lmres.adapters.capture.collect import Collector, collect
from lmres.adapters.capture.layout import METADATA_KEY, plan_layout, read
from lmres.adapters.capture.state import TrainingState
from lmres.adapters.capture.tensors import DTYPES, unexpand, view_as_bits
from lmres.adapters.schema.header import FORMAT
from lmres.errors import CaptureError
from tests.unit.adapters import capture_kit as kit


def filled(shape: tuple[int, ...], dtype: torch.dtype, seed: int) -> torch.Tensor:
    """Return random bits of a type, including NaN and -0.0."""
    count = torch.Size(shape).numel() * dtype.itemsize
    raw = torch.randint(0, 256, (count,), dtype=torch.uint8, generator=torch.Generator().manual_seed(seed))
    return (raw % 2).view(dtype).view(shape) if dtype is torch.bool else raw.view(dtype).view(shape)


@st.composite
def tensors(draw: Any) -> torch.Tensor:
    shape = tuple(draw(st.lists(st.integers(0, 4), max_size=4)))
    tensor = filled(shape, draw(st.sampled_from(list(DTYPES.values()))), draw(st.integers(0, 999)))
    for _ in range(draw(st.integers(0, 2))):
        kind = draw(st.sampled_from(["transpose", "step", "expand", "narrow"]))
        if kind == "expand":
            tensor = tensor.unsqueeze(0).expand(3, *tensor.shape)
        elif tensor.dim() and kind == "transpose":
            tensor = tensor.transpose(0, -1)
        elif tensor.dim() and kind == "step":
            tensor = tensor[::2]
        elif tensor.dim() and tensor.shape[0] and kind == "narrow":
            tensor = tensor[1:]
    return tensor


@pytest.mark.slow
@settings(deadline=None, max_examples=120)
@given(st.lists(tensors(), max_size=6))
def test_any_tensors_are_read_back_bit_for_bit(found: list[torch.Tensor]) -> None:
    named = {str(index): tensor for index, tensor in enumerate(found)}
    image = kit.to_bytes(TrainingState(extra_tensors=named))
    here = {name: torch.empty_strided(t.shape, t.stride(), dtype=t.dtype) for name, t in named.items()}
    for tensor in here.values():
        unexpand(tensor).zero_()
    kit.from_bytes(TrainingState(extra_tensors=here), image)
    for name, tensor in named.items():
        assert torch.equal(view_as_bits(here[name]), view_as_bits(tensor)), (
            tensor.dtype,
            tensor.shape,
            tensor.stride(),
        )


def test_both_parts_are_one_safetensors_file(tmp_path: Any) -> None:
    program = kit.after_steps("adamw-bf16", 2)
    own, shared = kit.to_bytes(program.state())
    path = tmp_path / "whole.safetensors"
    path.write_bytes(own + shared)
    snapshot = collect(program.state())
    with safe_open(path, "pt") as file:
        assert set(file.metadata()) == {METADATA_KEY}
        assert json.loads(file.metadata()[METADATA_KEY])["format"] == FORMAT
        for item in (*snapshot.shared, *snapshot.own):
            assert torch.equal(view_as_bits(file.get_tensor(item.name)), view_as_bits(item.tensor)), item.name
    assert len(own) % 64 == 0


def test_types_unknown_to_safetensors_are_stored_as_bytes() -> None:
    state = TrainingState(extra_tensors={"c": torch.ones(2, 3, dtype=torch.complex128)})
    own, shared = kit.to_bytes(state)
    loaded = read(memoryview(own), memoryview(shared))
    assert loaded.tensors["x.c"].dtype == torch.complex128
    assert loaded.tensors["x.c"].shape == (2, 3)


def test_an_empty_state_has_an_image() -> None:
    own, shared = kit.to_bytes(TrainingState())
    assert shared == b""
    assert kit.from_bytes(TrainingState(), (own, shared)) == ()


def test_other_values_do_not_move_the_tensors() -> None:
    program, collector = kit.after_steps("adamw-groups"), Collector()
    first = plan_layout(collector.collect(program.state()))
    program.run(3)
    second = plan_layout(collector.collect(program.state()))
    assert second == plan_layout(collect(program.state()))
    assert (second.own_offsets, second.shared_offsets) == (first.own_offsets, first.shared_offsets)


def test_a_header_that_grows_moves_the_own_tensors() -> None:
    state = TrainingState(extra_tensors={"x": torch.arange(3.0)})
    first = plan_layout(collect(state))
    long = TrainingState(extra_tensors=state.extra_tensors, extra="x" * 5000)
    second = plan_layout(collect(long))
    assert len(second.header) > len(first.header)
    assert second.own_bytes - first.own_bytes == len(second.header) - len(first.header)


def test_names_with_any_characters() -> None:
    state = TrainingState(extra_tensors={'a"b\\c\n€😀': torch.ones(1)}, extra={"k😀": '\\"'})
    own, shared = kit.to_bytes(state)
    assert read(memoryview(own), memoryview(shared)).meta["extra"] == {"k😀": '\\"'}
    kit.from_bytes(state, (own, shared))


def image() -> tuple[bytes, bytes]:
    return kit.to_bytes(kit.after_steps("adamw-groups").state())


def changed(own: bytes, change: Any) -> bytes:
    """Return the own part with a changed header of the same length."""
    length = int.from_bytes(own[:8], "little")
    header = json.loads(own[8 : 8 + length])
    meta = json.loads(header["__metadata__"][METADATA_KEY])
    change(header, meta)
    if METADATA_KEY in header.get("__metadata__", {}):
        header["__metadata__"][METADATA_KEY] = json.dumps(meta)
    text = json.dumps(header, separators=(",", ":")).encode()
    padded = -(-(len(text) + 8) // 4096) * 4096 - 8
    return padded.to_bytes(8, "little") + text.ljust(padded) + own[8 + length :]


def test_another_format_is_refused() -> None:
    own, shared = image()
    with pytest.raises(CaptureError, match=f"format {FORMAT + 1}"):
        read(memoryview(changed(own, lambda header, meta: meta.update(format=FORMAT + 1))), memoryview(shared))


@pytest.mark.parametrize("cut", [0, 4, 8, 100, 5000])
def test_a_truncated_part_is_refused(cut: int) -> None:
    own, shared = image()
    with pytest.raises(CaptureError):
        read(memoryview(own[:cut]), memoryview(shared))
    with pytest.raises(CaptureError):
        read(memoryview(own), memoryview(shared)[8:])


def test_random_damage_to_the_header_raises_only_capture_errors() -> None:
    own, shared = image()
    length = int.from_bytes(own[:8], "little")
    chance = random.Random(4)
    for _ in range(300):
        spoilt = bytearray(own)
        for _ in range(chance.randint(1, 3)):
            spoilt[chance.randrange(8 + length)] = chance.choice(b'0129",:{}[]ax\x00\xff')
        try:
            read(memoryview(spoilt), memoryview(shared))
        except CaptureError:
            continue


@pytest.mark.slow
def test_reading_causes_no_warnings() -> None:
    """In a new process: torch warns of read-only memory only once, and the garbage of other tests warns at any time."""
    program = f"""
import warnings
import torch
from lmres.adapters.capture.layout import read
from {__name__} import image
warnings.simplefilter("error")
own, shared = image()
loaded = read(memoryview(own), memoryview(shared))
torch.nn.Linear(6, 8).weight.data.copy_(loaded.tensors["r0.p.first.weight"])
"""
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=120, check=False)
    assert (ended.returncode, ended.stderr) == (0, "")
