"""Programs for torchft find its names here, and a clear error where quorum mode can not do the same."""

import importlib
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any
from unittest.mock import create_autospec

import numpy
import pytest
import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as funcol
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

from lmres import quorum
from lmres.adapters.capture import values
from lmres.drill.cluster import wait_until
from lmres.errors import ConfigError
from lmres.quorum.checkpointing.http_transport import HTTPTransport
from lmres.quorum.checkpointing.pg_transport import PGTransport
from lmres.quorum.manager import WorldSizeMode
from lmres.quorum.manager_state import ManagerState
from lmres.quorum.membership.heartbeat import is_alive
from lmres.quorum.process_group import ManagedProcessGroup
from tests.e2e.kit.cluster import free_port
from tests.support import leaks

NAMES = {
    "": "DistributedDataParallel DistributedSampler Manager Optimizer ProcessGroupNCCL ProcessGroupXCCL"
    " ProcessGroupBabyNCCL ProcessGroupBabyXCCL ProcessGroupGloo",
    ".checkpointing": "CheckpointTransport HTTPTransport",
    ".checkpointing.transport": "CheckpointTransport",
    ".data": "DistributedSampler",
    ".ddp": "DistributedDataParallel PureDistributedDataParallel",
    ".local_sgd": "DiLoCo LocalSGD extract_local_tensor",
    ".manager": "Manager WorldSizeMode",
    ".optim": "OptimizerWrapper",
    ".process_group": "ManagedProcessGroup ProcessGroupBabyGloo ProcessGroupGloo ProcessGroupNCCL",
}


@pytest.mark.parametrize("module", NAMES)
def test_torchfts_names_are_there(module: str) -> None:
    found = importlib.import_module(f"lmres.quorum{module}")
    assert [name for name in NAMES[module].split() if not hasattr(found, name)] == []


@pytest.mark.parametrize("name", ["ProcessGroupXCCL", "ProcessGroupBabyXCCL"])
def test_other_backends_can_be_imported_but_not_used(name: str) -> None:
    with pytest.raises(RuntimeError, match=f"{name} .* use lmres.quorum.ProcessGroupGloo"):
        getattr(quorum, name)(timeout=timedelta(seconds=10))


def test_what_would_change_the_results_is_refused() -> None:
    with pytest.raises(ConfigError, match="pg must be"):
        quorum.Manager(pg=torch.distributed.HashStore())
    with pytest.raises(ConfigError, match=r"world_size_mode.*DYNAMIC"):
        quorum.Manager(world_size_mode=WorldSizeMode.FIXED_WITH_SPARES)
    with pytest.raises(ConfigError, match="checkpoint_transport dict"):
        quorum.Manager(checkpoint_transport={})  # type: ignore[arg-type]


def test_the_first_optimizer_drives_a_mock_of_the_manager() -> None:
    manager = create_autospec(quorum.Manager)
    optimizers = [quorum.Optimizer(manager, torch.optim.SGD([torch.zeros(1, requires_grad=True)])) for _ in range(2)]
    for optimizer in optimizers:
        optimizer.zero_grad()
        optimizer.step()
    assert (manager.start_quorum.call_count, manager.should_commit.call_count) == (1, 1)
    assert quorum.Manager.first is None and manager.first is optimizers[0]


def test_a_replica_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LMRES_QUORUM_ENDPOINT", f"127.0.0.1:{free_port()}")
    pg = quorum.ProcessGroupGloo(timeout=timedelta(seconds=5))
    transports = HTTPTransport(timeout=timedelta(seconds=10), num_chunks=0), PGTransport(pg, timeout=None, device="cpu")
    manager = quorum.Manager(
        pg, None, None, 1, rank=0, world_size=1, replica_id="train_0", checkpoint_transport=transports[1]
    )
    manager.set_state_dict_fns(lambda state: None, dict)
    assert (manager.num_participants(), manager.participating_rank(), manager.is_participating()) == (0, None, False)
    with pytest.raises(RuntimeError, match="no step"):
        manager.allreduce(torch.ones(2))
    model = quorum.DistributedDataParallel(manager, torch.nn.Linear(2, 2))
    with pytest.raises(RuntimeError, match="no step"):
        model(torch.ones(1, 2)).sum().backward()

    with pytest.raises(ConfigError, match="allow_heal"):
        manager.start_quorum(allow_heal=False)
    manager.start_quorum()
    assert (manager.num_participants(), manager.participating_rank(), manager.is_participating()) == (1, 0, True)
    with pytest.raises(ValueError, match="floating point"):
        manager.allreduce(torch.ones(2, dtype=torch.int64))
    work = manager.allreduce(torch.ones(2))
    doubled = work.get_future().then(lambda future: future.value() * 2)
    assert work.wait()
    assert doubled.value().tolist() == [2, 2]
    assert manager.should_commit()
    assert manager.state_dict() == {"step": 1, "batches_committed": 1}

    manager.report_error(ValueError("wrong"))
    assert not manager.should_commit()
    manager.shutdown(wait=False)


