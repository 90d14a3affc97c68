"""Managers that meet at a lighthouse mean what torchft's do. Each replica is a thread here."""

import queue
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist

from lmres import quorum
from lmres.cli.main import main
from lmres.errors import ConfigError, LmresError
from lmres.quorum import state_sizes
from lmres.quorum.checkpointing import CheckpointTransport
from lmres.quorum.collectives.buffers import ReceiveBuffers
from lmres.quorum.collectives.gloo import GroupBroken
from lmres.quorum.coordination import LighthouseClient, LighthouseServer
from tests.e2e.kit.cluster import free_port, wait_until

SHORT, LONG = timedelta(seconds=0.2), timedelta(seconds=60)


@pytest.fixture
def lighthouse(request, monkeypatch):
    server = LighthouseServer(
        "127.0.0.1:0", getattr(request, "param", 2), join_timeout_ms=1000, heartbeat_timeout_ms=60_000
    )
    monkeypatch.setenv("TORCHFT_LIGHTHOUSE", server.address())
    yield server
    server.shutdown()


def on_replicas(count, work, ranks=1, pg=None, **settings):
    """Return what ``work(manager, state, replica, rank)`` returns in each thread."""
    stores = [dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False) for _ in range(count)]

    def run(number):
        replica, rank = divmod(number, ranks)
        state = torch.zeros(1)
        place = {"rank": rank, "world_size": ranks, "store_addr": "127.0.0.1", "store_port": stores[replica].port}
        timeouts = {"timeout": LONG, "quorum_timeout": LONG}
        manager = quorum.Manager(pg, state.copy_, state.clone, replica_id=str(replica), **place, **timeouts | settings)
        try:
            return work(manager, state, replica, rank)
        finally:
            manager.shutdown()

    with ThreadPoolExecutor(count * ranks) as pool:
        return list(pool.map(run, range(count * ranks), timeout=120))


@pytest.mark.parametrize("ranks", [1, 2])
@pytest.mark.parametrize("when", ["instead", "before", "after"])
@pytest.mark.parametrize("failing", [(1,), (0, 1)])
def test_an_error_skips_the_step_and_the_replica_stays(lighthouse, ranks, when, failing):
    def work(manager, state, replica, rank):
        skipped, has_failed = 0, replica not in failing or rank != ranks - 1
        while manager.current_step() < 6:
            manager.start_quorum()
            fails = not has_failed and manager.current_step() == 2
            has_failed |= fails
            gradient = torch.full((1,), 1000.0 if fails and when != "after" else 1.0)
            if fails and when != "after":
                manager.report_error(ValueError("wrong"))
            if not (fails and when == "instead"):
                manager.allreduce(gradient).wait()
            if fails and when == "after":
                manager.report_error(ValueError("wrong"))
            if manager.should_commit():
                assert not fails and manager.errored() is None
                state += gradient
            else:
                skipped += 1
        return float(state), manager.num_participants(), skipped > 0 or replica not in failing

    assert on_replicas(2, work, ranks) == [(6.0, 2, True)] * 2 * ranks


def test_one_rank_reports_an_error_while_the_other_replica_is_between_steps(lighthouse):
    def work(manager, state, replica, rank):
        is_first_try = True
        while manager.current_step() < 4:
            is_due = is_first_try and manager.current_step() == 2 and rank == 1
            is_first_try &= not is_due
            if is_due and replica == 1:
                wait_until("the news of the skipped step", lambda: len(manager.replicas.slots) == 1, 30)
            manager.start_quorum(timeout=timedelta(seconds=20))
            gradient = torch.ones(1)
            if is_due and replica == 0:
                manager.report_error(ValueError("wrong"))
            else:
                manager.allreduce(gradient).wait()
            if manager.should_commit():
                state += gradient
        return float(state)

    assert on_replicas(2, work, ranks=2) == [4.0] * 4


def lose_next_result(manager, tracker, finished):
    """Interrupt a unit after all replicas are at the barrier ``finished``, and damage its outputs."""
    group = manager.replicas.get_group(tracker)

    def wait(works):
        del group.wait
        group.wait(works)
        finished.wait(30)
        for output in tracker.outputs:
            output.fill_(-1)
        raise GroupBroken("a member was lost")

    group.wait = wait


