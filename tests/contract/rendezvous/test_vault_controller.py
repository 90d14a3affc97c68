"""What an agent orders of its vault, with real vaults: which are killed, and standbys that come late."""

import errno
import itertools
import os
import signal
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from lmres.errors import VaultError
from lmres.gemini import vault_events
from lmres.gemini.client import agent as vault
from lmres.gemini.client.agent import SOCKET_NAME, Vault
from lmres.gemini.files import layout
from lmres.gemini.protocol.inventory import PART_NAMES, SnapshotInventory
from lmres.policy.schema import parse_policy
from lmres.rendezvous.agent import vault_controller
from lmres.rendezvous.protocol.control_cycle import SaveStep
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.vault_commands import VaultPlan
from lmres.system import backoff
from tests.contract.gemini.vault_kit import RUN, Node, capture, capture_again, check_whole
from tests.contract.rendezvous.controller_kit import FIRST, SECOND, Agent
from tests.support.messages import mentions
from tests.support.waiting import BOUND_S, until


@pytest.fixture
def agent(tmp_path: Path) -> Iterator[Agent]:
    agent = Agent(tmp_path / "n0")
    yield agent
    agent.safe.close()
    assert not (agent.folder / SOCKET_NAME).exists()


@pytest.fixture
def other(tmp_path: Path) -> Iterator[Node]:
    node = Node(tmp_path, "n1")
    yield node
    node.close()


def vault_plan(plan: Plan, *holdings: SnapshotInventory) -> VaultPlan:
    names = [h.node_id for h in holdings]
    return VaultPlan(
        plan=plan,
        slot=0,
        inventories={h.node_id: h for h in holdings},
        domains={n: n for n in ("n0", *names)},
        standbys=tuple(names),
    )


def held_by(other: Node, generation: int = 0) -> SnapshotInventory:
    vault = other.vault
    return SnapshotInventory(
        node_id=other.name,
        incarnation="i1",
        generation=generation,
        address=vault.address,
        port=vault.port,
        copies=vault.freeze(generation) if generation else (),
    )


def keep_step_1(other: Node) -> SnapshotInventory:
    other.assign(1, 0)
    worker = other.reserving(0, 1, 1 << 20)
    capture(worker, 1)
    until(lambda: other.safe_step() == 1, "step 1 is safe")
    worker.close()
    return held_by(other, 1)


def test_a_vault_killed_between_the_plan_and_the_workers_is_told_again(agent: Agent, other: Node) -> None:
    now = vault_plan(SECOND, keep_step_1(other))
    agent.safe.update_plan(now)
    agent.settle()
    agent.kill_vault()
    worker = agent.begin(now)
    found = worker.await_restore(BOUND_S / 2)
    assert found is not None and found.step == 1
    check_whole(found, 0)
    worker.close()


def test_a_standby_that_comes_late_holds_copies(agent: Agent, other: Node) -> None:
    worker = agent.begin(vault_plan(FIRST))
    assert agent.copies_wanted() == 1
    agent.safe.update_plan(vault_plan(FIRST, held_by(other)))
    assert agent.copies_wanted() == 2
    other.assign(1)
    worker.reserve(shared_bytes=1 << 20, own_bytes=4096)
    capture(worker, 1)
    until(
        lambda: [c for c in other.vault.freeze(1) if c.step == 1 and len(c.has) == len(PART_NAMES)],
        "the standby has a copy",
    )
    agent.safe.update_plan(vault_plan(FIRST))
    assert agent.copies_wanted() == 1, "it has gone"
    worker.close()


def test_what_was_told_does_not_change_for_a_standby(agent: Agent, other: Node) -> None:
    worker = agent.begin(vault_plan(FIRST))
    agent.safe.freeze(1)
    agent.safe.update_plan(vault_plan(FIRST, held_by(other)))
    assert agent.copies_wanted() == 1
    assert agent.vault().status()["frozen"]
    worker.close()


