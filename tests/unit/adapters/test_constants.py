"""Recognise tensors that are unchanged since the loop began."""

from __future__ import annotations

import torch

from lmres.adapters.resume.variables.constants import Constants


def test_only_unchanged_tensors_are_constant() -> None:
    table, counter = torch.zeros(3), torch.zeros(3)
    constants = Constants()
    constants.begin({"table": table, "counter": counter})
    counter += 1
    assert table in constants
    assert counter not in constants


def test_a_new_tensor_is_not_constant() -> None:
    constants = Constants()
    constants.begin({})
    assert torch.zeros(3) not in constants


def test_a_reused_id_is_another_tensor() -> None:
    constants = Constants()
    for _ in range(50):
        gone = torch.zeros(3)
        constants.begin({"gone": gone})
        del gone
        assert torch.zeros(3) not in constants


def test_views_share_the_version() -> None:
    table = torch.zeros(3)
    view = table[1:]
    constants = Constants()
    constants.begin({"table": table, "view": view})
    table[0] = 1
    assert view not in constants


def test_a_change_without_a_version_change_is_found() -> None:
    target = torch.nn.Linear(300, 300)
    constants = Constants()
    constants.begin({"weight": target.weight, "bias": target.bias})
    version = target.weight._version
    target.weight.data.mul_(0.9)
    assert target.weight._version == version
    assert target.weight not in constants
    assert target.bias in constants