@pytest.mark.parametrize("method", ["allreduce", "ddp", "local_sgd"])
@pytest.mark.parametrize("interrupted", [(1,), (0, 1)], ids=["one is behind", "both retry"])
def test_an_interrupted_mean_is_exact_although_the_program_overwrites_its_results(lighthouse, method, interrupted):
    finished = threading.Barrier(2)
    forward_lock = threading.Lock()  # overlapping forward passes would leave a module in a global variable of torch

    def work(manager, state, replica, _):
        model = torch.nn.Linear(1, 1, bias=False)
        ddp = quorum.DistributedDataParallel(manager, model)
        tracker = ddp.process_group.tracker if method == "ddp" else manager.reductions.tracker
        means = []
        for step in range(5):
            if step == 2 and replica in interrupted:
                lose_next_result(manager, tracker, finished)
            value = model.weight.detach().fill_(10 * step + replica)
            if method == "local_sgd":
                quorum.LocalSGD(manager, model, None, 1).sync()
            else:
                manager.start_quorum()
                if method == "ddp":
                    with forward_lock:
                        loss = ddp(value)
                    loss.backward()
                    value = model.weight.grad
                else:
                    manager.allreduce(value).wait()
                assert manager.should_commit()
            means.append(float(value))
            value.zero_()
            if step == 2 and replica not in interrupted:
                finished.wait(30)
        return means

    assert on_replicas(2, work) == [[0.5, 10.5, 20.5, 30.5, 40.5]] * 2


def test_local_sgd_keeps_its_parameters_if_the_step_is_not_committed(lighthouse):
    def work(manager, state, replica, _):
        model = torch.nn.ParameterList([torch.tensor(float(replica))])
        manager.is_complete = lambda: False
        quorum.LocalSGD(manager, model, None, 1).sync()
        return model[0].item()

    assert on_replicas(2, work) == [0.0, 1.0]


class CompressingManager(quorum.Manager):
    def allreduce(self, tensor):
        compressed = tensor.bfloat16()
        work = super().allreduce(compressed)
        work.get_future().then(lambda _: tensor.copy_(compressed))
        return work


@pytest.mark.parametrize("commits", [True, False])
def test_local_sgd_works_with_an_allreduce_that_reduces_a_temporary(lighthouse, monkeypatch, commits):
    monkeypatch.setattr(quorum, "Manager", CompressingManager)

    def work(manager, state, replica, _):
        model = torch.nn.ParameterList([torch.tensor(float(replica))])
        if not commits:
            manager.is_complete = lambda: False
        quorum.LocalSGD(manager, model, None, 1).sync()
        return model[0].item()

    assert on_replicas(2, work) == ([0.5, 0.5] if commits else [0.0, 1.0])


@pytest.mark.parametrize("lighthouse", [1], indirect=True)
@pytest.mark.parametrize("when", ["setup", "join", "join, for lack of memory"])
def test_a_joining_replica_prepares_memory_for_the_state_while_the_donor_computes(lighthouse, monkeypatch, when):
    prepare = ReceiveBuffers.prepare
    addresses = []

    def prepare_and_record(buffers, sizes):
        prepare(buffers, sizes)
        addresses.extend([buffer.data_ptr() for buffer in buffers._by_size[4 << 20]])

    monkeypatch.setattr(ReceiveBuffers, "prepare", prepare_and_record)
    if when == "join, for lack of memory":
        monkeypatch.setattr(state_sizes, "host_available_bytes", lambda: 12 << 20)
    has_set_up = threading.Event()

    def work(manager, state, replica, _):
        def wait_for_sizes():
            wait_until("the sizes", lambda: manager.replicas.barrier_store().find("state sizes/0"), 30)

        weight = torch.zeros(1 << 20)
        if replica == 1 and when != "join":
            wait_for_sizes()
        optimizer = quorum.Optimizer(manager, torch.optim.SGD([weight], momentum=0.5))
        manager.register_state_dict_fn("weight", weight.copy_, weight.detach)
        manager.register_state_dict_fn("optimizer", optimizer.load_state_dict, optimizer.state_dict)
        if replica == 1:
            has_set_up.set()
            wait_for_sizes()
            if when == "setup":
                wait_until("the prepared buffers", lambda: addresses, 30)
            elif when != "join":
                time.sleep(0.2)
                assert not addresses
        elif when == "join":
            assert has_set_up.wait(30)
        while manager.num_participants() < 2:
            optimizer.zero_grad()
            if manager.current_step() == 1:
                wait_until("the prepared buffers", lambda: addresses, 30)
            weight.grad = torch.ones_like(weight)
            manager.allreduce(weight.grad)
            optimizer.step()
        return weight, optimizer.state[weight]["momentum_buffer"]

    donor, joiner = on_replicas(2, work)
    assert all(map(torch.equal, donor, joiner))
    assert joiner[1].data_ptr() in addresses


