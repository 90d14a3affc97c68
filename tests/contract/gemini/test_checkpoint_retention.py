"""Real vaults write files by time, and keep the multiples of ``keep_every``."""

import itertools
from contextlib import ExitStack
from pathlib import Path

from lmres.gemini import vault_events
from lmres.gemini.protocol.retention import Retention
from tests.contract.gemini.slow_vault_kit import (
    Replicas,
    fixture_stack,  # noqa: F401
    gate,
    reached,
)
from tests.support.waiting import until


def test_by_time_all_hosts_write_the_same_steps_with_one_shared_part(stack: ExitStack, tmp_path: Path) -> None:
    run = Replicas(stack, tmp_path, 2, durable_every=None, durable_every_s=0.2, retention=Retention(newest=99))
    steps = itertools.count(1)
    until(
        lambda: run.train(next(steps)) or len(run.coordinator.told(vault_events.CheckpointWritten)) >= 3,
        "three steps are written",
    )

    def are_complete() -> bool:
        written = run.written()
        return all(ranks == [0, 1, 2, 3] for ranks in written.values()) and len(written) == len(parts())

    def parts() -> list[Path]:
        return list(run.files.rglob("*.safetensors"))

    until(are_complete, "each step has all ranks, and its shared part once")


def test_nothing_is_written_before_the_time(stack: ExitStack, tmp_path: Path) -> None:
    run = Replicas(stack, tmp_path, 2, durable_every=None, durable_every_s=3600, retention=Retention(newest=1, every=5))
    run.train(1, 2, 3, 4, 5)
    run.until_in_files(5)
    assert list(run.written()) == [5]


def test_a_multiple_waits_for_a_busy_store_and_is_never_pruned(stack: ExitStack, tmp_path: Path) -> None:
    run = Replicas(stack, tmp_path, 2, retention=Retention(newest=1, every=3))
    with gate(run.writer, "disk"):
        run.train(1, 2)
        reached(run.writer, "disk")
        run.train(3, 5)
    until(lambda: run.written().get(3) == [0, 1, 2, 3], "step 3 is written after step 2")
    for step in (8, 10):
        until(lambda: not any(n.status()["durable"]["writing"] for n in run.group.nodes), "no host writes")
        run.train(step)
        run.until_in_files(step)
    until(lambda: sorted(run.written()) == [3, 10], "only the multiple and the newest step are left")
    assert [event.step for event in run.coordinator.told(vault_events.CheckpointMissed)] == [6, 9]


def test_a_step_is_written_on_time_although_no_snapshot_follows(stack: ExitStack, tmp_path: Path) -> None:
    run = Replicas(stack, tmp_path, 2, durable_every=None, durable_every_s=2.0)
    for step in (1, 2):  # the first time counts from the start, and the next from an order
        run.train(step)
        run.until_in_files(step)