def test_a_plan_that_does_not_come_leaves_the_state_protected(agent: Agent) -> None:
    worker = agent.begin(vault_plan(FIRST))
    worker.reserve(shared_bytes=1 << 20, own_bytes=4096)
    capture(worker, 1)
    until(lambda: vault_events.FirstSnapshotSafe in agent.told, "step 1 is safe")
    agent.safe.freeze(1)
    until(lambda: agent.safe.inventory, "it has told")

    def thawed() -> bool:
        agent.safe.unfreeze()
        return agent.safe.inventory is None

    until(thawed, "nobody asks any more")
    agent.settle()
    capture(worker, 2)
    agent.safe.freeze(1)
    until(lambda: agent.safe.inventory, "it has told again")
    held = agent.safe.inventory
    assert held is not None and max(c.step for c in held.copies) == 2
    worker.close()


def test_that_there_was_a_state_outlives_the_vault(agent: Agent) -> None:
    worker = agent.begin(vault_plan(FIRST))
    worker.reserve(shared_bytes=1 << 20, own_bytes=4096)
    capture(worker, 1)
    until(lambda: vault_events.FirstSnapshotSafe in agent.told, "step 1 is safe")
    agent.kill_vault()
    agent.safe.freeze(1)
    agent.settle()
    held = agent.safe.inventory
    assert held is not None and held.ever and held.copies == () and held.port
    worker.close()


def test_a_killed_vault_leaves_no_socket(agent: Agent) -> None:
    agent.kill_vault()
    until((agent.folder / SOCKET_NAME).exists, "the next vault has a socket, and the agent removes it when it ends")


def test_what_must_outlast_the_host_lies_in_files_below_the_agents_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    policy = parse_policy("schema_version: 1\ncheckpoint: {durable: {directory: kept}}\n", source="test")
    agent = Agent(tmp_path / "n0", policy)
    try:
        worker = agent.begin(VaultPlan(plan=FIRST, slot=0, inventories={}, domains={}))
        worker.reserve(shared_bytes=1 << 20, own_bytes=4096)
        capture(worker, 1)
        agent.safe.save(SaveStep(step=1, origin=1, ranks=(0,)))
        saved = until(lambda: agent.safe.save_result, "it is said what became of it")
        assert (saved.step, saved.origin, saved.problem) == (1, 1, "")
        assert [found.key.step for found in layout.scan(tmp_path / "kept", RUN).copies] == [1]
        worker.close()
    finally:
        agent.safe.close()


def test_the_summary_shows_failing_writes_until_one_succeeds(tmp_path: Path) -> None:
    blocked = tmp_path / "files"
    blocked.write_text("not a folder")
    text = f"schema_version: 1\ncheckpoint: {{durable: {{directory: {blocked}, interval_steps: 1}}}}\n"
    agent = Agent(tmp_path / "n0", parse_policy(text, source="test"))
    try:
        worker = agent.begin(vault_plan(FIRST))
        worker.reserve(shared_bytes=1 << 20, own_bytes=4096)
        steps = itertools.count(1)

        def is_failing_after_a_step() -> bool | None:
            capture_again(worker, next(steps))
            return agent.safe.summary and agent.safe.summary.is_write_failing

        until(is_failing_after_a_step, "the summary shows the failure")
        blocked.unlink()
        until(lambda: is_failing_after_a_step() is False, "the summary shows that writes work again")
        assert layout.scan(blocked, RUN).copies
        worker.close()
    finally:
        agent.safe.close()


def test_a_vault_that_dies_cannot_save_and_that_is_said(agent: Agent) -> None:
    agent.begin(VaultPlan(plan=FIRST, slot=0, inventories={}, domains={})).close()
    agent.kill_vault()
    agent.safe.save(SaveStep(step=1, origin=1, ranks=(0,)))
    assert until(lambda: agent.safe.save_result, "it is said what became of it").problem


def stop(pid: int) -> None:
    os.kill(pid, signal.SIGSTOP)


def kill(pid: int) -> None:
    os.kill(pid, signal.SIGKILL)


