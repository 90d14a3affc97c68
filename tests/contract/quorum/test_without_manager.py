"""Process groups and transports, without a Manager. Each member is a thread here."""

import copy
import urllib.error
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist

from lmres.quorum.checkpointing import HTTPTransport, PGTransport
from lmres.quorum.process_group import ErrorSwallowingProcessGroupWrapper, ProcessGroupGloo, ReconfigureOptions

pytestmark = pytest.mark.default

SHORT, LONG = timedelta(seconds=0.2), timedelta(seconds=60)


@pytest.fixture
def groups(monkeypatch):
    """Return three configured groups, and a function that runs work on some of them."""
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    made = [ProcessGroupGloo(LONG) for _ in range(3)]

    def on(count, work, configure=""):
        def run(rank):
            if configure:
                made[rank].configure(f"127.0.0.1:{store.port}/{configure}", str(rank), rank, count)
            return work(made[rank], rank)

        with ThreadPoolExecutor(count) as pool:
            return list(pool.map(run, range(count), timeout=120))

    on(3, lambda *_: None, configure="first")
    yield made, on
    for each in made:
        each.shutdown()


def total(pg, rank):
    tensor = torch.tensor([rank + 1.0])
    dist.all_reduce(tensor, group=pg)
    return float(tensor)


def test_a_timeout_of_none_means_the_timeout_of_the_group(groups):
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)

    def work(pg, rank):
        pg.configure(f"127.0.0.1:{store.port}/second", str(rank), rank, 2, timeout=None)
        return total(pg, rank)

    assert groups[1](2, work) == [3.0, 3.0]


def test_collectives_and_ddp(groups):
    start = torch.nn.Linear(1, 1, bias=False)

    def work(pg, rank):
        own, gathered, part, swapped = torch.tensor([rank + 1.0]), torch.zeros(3), torch.zeros(1), torch.zeros(3)
        works = [
            pg.allgather_into_tensor_coalesced([gathered], [own]),
            pg.reduce_scatter([part], [list(torch.arange(3.0).view(3, 1))]),
            pg.alltoall_base(swapped, torch.arange(3.0) + 10 * rank, [], []),
            pg.barrier(),
        ]
        assert all(each.wait() for each in works)
        model = torch.nn.parallel.DistributedDataParallel(copy.deepcopy(start), process_group=pg)
        model(own).backward()
        return gathered.tolist(), float(part), swapped.tolist(), float(model.module.weight.grad)

    assert groups[1](3, work) == [([1, 2, 3], 3 * rank, [rank, 10 + rank, 20 + rank], 2.0) for rank in range(3)]


@pytest.mark.parametrize("how", ["aborted", "timed out"])
def test_a_group_reports_the_loss_of_a_member_and_is_configured_again(groups, how):
    made, on = groups
    assert on(3, total) == [6.0] * 3

    def fails(pg, rank):
        pg.set_timeout(LONG if how == "aborted" else SHORT)
        with pytest.raises(RuntimeError, match="aborted"):
            total(pg, rank)
        pg.set_timeout(LONG)
        tolerant = ErrorSwallowingProcessGroupWrapper(pg)
        assert total(tolerant, rank) == rank + 1 and tolerant.error() is not None
        return str(pg.errored())

    if how == "aborted":
        made[2].abort()
    assert any(how in error for error in on(2, fails))
    assert on(2, lambda pg, rank: (total(pg, rank), pg.errored(), pg.size()), configure="next") == [(3.0, None, 2)] * 2


def test_groups_meet_by_their_handles_in_the_given_order(groups, monkeypatch):
    monkeypatch.setattr("socket.gethostname", lambda: "127.0.0.1")
    made, on = groups
    first, second, third = (pg.get_reconfigure_handle() for pg in made)
    pair = ReconfigureOptions(uuid=1, handles=[second, first])
    found = on(2, lambda pg, rank: (pg.reconfigure(pair).wait(), total(pg, rank), pg.rank(), pg.size()))
    assert found == [(True, 3.0, 1, 2), (True, 3.0, 0, 2)]
    with pytest.raises(ValueError, match="expected this group's"):
        made[2].reconfigure(pair)
    with pytest.raises(RuntimeError, match="cannot connect to the other replicas"):
        made[2].reconfigure(ReconfigureOptions(uuid=2, handles=[third, first], timeout=SHORT))


def test_a_state_goes_through_a_group_into_the_receivers_tensors(groups):
    state, own = {"weight": torch.rand(600, 600), "step": 3}, {"weight": torch.zeros(600, 600)}

    def work(pg, rank):
        transport = PGTransport(pg, LONG, "cpu", state_dict=(lambda: own) if rank == 2 else None)
        if rank == 0:
            return transport.send_checkpoint([1, 2], 3, state, LONG)
        return transport.recv_checkpoint(0, "", 3, LONG)

    for received in groups[1](3, work)[1:]:
        assert received["step"] == 3 and torch.equal(received["weight"], state["weight"])
    assert torch.equal(own["weight"], state["weight"])
    with pytest.raises(RuntimeError, match="timed out"):
        PGTransport(groups[0][1], LONG).recv_checkpoint(0, "", 4, SHORT)


def test_a_state_is_offered_over_http_only_for_its_step_and_its_address(monkeypatch):
    monkeypatch.setenv("LMRES_QUORUM_LOCAL_ADDR", "127.0.0.1")
    sender, state = HTTPTransport[dict](timedelta(seconds=5)), {"weight": torch.rand(600, 600).t(), "name": "a"}
    receive, address = HTTPTransport(LONG).recv_checkpoint, sender.metadata()
    try:
        sender.send_checkpoint([1], 7, state, LONG)
        received = receive(0, address, 7, LONG)
        assert received["name"] == "a" and torch.equal(received["weight"], state["weight"])
        with pytest.raises(urllib.error.HTTPError, match="serving 7"):
            receive(0, address, 8, LONG)
        with pytest.raises(urllib.error.HTTPError, match="404"):
            receive(0, address[:-3] + "/", 7, LONG)
        sender.disallow_checkpoint()
        with pytest.raises(OSError, match="timed out"):
            receive(0, address, 7, SHORT)
    finally:
        sender.shutdown()