def test_a_reduction_of_an_abandoned_step_is_no_part_of_the_next(lighthouse):
    def work(manager, state, replica, _):
        has_failed, states = replica == 0, {}
        while manager.current_step() < 6:
            manager.start_quorum()
            gradient = torch.full((1,), 10.0 * replica + manager.current_step())
            reduction = manager.allreduce(gradient)
            if not has_failed and manager.current_step() == 2:
                has_failed = True
                manager.report_error(ValueError("wrong"))
                continue
            reduction.wait()
            if manager.should_commit():
                states[manager.current_step()] = float(state.add_(gradient))
        return states

    first, second = on_replicas(2, work)
    assert 6 in second and second.items() <= first.items()


@pytest.mark.parametrize("lighthouse", [1], indirect=True)
def test_a_replica_alone_keeps_its_state_over_errors_until_max_retries(lighthouse):
    def work(manager, state, *_):
        manager.start_quorum()
        assert manager.should_commit()
        state += 1
        manager.start_quorum()
        failed = torch.futures.Future()
        wrapped = manager.wrap_future(failed, "default")
        failed.set_exception(ValueError("wrong"))
        assert (wrapped.wait(), manager.should_commit(), manager.is_participating()) == ("default", False, False)
        manager.start_quorum()
        assert manager.wrap_future(torch.futures.Future(), 7, SHORT).wait() == 7
        with pytest.raises(RuntimeError, match="max_retries=1"):
            manager.should_commit()
        return float(state), manager.current_step()

    assert on_replicas(1, work, max_retries=1) == [(1.0, 1)]


def test_a_quorum_that_has_timed_out_can_be_waited_for_again(lighthouse):
    has_timed_out = threading.Event()

    def work(manager, state, replica, _):
        if replica == 0:
            with pytest.raises(TimeoutError, match="needs 2 replicas"):
                manager.start_quorum(timeout=SHORT)
            with pytest.raises(TimeoutError):
                manager.should_commit()
            has_timed_out.set()
        assert has_timed_out.wait(60)
        manager.start_quorum()
        return manager.num_participants(), manager.should_commit()

    assert on_replicas(2, work) == [(2, True)] * 2


def test_the_end_of_a_step_times_out_if_another_replica_does_not_come(lighthouse):
    has_timed_out = threading.Event()

    def work(manager, state, replica, _):
        manager.start_quorum()
        manager.allreduce(torch.ones(1)).wait()
        if replica == 0:
            manager.allreduce(torch.ones(1))
            with pytest.raises(TimeoutError, match="the end of the step"):
                manager.should_commit(timeout=SHORT)
            has_timed_out.set()
        assert has_timed_out.wait(60)
        manager.report_error(ValueError("the test is over"))

    on_replicas(2, work)


@pytest.mark.parametrize("lighthouse", [1], indirect=True)
def test_a_lighthouse_serves_one_training_after_another(lighthouse):
    def work(manager, *_):
        manager.start_quorum()
        return manager.should_commit(), manager.current_step()

    assert on_replicas(1, work) == on_replicas(1, work) == [(True, 1)]


@pytest.mark.parametrize("lighthouse", [3], indirect=True)
def test_quantized_means_are_equal_on_all_replicas_and_near_the_exact_one(lighthouse):
    given = [torch.randn(3, 1001, generator=torch.Generator().manual_seed(seed)) for seed in range(3)]

    def work(manager, state, replica, _):
        tensors = given[replica].clone().t(), given[replica].bfloat16(), torch.tensor(torch.inf if replica else 0.0)
        manager.start_quorum()
        for each in [manager.allreduce(tensor, should_quantize=True) for tensor in tensors]:
            each.wait()
        return tensors

    (mean, short, infinite), *others = on_replicas(3, work)
    assert all(torch.equal(mean, theirs[0]) and torch.equal(short, theirs[1]) for theirs in others)
    error = (mean.t() - sum(given) / 3).abs().max()
    assert 1e-4 < error <= 2 * torch.stack(given).abs().max() / 254
    assert torch.allclose(short.float(), mean.t(), atol=0.1) and not infinite.isfinite()


