"""Replicas that do not hold the same state can not continue without each other."""

from collections.abc import Callable
from types import SimpleNamespace

import pytest
import torch

from lmres.quorum.collectives.states import JoiningQuorum
from lmres.quorum.collectives.torch_store import RunStore
from lmres.quorum.epoch import HeldState
from lmres.quorum.transparent.equality import EqualityCheck
from tests.contract.quorum.members import Members


def compare(parameters: Callable[[int], list[torch.Tensor]]) -> dict[tuple[int, int], str]:
    """Return the error of each of two replicas with these parameters, after one step."""
    with Members() as both:

        def work(slot: int, rank: int) -> str:
            here = both.create(slot, rank)
            here.join(JoiningQuorum(held_state=HeldState.IDENTICAL, min_replicas=2))
            optimizer = torch.optim.AdamW(parameters(slot))
            refusals: list[str] = []
            engine = SimpleNamespace(has_stepped=False, optimizers=[optimizer], refuse=refusals.append)
            equality = EqualityCheck(engine, here, RunStore(both.store.clone(), "/program/"))  # type: ignore[arg-type]
            equality.on_step_boundary(0)
            for group in optimizer.param_groups:
                for parameter in group["params"]:
                    parameter.grad = parameter.detach().clone()
            optimizer.step()
            engine.has_stepped = True
            equality.on_step_boundary(1)
            return "".join(refusals)

        return both.run(work)


def whole(slot: int) -> list[torch.Tensor]:
    made = torch.Generator().manual_seed(0)
    return [torch.randn(4, 3, generator=made).requires_grad_() for _ in range(300)]


def test_equal_replicas_pass() -> None:
    assert compare(whole) == {(0, 0): "", (1, 0): ""}


def test_equal_replicas_may_have_infinite_parameters() -> None:
    assert compare(lambda slot: [torch.full((3,), -torch.inf, requires_grad=True)]) == {(0, 0): "", (1, 0): ""}


@pytest.mark.parametrize("first", [150, 100], ids=["parts of the same size", "parts of other sizes"])
def test_all_replicas_say_that_each_has_a_part(first: int) -> None:
    errors = compare(lambda slot: whole(slot)[first:] if slot else whole(slot)[:first])
    assert len(errors) == 2 and all("ZeRO" in error for error in errors.values())
