"""The others do not notice uneven data if a replica dies before its data ends. The new replica must."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from lmres.quorum.transparent.ddp_join import JoinBlock


def at_step_20(batches: int, start: int = 0) -> JoinBlock:
    engine: Any = SimpleNamespace(checkpointer=SimpleNamespace(states={}), phase="setup", started_at=start)
    replicas: Any = SimpleNamespace(trains_alone=False, local=None)
    block = JoinBlock(engine, replicas)
    for step in range(start, 20, batches):
        engine.steps = step
        block.begin()
        engine.phase = "live"
    return block


def test_a_replica_in_another_epoch_of_its_data_does_not_enter() -> None:
    with pytest.raises(ValueError, match="numbers of steps"):
        at_step_20(3).load_state_dict(at_step_20(6).state_dict())


def test_a_replica_that_began_at_a_checkpoint_enters_and_can_give_its_state() -> None:
    late = at_step_20(6, start=12)
    late.load_state_dict(at_step_20(6).state_dict())
    at_step_20(6).load_state_dict(late.state_dict())