def test_arguments_without_a_use_are_named(lighthouse, caplog):
    quorum.Manager(rank=0, world_size=1, port=1234, quorum_retries=2).shutdown()
    assert "does not use port, quorum_retries" in caplog.text


def test_without_a_lighthouse_the_timeout_of_the_group_is_named(monkeypatch, caplog):
    monkeypatch.setenv("LMRES_QUORUM_ENDPOINT", f"127.0.0.1:{free_port()}")
    quorum.Manager(quorum.ProcessGroupGloo(LONG), rank=0, world_size=1).shutdown()
    assert "does not use the timeout of its process group" in caplog.text


@pytest.mark.parametrize("ranks", [1, 2])
@pytest.mark.parametrize("where", ["before the gradients", "between the gradients", "after the step"])
def test_the_others_go_on_without_a_replica_that_hangs_and_it_comes_back(lighthouse, ranks, where):
    hung_at, have_gone_on = [], threading.Event()

    def work(manager, state, replica, _):
        def reach(place):
            if replica == 2 and place == where and len(states) == 1:
                hung_at.append(manager.current_step())
                assert have_gone_on.wait(60)

        states = {}
        while state < 3:  # it counts the steps after the return
            manager.start_quorum()
            is_back = replica == 2 and have_gone_on.is_set()
            first, second = torch.ones(1), torch.tensor([float(is_back)])
            reach("before the gradients")
            manager.allreduce(first)
            reach("between the gradients")
            manager.allreduce(second)
            if manager.should_commit():
                state += first * (second > 0)
                states[manager.current_step()] = float(state)
            if hung_at and manager.current_step() >= hung_at[0] + 3:
                have_gone_on.set()
            reach("after the step")
        return states

    found = on_replicas(3, work, ranks, pg=quorum.ProcessGroupGloo(SHORT), min_replica_size=2)
    merged = {step: value for states in found for step, value in states.items()}
    assert all(states.items() <= merged.items() and states[max(merged)] == 3 for states in found), found
    assert hung_at[0] + 2 not in found[-1]


def train_until(manager, state, has_ended):
    """Make steps until ``has_ended`` is true for a step of all replicas. Return the state after each."""
    states = {}
    while True:
        manager.start_quorum()
        ends = torch.tensor(manager.replicas.ranks.allreduce_max(has_ended(), allow_reconfigure=False))
        manager.allreduce(ends, reduce_op=dist.ReduceOp.MIN).wait()
        if manager.should_commit():
            states[manager.current_step()] = float(state.add_(1))
            if ends:
                return states
        time.sleep(0.01)


@pytest.mark.parametrize("lighthouse", [1], indirect=True)
@pytest.mark.parametrize("ranks", [1, 2])
def test_replicas_that_have_begun_give_way_to_a_newer_state(lighthouse, ranks):
    have_begun = threading.Event()

    def work(manager, state, replica, _):
        def has_ended():
            if manager.num_participants() == 2:
                have_begun.set()
            return manager.current_step() > 50_000 and manager.num_participants() == 3

        if replica == 2:
            manager.load_state_dict({"step": 50_000, "batches_committed": 0})
            state += 50_000
            assert have_begun.wait(60)
        return max(train_until(manager, state, has_ended).items())

    (last,) = set(on_replicas(3, work, ranks))
    assert last[0] == last[1] > 50_000


@pytest.mark.parametrize("lighthouse", [1], indirect=True)
def test_all_ranks_of_a_sender_that_blocks_come_back(lighthouse):
    have_begun, have_gone_on, blocked = threading.Event(), threading.Event(), []

    def work(manager, state, replica, rank):
        def block():
            if replica == 0 and rank == 1 and have_begun.is_set() and not blocked:
                blocked.append(manager.current_step())
                assert have_gone_on.wait(60)

        def has_ended():
            if replica == 0 and manager.num_participants() == 2:
                have_begun.set()
            if blocked and manager.current_step() > blocked[0] + 3:
                have_gone_on.set()
            return have_gone_on.is_set() and manager.num_participants() == 3

        manager.register_state_dict_fn("blocks", lambda state: None, block)
        assert replica < 2 or have_begun.wait(60)
        return max(train_until(manager, state, has_ended).items())

    (last,) = set(on_replicas(3, work, 2, timeout=timedelta(seconds=2)))
    assert last[0] == last[1]


