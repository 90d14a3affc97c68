"""A large state is sent beside the training. Whatever happens to that, all replicas stay equal bit for bit."""

import threading
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils import _pytree as pytree

from lmres.adapters.capture import checksum
from lmres.adapters.program.registry import WeakRegistry
from lmres.adapters.replica.checks import digests
from lmres.quorum.collectives import transport
from lmres.quorum.collectives.gloo import GlooGroup
from lmres.quorum.healing import precopy, updates
from lmres.quorum.healing.updates import UpdateSource, UpdateTarget, is_repeatable, largest_update
from tests.contract.quorum.kit import on_all, train, unequal_steps
from tests.contract.quorum.members import Members
from tests.e2e.replicas import received_at_entry


def comes_back(out: Path, slots: int, *kills: str) -> str:
    """Train, check the replicas, and return the log of slot 1."""
    found = train("large.py", out, slots, 5, *kills)
    assert unequal_steps(found) == []
    assert sorted(found) == list(range(1, max(found) + 1))
    assert len(found[max(found)]) == slots
    return (out / "1.log").read_text()


@pytest.mark.parametrize(
    ("kind", "least", "most"), [("plain", 0, 0.5), ("closure", 0, 0.5), ("noise", 1, 1.5), ("own", 8, 8.5)]
)
def test_the_others_wait_only_for_what_a_newcomer_could_not_compute(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str, least: float, most: float
) -> None:
    monkeypatch.setenv("KIND", kind)
    assert least < received_at_entry(comes_back(tmp_path, 2, "1@5")) < most


def test_two_newcomers_get_the_state_of_one_replica_one_after_the_other(tmp_path: Path) -> None:
    comes_back(tmp_path, 3, "1@5", "2@5")
    assert all(received_at_entry((tmp_path / f"{slot}.log").read_text()) < 0.5 for slot in (1, 2))


def test_replicas_that_are_too_few_send_their_state_at_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LEAST", "2")
    assert received_at_entry(comes_back(tmp_path, 2, "1@5")) > 16


@pytest.mark.parametrize(
    ("slots", "trouble"),
    [
        (2, "1 updates:UpdateTarget.apply 2 dies"),
        (2, "1 updates:UpdateTarget.show_gradients 1 dies"),
        (2, "1 updates:UpdateTarget.apply 2 fails"),
        (2, "0 updates:UpdateSource.update 2 fails"),
        (3, "0 updates:UpdateSource.update 2 dies"),
        (3, "0 sender:HealSender.digests 1 dies"),
    ],
)
def test_a_failure_within_a_precopy_harms_no_other_replica(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, slots: int, trouble: str
) -> None:
    monkeypatch.setenv("TROUBLE", trouble)
    comes_back(tmp_path, slots, "1@5")
    assert (tmp_path / "trouble").read_text()