def test_diloco_moves_the_shards_of_a_model(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LMRES_QUORUM_ENDPOINT", f"127.0.0.1:{free_port()}")
    earlier = leaks.running()
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    leaks.excuse_gloo(earlier)  # torch keeps the group of a sharded model, also after it is destroyed
    try:
        model = torch.nn.Linear(2, 1, bias=False)
        fully_shard(model, mesh=init_device_mesh("cpu", (1,)))
        manager = quorum.Manager(rank=0, world_size=1, use_async_quorum=False)
        inner, outer = (torch.optim.SGD(model.parameters(), lr=lr) for lr in (1.0, 0.5))
        before = model.weight.full_tensor().detach().clone()
        with quorum.DiLoCo(manager, [model], inner, outer, sync_every=1):
            model(torch.ones(1, 2)).sum().backward()
            inner.step()
        assert torch.allclose(model.weight.full_tensor(), before - 0.5)
        manager.shutdown()
    finally:
        dist.destroy_process_group()


def test_a_hook_of_torchs_ddp_may_return_a_mean_that_is_not_there_yet(monkeypatch: pytest.MonkeyPatch) -> None:
    """Ranks of a replica average their gradients so, and then those of all replicas."""
    monkeypatch.setenv("LMRES_QUORUM_ENDPOINT", f"127.0.0.1:{free_port()}")
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1, bias=False))
        manager = quorum.Manager(rank=0, world_size=1)
        model.register_comm_hook(manager, lambda state, bucket: state.allreduce(bucket.buffer()).get_future())
        manager.start_quorum()
        model(torch.ones(1, 2)).sum().backward()
        assert model.module.weight.grad.tolist() == [[1.0, 1.0]]
        manager.shutdown()
    finally:
        dist.destroy_process_group()


def test_a_replica_that_reports_an_error_does_not_hold_up_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LMRES_QUORUM_ENDPOINT", f"127.0.0.1:{free_port()}")
    first, second = (quorum.Manager(None, print, dict, rank=0, world_size=1, replica_id=str(i)) for i in range(2))

    def work() -> float:
        second.start_quorum()
        mean = torch.ones(1)
        second.allreduce(mean).wait()
        return float(mean)

    def has_joined() -> bool:
        first.start_quorum()
        return first.num_participants() == 2 or not first.should_commit()

    first.start_quorum()
    with ThreadPoolExecutor(1) as pool:
        result = pool.submit(work)
        wait_until("the second replica has joined", has_joined)
        first.report_error(ValueError("wrong"))
        assert result.result(timeout=60) == 1.0
    first.shutdown()
    second.shutdown()


def test_a_program_may_make_a_new_manager(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LMRES_QUORUM_ENDPOINT", f"127.0.0.1:{free_port()}")
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    place: Any = {"world_size": 2, "store_addr": "127.0.0.1", "store_port": store.port, "replica_id": "0"}

    def work(rank: int) -> list[int]:
        steps = []
        for _ in range(2):
            manager = quorum.Manager(rank=rank, **place)
            manager.start_quorum()
            assert manager.should_commit()
            steps.append(manager.current_step())
            manager.shutdown()
        return steps

    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(work, range(2), timeout=60)) == [[1, 1]] * 2


def test_forwards_do_not_need_the_other_replicas(monkeypatch: pytest.MonkeyPatch) -> None:
    """torch's DDP sends buffers before each forward but the first. So a new replica would not send them when others do,
    and all would wait for ever."""
    monkeypatch.setenv("LMRES_QUORUM_ENDPOINT", f"127.0.0.1:{free_port()}")
    manager = quorum.Manager(rank=0, world_size=1)
    model = quorum.DistributedDataParallel(manager, torch.nn.BatchNorm1d(2), skip_all_reduce_unused_params=True)
    assert not model.skip_all_reduce_unused_params, "the backward would wait for the skipped buckets"
    manager.start_quorum()
    model(torch.rand(4, 2)).sum().backward()
    units = [each.num_started for each in manager.replicas.trackers]
    model(torch.rand(4, 2))
    assert [each.num_started for each in manager.replicas.trackers] == units
    manager.shutdown()