@pytest.mark.parametrize("lighthouse", [1], indirect=True)
def test_a_joining_replica_times_out_while_the_only_sender_blocks_and_then_gets_its_state(lighthouse):
    has_begun, has_timed_out = threading.Event(), threading.Event()

    def work(manager, state, replica, _):
        manager.register_state_dict_fn("blocks", lambda state: None, lambda: has_timed_out.wait(60))
        if replica == 1:
            assert has_begun.wait(60)
            with pytest.raises(TimeoutError):
                manager.start_quorum(timeout=timedelta(seconds=3))
            has_timed_out.set()
        return train_until(manager, state, lambda: has_begun.set() or manager.num_participants() == 2)

    first, second = on_replicas(2, work, timeout=timedelta(seconds=2))
    assert 1 not in second and second.items() <= first.items()


class Noting(CheckpointTransport):
    """Serves replicas in one process, and fails so often first."""

    def __init__(self, failures):
        self.calls, self._failures, self._offers = [], failures, queue.Queue()

    def metadata(self):
        return "here"

    def send_checkpoint(self, dst_ranks, step, state_dict, timeout):
        self.calls.append(("send", dst_ranks, step))
        self._offers.put(state_dict)

    def recv_checkpoint(self, src_rank, metadata, step, timeout):
        state = self._offers.get(timeout=timeout.total_seconds())
        self.calls.append(("recv", src_rank, metadata, step))
        self._failures -= 1
        if self._failures >= 0:
            raise ConnectionError("planted")
        return {**state, "user": {"default": state["user"]["default"] + 100}}

    def disallow_checkpoint(self):
        self.calls.append("disallow")

    def shutdown(self, wait=True):
        self.calls.append("shutdown")


@pytest.mark.parametrize("failures", [0, 1])
def test_the_state_takes_the_transport_that_is_given(lighthouse, failures):
    def work(manager, state, *_):
        return train_until(manager, state, lambda: True)

    given = Noting(failures)
    assert on_replicas(2, work, checkpoint_transport=given) == [{1: 1.0}, {1: 101.0}]
    assert given.calls == [("send", [1], 0), ("recv", 0, "here", 0), "disallow"] * (1 + failures) + ["shutdown"] * 2


def test_no_replica_skips_a_step_while_all_are_away(lighthouse):
    def work(manager, *_):
        commits = []
        for pause_s in (0, 3, 0):
            manager.start_quorum()
            time.sleep(pause_s)
            manager.allreduce(torch.ones(1))
            commits.append(manager.should_commit())
        return commits

    assert on_replicas(2, work, pg=quorum.ProcessGroupGloo(SHORT)) == [[True] * 3] * 2


def test_a_replica_that_is_slightly_late_after_long_local_steps_does_not_skip(lighthouse):
    """The limit of 5 s applies to the wait for a replica, and not to the time since the last synchronization."""

    def work(manager, state, replica, _):
        commits = []
        for local_steps_s in (0, 6 + 2 * replica):
            time.sleep(local_steps_s)
            manager.start_quorum()
            manager.allreduce(torch.ones(1)).wait()
            commits.append((manager.should_commit(), manager.num_participants()))
        return commits

    assert on_replicas(2, work, pg=quorum.ProcessGroupGloo(timedelta(seconds=4))) == [[(True, 2)] * 2] * 2


def test_a_donor_does_not_skip_its_step_after_a_transfer_that_outlasts_the_timeouts(lighthouse):
    is_training = threading.Event()

    def work(manager, state, replica, _):
        def save_slowly():
            time.sleep(6 if is_training.is_set() else 0)

        manager.register_state_dict_fn("slow", lambda _: None, save_slowly)
        if replica == 2:
            assert is_training.wait(60)
        commits = []
        while manager.num_participants() < 3:
            manager.start_quorum()
            time.sleep(1.2)
            manager.allreduce(torch.ones(1)).wait()
            commits.append(manager.should_commit())
            is_training.set()
        return all(commits)

    assert on_replicas(3, work, pg=quorum.ProcessGroupGloo(timedelta(seconds=3))) == [True] * 3