def test_too_few_replicas_end_a_precopy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It needs steps, and they make none."""
    monkeypatch.setenv("LEAST", "2")
    monkeypatch.setenv("TROUBLE", "0 updates:UpdateSource.update 2 kills")
    comes_back(tmp_path, 3, "1@5")


def test_training_does_not_wait_long_for_a_slow_newcomer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATIENCE_S", "0")
    monkeypatch.setenv("TROUBLE", "1 updates:UpdateTarget.apply 1 sleeps")
    assert received_at_entry(comes_back(tmp_path, 2, "1@5")) > 16
    assert "slower than" in (tmp_path / "0.log").read_text()


def test_a_newcomer_enters_if_an_optimizer_stops_within_the_precopy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TROUBLE", "0 updates:UpdateSource.update 2 stops")
    assert received_at_entry(comes_back(tmp_path, 2, "1@5")) > 4


def test_all_workers_of_a_host_share_its_free_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(precopy, "host_room", lambda held, fraction: SimpleNamespace(available=1600))
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "8")
    assert precopy._has_room(100) and not precopy._has_room(101)


def test_a_rank_that_must_meet_does_not_wait_for_the_vote_of_the_others() -> None:
    """The other rank may get its next message only after that reconfiguration."""
    has_voted = threading.Event()

    def work(slot: int, rank: int) -> list[bool]:
        here = both.create(slot, rank)
        assert rank == 0 or slot == 1 or has_voted.wait(20)
        votes = here.ranks.for_all(rank == 1 or slot == 1, False)
        if slot == 0:
            has_voted.set()
        return votes + here.ranks.for_all(True)

    with Members(ranks=2) as both:
        votes = both.run(work)
    assert votes == {(slot, rank): [slot == 1, False, True] for slot in (0, 1) for rank in (0, 1)}


# -- updates -----------------------------------------------------------------------------------------------------------

OPTIMIZERS: dict[str, Callable[[Any], torch.optim.Optimizer]] = {
    **{
        name: getattr(torch.optim, name)
        for name in ("ASGD", "Adadelta", "Adafactor", "Adagrad", "Adam", "Adamax", "NAdam", "RAdam", "RMSprop", "Rprop")
    },
    "momentum": lambda groups: torch.optim.SGD(groups, momentum=0.9, nesterov=True),
    "foreach": lambda groups: torch.optim.AdamW(groups, foreach=True, amsgrad=True),
    "fused, with a scaler": lambda groups: torch.optim.AdamW(groups, fused=True),
}


def program(name: str, seed: int) -> tuple[nn.Module, torch.optim.Optimizer]:
    torch.manual_seed(seed)
    model = nn.ModuleList(nn.Conv2d(5, 5, 3) for _ in range(8)).to(memory_format=torch.channels_last)
    groups = [{"params": model[:3].parameters(), "lr": 0.1}, {"params": model[3:].parameters()}]
    return model, OPTIMIZERS[name](groups)


def backward(model: Any, optimizer: Any, step: int) -> None:
    """Give most parameters a gradient."""
    optimizer.zero_grad()
    sum(layer(torch.randn(2, 5, 4, 4)).square().mean() for i, layer in enumerate(model) if i != step % 9).backward()
    optimizer.param_groups[1]["lr"] *= 0.9
    if optimizer.defaults.get("fused"):
        optimizer.grad_scale, optimizer.found_inf = torch.tensor(4.0), torch.tensor(float(step == 5))


@pytest.mark.parametrize(("name", "has_stepped"), [*((name, True) for name in OPTIMIZERS), ("Adam", False)])
def test_updates_make_the_steps_of_torchs_optimizers(
    name: str, has_stepped: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(updates, "PART_BYTES", 2000)
    (model, optimizer), (other, repeating) = program(name, 0), program(name, 1)
    for each in ((model, optimizer), (other, repeating))[: 1 + has_stepped]:
        backward(*each, step=8)
        each[1].step()
    assert is_repeatable(optimizer)
    repeating.register_step_pre_hook(lambda *args: pytest.fail("the program has noticed a step"))
    living, source = WeakRegistry(), UpdateSource()
    number, target, completes = living.use(repeating, 0), UpdateTarget(living), []
    for step in range(16):
        backward(model, optimizer, step)
        update = source.update(number, optimizer)
        assert transport.pack(update).size <= largest_update([optimizer])
        target.apply(pytree.tree_map_only(torch.Tensor, lambda each: each.contiguous().clone(), update), lambda _: None)
        optimizer.step()
        completes.append(source.is_complete)
    assert not completes[0] and completes[-3], "the state is sent in parts, and the last steps needed only gradients"
    for mine, theirs in zip(other.parameters(), model.parameters(), strict=True):
        torch.testing.assert_close(mine, theirs, rtol=0, atol=0)
        torch.testing.assert_close(repeating.state[mine], optimizer.state[theirs], rtol=0, atol=0)


def test_optimizers_that_may_join_parameters_are_not_repeated() -> None:
    class Own(torch.optim.SGD):
        def step(self, closure: None = None) -> None: ...

    assert not any(is_repeatable(kind(nn.Linear(2, 2).parameters())) for kind in (Own, torch.optim.LBFGS))


def test_the_first_tensors_of_a_payload_can_be_used_while_the_others_arrive(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transport, "SMALL_BYTES", 64)
    monkeypatch.setattr(transport, "LARGE_BYTES", 1000)
    sent = [torch.randn(size) for size in (700, 0, 3, 5000, 250, 9000)]

    def work(group: GlooGroup) -> list[bool]:
        if group.rank == 0:
            packed = transport.pack([each.clone() for each in sent])
            copy = packed.copied(torch.empty(packed.size, dtype=torch.uint8))
            for piece in packed.pieces:
                piece.zero_()
            transport.send(group, 1, copy)
            return []
        incoming = transport.IncomingObject(group, 0, memory=torch.zeros(1 << 17, dtype=torch.uint8))
        tensors, are_equal = incoming.content(), []
        for tensor, wanted in zip(tensors[:-1], sent, strict=False):
            incoming.wait([tensor])
            are_equal.append(torch.equal(tensor, wanted))
        assert not tensors[-1][-100:].any()
        incoming.wait()
        return [*are_equal, torch.equal(tensors[-1], sent[-1])]

    assert on_all(2, work)[1] == [True] * len(sent)


def test_a_receiver_does_not_wait_for_ever_for_the_rest_of_a_payload(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transport, "PART_S", 0.1)

    def work(group: GlooGroup) -> None:
        if group.rank == 0:
            group.wait([group.start("send", [torch.tensor([100])], 1, 0)])
        else:
            with pytest.raises(transport.TooSlow):
                transport.receive(group, 0)

    on_all(2, work)


def test_a_sender_does_not_wait_for_ever_for_the_digests_of_a_newcomer() -> None:
    def work(group: GlooGroup) -> None:
        if group.rank == 0:
            with pytest.raises(transport.TooSlow):
                transport.receive(group, 1, within_s=0.1)

    on_all(2, work)


# -- digests -----------------------------------------------------------------------------------------------------------


def changed(tensor: torch.Tensor) -> list[torch.Tensor]:
    """Return tensors that differ from this one in ways that a plain sum would miss."""
    swapped, signs, last_bits = tensor.clone(), tensor.clone(), tensor.clone()
    swapped[[0, 1]] = tensor[[1, 0]]
    signs[:2] *= -1
    words = last_bits.view(torch.int16)
    words[0] += 1
    words[4] -= 1
    return [swapped, signs, last_bits, torch.cat([tensor[:-1], tensor[-1:] + 1])]


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32, torch.float64])
def test_any_change_of_a_tensor_changes_its_digest(dtype: torch.dtype) -> None:
    tensor = torch.linspace(1, 9, 151, dtype=dtype)[1:]
    others = [*changed(tensor), tensor.view(10, 15), tensor.view(torch.int16)]
    first, same, *rest = digests(dict(enumerate([tensor, tensor.clone(), *others]))).values()
    assert first == same and first not in rest
    as_on_gpu = checksum.on_device([tensor, *changed(tensor)]).tolist()
    assert as_on_gpu[0] not in as_on_gpu[1:]