def test_functional_collectives_find_the_group_of_all_replicas(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LMRES_QUORUM_ENDPOINT", f"127.0.0.1:{free_port()}")
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        manager = quorum.Manager(rank=0, world_size=1)
        group = ManagedProcessGroup(manager)
        group.register("dp_replicate")
        manager.start_quorum()
        assert funcol.all_reduce(torch.ones(2), "avg", group).tolist() == [1, 1]
        group.unregister()
        manager.shutdown()
    finally:
        dist.destroy_process_group()


def test_a_sampler_that_loses_nothing_says_what_it_needs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LMRES_QUORUM_ENDPOINT", f"127.0.0.1:{free_port()}")
    manager = quorum.Manager(rank=0, world_size=1)
    sampler = quorum.DistributedSampler(range(6), manager=manager, shuffle=False)  # type: ignore[arg-type]
    with pytest.raises(ConfigError, match="num_workers=0"):
        next(iter(DataLoader(range(6), sampler=sampler, num_workers=1)))  # type: ignore[arg-type]
    with pytest.raises(ConfigError, match="drop_last"):
        next(iter(DataLoader(range(6), batch_size=4, sampler=sampler, drop_last=True)))  # type: ignore[arg-type]

    batches = iter(DataLoader(range(6), batch_size=4, sampler=sampler))  # type: ignore[arg-type]
    assert next(batches).tolist() == [0, 1, 2, 3]
    with pytest.raises(RuntimeError, match=r"gradients.*averaged"):
        next(batches)
    with pytest.raises(RuntimeError, match="samples"):
        manager.should_commit()
    manager.shutdown()


@pytest.mark.parametrize("place", [{"group_rank": 2, "num_replicas": 3}, {}])
def test_the_form_of_torchfts_sampler(place: dict[str, int]) -> None:
    dist.init_process_group("fake", store=dist.HashStore(), rank=2, world_size=3)
    try:
        sampler = quorum.DistributedSampler(range(12), 1, 2, **place, shuffle=False)  # type: ignore[arg-type]
    finally:
        dist.destroy_process_group()
    assert (sampler.global_rank, sampler.global_world_size, list(sampler)) == (5, 6, [5, 11])


@pytest.mark.parametrize("has_begun", [False, True])
def test_shutdown_ends_the_heartbeat_and_the_groups(monkeypatch: pytest.MonkeyPatch, has_begun: bool) -> None:
    monkeypatch.setenv("LMRES_QUORUM_ENDPOINT", f"127.0.0.1:{free_port()}")
    manager = quorum.Manager(rank=0, world_size=1)
    if has_begun:
        manager.start_quorum()
        manager.allreduce(torch.ones(1)).wait()
    address, now = manager.replicas.membership.local_member.heartbeat_address(0), manager.replicas.connector.active
    wait_until("the heartbeat", lambda: is_alive(address))
    manager.shutdown()
    assert not is_alive(address)
    assert [group._group for group in (now.control, *now.groups.values())] == [None] * (1 + has_begun)
    with pytest.raises(RuntimeError, match="shut down"):
        manager.start_quorum()


def test_the_state_of_a_sampler_and_of_diloco_can_be_stored(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LMRES_QUORUM_ENDPOINT", f"127.0.0.1:{free_port()}")
    manager, model = quorum.Manager(use_async_quorum=False), torch.nn.Linear(2, 2)
    try:
        quorum.DiLoCo(manager, [model], *(torch.optim.SGD(model.parameters()) for _ in range(2)), sync_every=2)
        next(iter(quorum.DistributedSampler(range(8), manager=manager)))
        tensors: dict[str, torch.Tensor] = {}

        def put(tensor: torch.Tensor, path: tuple[object, ...]) -> str:
            tensors[str(path)] = tensor
            return str(path)

        stored = values.encode(manager._state.save(), (), put)
        manager._state.load(values.decode(stored, lambda item, _: tensors[item]))
        assert values.encode(manager._state.save(), (), put) == stored
    finally:
        manager.shutdown()


@pytest.mark.parametrize("rate", [0.25, numpy.float64(0.25)], ids=["float", "numpy"])
def test_learning_rates_are_stored_beside_the_state(rate) -> None:
    optimizer = torch.optim.SGD(torch.nn.Linear(2, 2).parameters(), lr=0.5)
    first, state = optimizer.state_dict(), ManagerState(print, None)
    state.optimizer = optimizer
    state.state_dict_fns["stale"] = optimizer.load_state_dict, lambda: first
    optimizer.param_groups[0]["lr"] = rate
    stored = state.save()
    state.load(stored)
    assert optimizer.param_groups[0]["lr"] == 0.25
    state.load(stored[:2])  # as format 4 has it
    assert optimizer.param_groups[0]["lr"] == 0.5
