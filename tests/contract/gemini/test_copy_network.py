"""Copies between real vaults: the limit on their rate, and a network of their own on a second loopback address."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import psutil
import pytest

from lmres.gemini import vault_events
from lmres.gemini.client.worker import WorkerVault
from lmres.gemini.protocol.interval import IntervalChoice
from lmres.gemini.vault.copy_rate import TIME_SLICE_S, CopyRateLimiter
from lmres.system import networks
from tests.contract.gemini.slow_vault_kit import fixture_stack  # noqa: F401
from tests.contract.gemini.vault_kit import Group, Node, capture, group_of, restore, restored_whole
from tests.support.waiting import until

SIZE = 1 << 20
CRAWL = SIZE / 1000
"""Bytes per second with which no copy arrives within the bounds of a test."""
SECOND = "127.0.0.2"


def served_at(node: Node) -> set[str]:
    """Return the addresses at which this vault has accepted connections for parts."""
    found = psutil.Process(node.vault.pid).net_connections("tcp")
    ports = {each.laddr.port for each in found if each.status == psutil.CONN_LISTEN} - {node.vault.port}
    return {each.laddr.ip for each in found if each.raddr and each.laddr.port in ports}


def take_over(group: Group, standby: Node, step: int) -> None:
    """Restore rank 0 on a vault that has no copy, from its owner."""
    owner = group.nodes[0]
    restore(standby, 2, owner.vault.snapshots(), (step, 1), (0,), sources=(owner.peer,))
    with ExitStack() as stack:
        worker = standby.connect(0, 2)
        stack.callback(worker.close)
        assert restored_whole(worker).step == step


def test_all_connections_share_one_limit() -> None:
    rate, began_s = CopyRateLimiter(1e6), time.monotonic()
    with ThreadPoolExecutor(8) as pool:
        sent = sum(pool.map(rate.acquire, [SIZE] * 32))
    assert sent <= 1e6 * (time.monotonic() - began_s + 2 * TIME_SLICE_S)


def test_the_limit_holds_back_copies_but_not_a_restore_or_a_forced_step(stack: ExitStack, tmp_path: Path) -> None:
    group = group_of(stack, tmp_path, 1, standbys=2, copy_bytes_per_s=CRAWL)
    group.assign(1)
    (worker,), (owner, holder, standby) = group.workers(1, SIZE), group.nodes
    stack.callback(worker.close)
    capture(worker, 1)
    until(lambda: served_at(owner), "the copy has begun")
    take_over(group, standby, 1)
    assert owner.safe_step() == -1 and owner.status()["least_copy_s"] >= SIZE / CRAWL
    until(lambda: worker.poll_forced(1, lambda: False, wait_for_replication=True), "the step is flushed")
    group.until_safe(1)
    assert [copy.step for copy in holder.vault.snapshots()] == [1]
    capture(worker, 2)
    time.sleep(0.3)  # for a copy that is not held back
    assert owner.safe_step() == 1


@pytest.mark.parametrize(
    ("of_owner", "of_others", "used"),
    [(SECOND, "127.0.0.3", SECOND), (SECOND, None, "127.0.0.1"), (None, SECOND, "127.0.0.1")],
)
def test_copies_take_their_own_network_if_both_hosts_have_it(
    stack: ExitStack, tmp_path: Path, of_owner: str | None, of_others: str | None, used: str
) -> None:
    group = group_of(stack, tmp_path, 1, copy_address=of_owner)
    group.nodes.append(Node(tmp_path, "n1", copy_address=of_others))
    group.assign(1)
    (worker,) = group.workers(1, SIZE)
    stack.callback(worker.close)
    group.advance([worker], 1, SIZE)
    assert served_at(group.nodes[0]) == {used} and not group.nodes[1].told(vault_events.CopyNetworkFailed)


def test_periodic_copies_spare_the_fast_link_on_request_unless_training_waits(stack: ExitStack, tmp_path: Path) -> None:
    """The main address is this host's own, so it is not measured, and any other address counts as faster."""
    group = group_of(stack, tmp_path, 2, other_addresses=(SECOND,))
    group.assign(1)
    workers = group.workers(1, SIZE)
    for worker in workers:
        stack.callback(worker.close)
    owner = group.nodes[0]
    workers[0].report_intervals(choice=IntervalChoice(spares_fast_link=True), overhead={})

    until(lambda: all(worker.agreed_steps.spares_fast_link for worker in workers), "the verdict spares the fast link")
    group.advance(workers, 1, SIZE)
    until(lambda: served_at(owner) == {"127.0.0.1"}, "only the connection for the copy remains")
    assert group.nodes[1].status()["link"]["is_spared"]
    until(lambda: all(worker.safe.step == 1 and worker.safe.transfer_s for worker in workers), "the workers are told")

    def force(worker: WorkerVault) -> None:
        until(lambda: worker.poll_forced(2, lambda: True, wait_for_replication=False), "the step is accepted")

    with ThreadPoolExecutor(len(workers)) as pool:
        list(pool.map(force, workers))
    group.advance(workers, 2, SIZE)
    assert SECOND in served_at(owner)


def test_copies_and_restores_go_on_if_that_network_fails(stack: ExitStack, tmp_path: Path) -> None:
    group = group_of(stack, tmp_path, 1, standbys=2, copy_address=SECOND)
    owner, holder, standby = group.nodes
    owner.vault.disconnect()
    owner.options["copy_address"] = "127.0.0.3"  # the adopted vault names it, but does not listen there
    owner.vault = owner.start()
    group.assign(1)
    (worker,) = group.workers(1, SIZE)
    stack.callback(worker.close)
    group.advance([worker], 1, SIZE)
    take_over(group, standby, 1)
    for node in (holder, standby):
        assert (
            "127.0.0.3"
            in until(lambda node=node: node.told(vault_events.CopyNetworkFailed), "the detour is reported")[0].reason
        )


@pytest.mark.parametrize(
    ("network", "address"),
    [
        ("lo", "127.0.0.1"),
        ("=lo", "127.0.0.1"),
        ("nosuch, 127.0.0.0/8", "127.0.0.1"),
        ("=l", None),
        ("nosuch,127.9.0.0/16", None),
    ],
)
def test_a_network_is_named_by_interfaces_or_subnets(network: str, address: str | None) -> None:
    assert networks.address_in_network(network) == address
