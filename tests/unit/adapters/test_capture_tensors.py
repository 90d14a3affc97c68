"""The bytes of single tensors, also of those whose length needs more than 31 or 32 bits."""

import mmap
from collections.abc import Callable

import pytest
import torch

from lmres.adapters.capture.tensors import as_byte_tensor, as_bytes, readonly_view, writable_view


@pytest.mark.parametrize("view_of", [readonly_view, writable_view])
@pytest.mark.parametrize("size", [1 << 31, (1 << 32) + 8])
def test_the_memory_of_a_large_tensor_is_complete(size: int, view_of: Callable[[torch.Tensor], memoryview]) -> None:
    tensor = torch.frombuffer(mmap.mmap(-1, size), dtype=torch.int32)  # one page is touched
    tensor[-1] = -1
    view = view_of(tensor)
    assert (len(view), bytes(view[-5:])) == (size, b"\0\xff\xff\xff\xff")


def test_the_bytes_are_a_copy() -> None:
    tensor = torch.tensor([[1, 2], [3, 4]], dtype=torch.uint8)
    found = as_bytes(tensor[1])
    tensor.zero_()
    assert (found, as_bytes(tensor[:0])) == (b"\3\4", b"")


def test_a_single_element_has_its_bytes_with_any_stride() -> None:
    element = torch.tensor([[1, 0x0202], [3, 4]], dtype=torch.int16)[:1, 1]
    assert (element.stride(), element.is_contiguous()) == ((2,), True)
    found = as_byte_tensor(element)
    assert (found.tolist(), found.data_ptr()) == ([2, 2], element.data_ptr())


@pytest.mark.parametrize("tensor", [torch.ones(2, 3).t(), torch.ones(2, device="meta")], ids=["strided", "elsewhere"])
def test_memory_that_is_not_the_tensors_bytes_is_refused(tensor: torch.Tensor) -> None:
    with pytest.raises(ValueError, match="contiguous tensor on the CPU"):
        as_bytes(tensor)