def test_diloco_without_a_state_of_the_program_averages_no_untrained_parameters(lighthouse):
    """TorchTitan's recipes register no state, and each replica initializes its model differently."""

    def work(replica):
        manager = quorum.Manager(use_async_quorum=False, rank=0, world_size=1, replica_id=str(replica), timeout=LONG)
        model = torch.nn.ParameterList([torch.tensor(1000.0 * replica)])
        inner, outer = (torch.optim.SGD(model.parameters(), lr=1) for _ in range(2))
        try:
            with quorum.DiLoCo(manager, [model], inner, outer, sync_every=1):
                for _ in range(2):
                    model[0].grad = torch.tensor(-2.0)
                    inner.step()
        finally:
            manager.shutdown()
        return model[0].item()

    with ThreadPoolExecutor(2) as pool:  # the second replica adds nothing to the first average
        assert list(pool.map(work, range(2), timeout=120)) == [1.0 + 2.0] * 2


def test_a_wrong_address_says_what_to_do(lighthouse):
    with pytest.raises(ConfigError, match=r"store_addr: found .*expected HOST:PORT"):
        quorum.ProcessGroupGloo().configure("127.0.0.1/prefix", "0", 0, 1)
    with pytest.raises(ConfigError, match="expected HOST:PORT"):
        quorum.Manager(rank=0, world_size=1, lighthouse_addr="http://127.0.0.1:port")
    with pytest.raises(TimeoutError, match="start lmres lighthouse"):
        quorum.Manager(rank=0, world_size=1, lighthouse_addr=f"127.0.0.1:{free_port()}", connect_timeout=SHORT)
    with pytest.raises(ConfigError, match="choose another address"):
        LighthouseServer(lighthouse.address(), 1)


def test_clients_form_quorums_of_their_own(lighthouse):
    client = LighthouseClient(lighthouse.address(), LONG)

    def ask(*names, **settings):
        with ThreadPoolExecutor(len(names)) as pool:
            found = list(pool.map(lambda name: client.quorum(name, LONG, data={"of": name}, **settings), names))
        assert found == [found[0]] * len(names)
        return found[0].quorum_id, [member.data["of"] for member in found[0].participants]

    with pytest.raises(TimeoutError, match="needs 2 replicas"):
        client.quorum("a", SHORT)
    assert ask("b", "a") == ask("a", "b") == (1, ["a", "b"])
    client.heartbeat("c")
    with pytest.raises(TimeoutError):
        client.quorum("c", SHORT)
    assert ask("a", "c") == (2, ["a", "c"])  # b lives, but has not come within the join timeout


@pytest.mark.parametrize(("is_reachable", "has_secret"), [(True, False), (True, True), (False, False)])
def test_the_command_warns_if_any_host_may_join(is_reachable, has_secret, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr("signal.sigwait", lambda _: None)
    monkeypatch.setattr("lmres.cli.lighthouse.raise_open_file_limit", lambda _: None)
    if is_reachable:  # a test opens no port to other hosts
        monkeypatch.setattr("lmres.quorum.lighthouse.server.is_loopback", lambda _: False)
        monkeypatch.setattr("lmres.quorum.lighthouse.server.is_loopback_host", lambda _: False)
    assert main(["secret", str(tmp_path / "secret")]) == 0
    assert main(["lighthouse", "--bind=127.0.0.1:0", *[f"--secret-file={tmp_path / 'secret'}"] * has_secret]) == 0
    assert capsys.readouterr().err.count("has no secret_file") == (is_reachable and not has_secret)


def test_a_lighthouse_on_loopback_serves_only_its_user(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    server = LighthouseServer(bind="127.0.0.1:0", min_replicas=1)
    try:
        assert LighthouseClient(server.address(), LONG).quorum("a", LONG).quorum_id == 1
        monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "another user"))
        with pytest.raises(LmresError, match="secret_file"):
            LighthouseClient(server.address(), LONG)
    finally:
        server.shutdown()
