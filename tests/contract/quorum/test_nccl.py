"""The rules around NCCL, with a communicator that fails in its ways."""

import math
import os
import threading
from typing import Any

import pytest
import torch

from lmres.quorum.collectives import nccl
from lmres.quorum.collectives.gloo import GlooGroup
from lmres.quorum.collectives.program_group import ProgramGroup
from lmres.quorum.collectives.states import JoiningQuorum
from lmres.quorum.epoch import HeldState
from tests.contract.quorum.communicator import CpuCommunicator
from tests.contract.quorum.members import Members
from tests.support.messages import mentions


def sums(kind: type, monkeypatch: pytest.MonkeyPatch) -> list[list[float]]:
    """Return what two replicas get as the sum of 1 and 2."""
    monkeypatch.setattr(nccl, "Communicator", kind)
    monkeypatch.setenv("TORCH_NCCL_DUMP_ON_TIMEOUT", "0")  # else it would stay set for other tests

    def work(slot: int, rank: int) -> list[float]:
        replicas = members.create(slot, nccl=nccl.NcclAvailability())
        group = ProgramGroup(None, slot, 2, replicas=replicas)
        replicas.join(JoiningQuorum(held_state=HeldState.IDENTICAL, min_replicas=2))
        return group.allreduce(torch.full((2,), slot + 1.0)).result()[0].tolist()

    with Members() as members:
        results = list(members.run(work).values())
    assert "lmres-nccl" not in {thread.name for thread in threading.enumerate()}
    return results


def test_a_result_is_not_used_if_another_member_has_aborted(monkeypatch: pytest.MonkeyPatch) -> None:
    failing, has_ended = [0, 1], threading.Event()

    class FailsOnce(CpuCommunicator):
        is_stuck = False

        def kernel(self, group: GlooGroup, tensor: torch.Tensor, operation: Any) -> None:
            if len(tensor) == 1 or self.rank not in failing:
                return super().kernel(group, tensor, operation)
            failing.remove(self.rank)
            if self.rank == 1:
                self.is_stuck = has_ended.wait(30)
                self._aborted.wait(30)
            tensor.fill_(math.nan)
            return has_ended.set()

        def has_failed(self) -> bool:
            return self.is_stuck

    assert sums(FailsOnce, monkeypatch) == [[3, 3]] * 2
    assert not failing


def test_a_kernel_that_all_have_launched_and_that_does_not_end_is_repeated(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    stuck = [0, 1]

    class StuckOnce(CpuCommunicator):
        def kernel(self, group: GlooGroup, tensor: torch.Tensor, operation: Any) -> None:
            if len(tensor) == 1 or self.rank not in stuck:
                return super().kernel(group, tensor, operation)
            stuck.remove(self.rank)
            assert self._aborted.wait(60), "waited for the abort"
            tensor.fill_(math.nan)
            return monkeypatch.setattr(nccl, "KERNEL_TIMEOUT_S", 60.0)

    monkeypatch.setattr(nccl, "KERNEL_TIMEOUT_S", 0.1)
    assert sums(StuckOnce, monkeypatch) == [[3, 3]] * 2
    assert mentions(caplog.text, "NCCL", "not finish")


def test_all_use_gloo_if_one_can_not_start(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    class Refused(CpuCommunicator):
        def all_reduce(self, tensor: torch.Tensor, operation: Any) -> Any:
            if self.rank == 1:
                raise RuntimeError("no such interface")
            return self._aborted.is_set

    monkeypatch.setattr(nccl, "INIT_TIMEOUT_S", 0.5)
    assert sums(Refused, monkeypatch) == [[3, 3]] * 2
    assert mentions(caplog.text, "NCCL", "failed to initialize")


def test_all_use_gloo_without_a_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nccl.Communicator, "accepts", CpuCommunicator.accepts)
    assert sums(nccl.Communicator, monkeypatch) == [[3, 3]] * 2


def test_the_groups_of_the_program_keep_their_watchdog(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TORCH_NCCL_ASYNC_ERROR_HANDLING", "1")
    before = dict(os.environ)
    with nccl._passive_watchdog():
        assert os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] == "0"
    assert os.environ == before
