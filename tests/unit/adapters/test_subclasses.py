"""A tensor subclass comes back whole, or the restore says why it cannot."""

import pytest
import torch

from lmres.adapters.capture import subclasses
from lmres.errors import CaptureError


class Scaled(torch.Tensor):
    @staticmethod
    def __new__(cls, codes, scale):
        return torch.Tensor._make_wrapper_subclass(cls, codes.shape, dtype=torch.float32)

    def __init__(self, codes, scale):
        self.codes, self.scale = codes, scale

    def __tensor_flatten__(self):
        return ["codes"], self.scale

    @staticmethod
    def __tensor_unflatten__(inner, context, size, stride):
        return Scaled(inner["codes"], context)

    @classmethod
    def __torch_dispatch__(cls, *args, **kwargs):
        raise NotImplementedError


CODES = torch.ones(4, dtype=torch.int8)


def test_it_is_made_again_with_its_context():
    note = subclasses.describe(Scaled(CODES, 0.25), add_tensor=None)
    made = subclasses.rebuild(note, {"codes": CODES})
    assert note["is_packed"] and (type(made), made.scale) == (Scaled, 0.25)


def test_bytes_go_only_where_they_mean_the_same():
    note = subclasses.describe(Scaled(CODES, 0.25), add_tensor=None)
    assert subclasses.describe_mismatch(note, Scaled(CODES, 0.25)) == subclasses.describe_mismatch(None, CODES) == ""
    assert "[0.25]" in subclasses.describe_mismatch(note, Scaled(CODES, 1.0))
    assert subclasses.describe_mismatch(note, CODES) and subclasses.describe_mismatch(None, Scaled(CODES, 1.0))


def test_one_around_another_is_refused():
    with pytest.raises(CaptureError, match="around another"):
        subclasses.primary_tensor(Scaled(Scaled(CODES, 1.0), 1.0), "it")
