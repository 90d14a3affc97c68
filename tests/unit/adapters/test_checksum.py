"""The checksum by which a replica is compared without a copy."""

import itertools

import pytest
import torch

from lmres.adapters.capture import checksum
from lmres.adapters.capture.tensors import as_bytes, view_as_bits
from lmres.gemini.memory import compute_digest


def number(tensor: torch.Tensor) -> int:
    return int(checksum.on_device([tensor]))


def test_on_the_host_it_is_the_digest_of_the_stored_part() -> None:
    tensors = [
        torch.arange(12.0).view(3, 4).t(),
        torch.empty(0),
        torch.tensor(3.0),
        torch.ones(5, dtype=torch.bfloat16),
    ]
    stored = b"".join(as_bytes(tensor.contiguous()) for tensor in tensors)
    assert checksum.combine(checksum.on_host(tensors), []) == compute_digest(memoryview(stored))


def test_freed_memory_is_not_read() -> None:
    tensor = torch.ones(8)
    tensor.untyped_storage().resize_(0)
    with pytest.raises(RuntimeError, match="storage"):
        checksum.on_host([tensor])


@pytest.mark.parametrize("dtype", [torch.float64, torch.float32, torch.bfloat16, torch.uint8])
@pytest.mark.parametrize("count", [1, 16, 21])
def test_every_flipped_bit_gives_another_number(dtype: torch.dtype, count: int) -> None:
    tensor = torch.arange(count).to(dtype)
    found, memory = {number(tensor)}, tensor.view(torch.uint8)
    for byte, bit in itertools.product(range(len(memory)), range(8)):
        memory[byte] ^= 1 << bit
        found.add(number(tensor))
        memory[byte] ^= 1 << bit
    assert len(found) == 1 + 8 * len(memory)


def test_the_same_values_at_other_positions_give_other_numbers() -> None:
    assert len({number(mask) for mask in torch.eye(70)}) == 70


def test_two_flipped_signs_do_not_cancel() -> None:
    tensor = torch.ones(21, dtype=torch.float64)
    for pair in itertools.combinations(range(21), 2):
        changed = tensor.clone()
        changed[list(pair)] *= -1
        assert number(changed) != number(tensor)


def test_all_layouts_have_a_number_and_stay_unchanged() -> None:
    base = torch.arange(120).view(2, 3, 4, 5)
    tensors = [base.contiguous(memory_format=torch.channels_last), base[:, ::2], base[:0], base[0, 0, 0, 1], base > 7]
    tensors.append(torch.ones(3, dtype=torch.complex64))
    before = [view_as_bits(tensor).clone() for tensor in tensors]
    numbers = checksum.on_device(tensors)
    assert len(set(numbers.tolist())) == len(tensors)
    assert all(torch.equal(view_as_bits(tensor), then) for tensor, then in zip(tensors, before, strict=True))
    assert checksum.combine("a", [numbers]) not in (
        checksum.combine("b", [numbers]),
        checksum.combine("a", [numbers + 1]),
    )