@pytest.mark.parametrize("hurt", [kill, stop])
def test_a_vault_is_replaced_while_the_workers_go_on(
    agent: Agent, other: Node, hurt: Callable[[int], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The others learn where the new one is, and hold copies for it as before."""
    monkeypatch.setattr(vault, "STATUS_TIMEOUT_S", 0.3)
    now = vault_plan(FIRST, held_by(other))
    worker = agent.begin(now)
    other.assign(1)
    worker.reserve(shared_bytes=1 << 20, own_bytes=4096)
    capture(worker, 1)
    until(lambda: vault_events.FirstSnapshotSafe in agent.told, "step 1 is safe")
    first = agent.pid()
    hurt(first)
    until(lambda: vault_events.VaultUnavailable in agent.told, "it is told")
    capture_again(worker, 5)
    until(lambda: vault_events.ProtectionResumed in agent.told, "the state is protected again")
    assert agent.pid() != first
    assert agent.told.count(vault_events.VaultUnavailable) == 1
    told = agent.safe.inventory
    assert told is not None and told.port == agent.vault().port and told.copies == ()
    until(
        lambda: [c for c in other.vault.freeze(1) if c.step == 5 and len(c.has) == len(PART_NAMES)],
        "there is a copy again",
    )
    worker.close()


def test_where_no_vault_can_be_had_it_is_said_once_and_tried_again(
    agent: Agent, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backoff, "RESTART_DELAYS_MS", (0,))
    worker = agent.begin(vault_plan(FIRST))
    starts: list[int] = []

    def fail(*_: object, **__: object) -> Vault:
        starts.append(1)
        raise VaultError("no memory")

    with monkeypatch.context() as broken:
        broken.setattr(Vault, "start", fail)
        broken.setattr(vault_controller, "STATUS_INTERVAL_S", 0.05)
        kill(agent.pid())
        until(lambda: len(starts) > 3, "it is tried again")
        assert agent.told.count(vault_events.VaultUnavailable) == 2, "it has died; no other can be had"
    worker.reserve(shared_bytes=1 << 20, own_bytes=4096)
    capture_again(worker, 5)
    until(lambda: vault_events.ProtectionResumed in agent.told, "the state is protected again")
    worker.close()


def test_the_end_of_an_earlier_order_is_not_that_of_the_newest(agent: Agent) -> None:
    agent.begin(vault_plan(FIRST))
    agent.safe.save(SaveStep(step=1, origin=1, ranks=(0,)))
    newest = SaveStep(step=2, origin=1, ranks=(0,))
    agent.safe.save(newest)
    agent.safe._on_vault_event(vault_events.SaveFinished(step=1, origin=1, problem=""))
    saved = until(lambda: agent.safe.save_result, "the newest order ends")
    assert (saved.step, saved.problem != "") == (2, True), "the vault has no such state"


def test_a_full_disk_does_not_end_the_vault(
    agent: Agent, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(path: Path, data: bytes) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("lmres.rendezvous.agent.vault_controller.write_atomically", fail)
    agent.safe.bind_to_run("token")
    agent.settle()
    assert agent.safe._supervisor.vault is not None and vault_events.OperationFailed not in agent.told
    assert mentions(caplog.text, "vault", "discards the snapshots")


def test_a_vault_that_turns_to_another_group_reports_nothing_of_the_last(agent: Agent) -> None:
    agent.safe.bind_to_run("token", 0, 1)
    agent.settle()
    before, may_go_on = agent.pid(), threading.Event()
    agent.safe._commands.put(lambda: may_go_on.wait(BOUND_S))
    agent.safe.bind_to_run("token", 1, 3)
    agent.safe.bind_to_run("token", 0, 1)
    assert agent.safe.inventory is None, "the vault that made the last report is about to end"
    agent.safe.bind_to_run("token", 1, 3)
    may_go_on.set()
    agent.settle()
    held = agent.safe.inventory
    assert held is not None and (held.group, held.generation, held.port) == (1, 3, agent.vault().port)
    assert agent.pid() != before and vault_events.VaultUnavailable not in agent.told
