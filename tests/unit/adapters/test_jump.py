"""The position of a framework's loop."""

from __future__ import annotations

import pickle
from fractions import Fraction

import pytest

from lmres.adapters.resume.jump import _pack, _unpack


def test_a_position_runs_no_code_unless_the_policy_allows_it() -> None:
    plain = {"epoch": 3, "values": [0.5, None, (b"random",)]}
    assert _unpack(_pack(plain, ()), (), is_plain=True) == plain
    text = _pack(Fraction(1, 3), ())
    assert _unpack(text, (), is_plain=False) == Fraction(1, 3)
    with pytest.raises(pickle.UnpicklingError, match="Fraction"):
        _unpack(text, (), is_plain=True)
