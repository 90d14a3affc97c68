"""With a lighthouse, the newest state wins, and one replica does not stop the others. Each replica is a process."""

import os
import time
from pathlib import Path

import pytest

from lmres.quorum.coordination import LighthouseServer
from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.forked import start_python
from tests.e2e.kit.lighthouse import TIMEOUT_S, training
from tests.e2e.kit.running import PROGRAMS


def test_a_joining_replica_waits_for_the_only_replica_with_a_state(tmp_path: Path) -> None:
    """That one is frozen while it gives its state."""
    with training(tmp_path) as run:
        holder = run.start(0)
        run.wait_together(holder)
        run.hold("gives")
        newcomer = run.start(1)
        wait_until("the hand-over", lambda: run.held("gives"))
        holder.freeze()
        step = holder.step
        time.sleep(3 * TIMEOUT_S)
        run.release("gives")
        holder.wake()
        run.end(holder, newcomer)
        assert newcomer.notes[0]["step"] > step


def test_a_joining_replica_waits_for_a_frozen_replica_that_the_others_had_left_behind(tmp_path: Path) -> None:
    with training(tmp_path) as run:
        frozen, other = run.start(0), run.start(1)
        run.wait_together(frozen, other)
        frozen.freeze()
        run.wait_together(other)
        other.kill()
        newcomer = run.start(1)
        wait_until("the newcomer's reason", lambda: "may have a newer state" in run.log(1) or newcomer.notes)
        step = frozen.step
        frozen.wake()
        run.end(frozen, newcomer)
        assert newcomer.notes[0]["step"] > step


@pytest.mark.parametrize(
    ("transport", "place", "is_frozen"),
    [
        ("", "gives", False),
        ("", "gives", True),
        ("", "loads", False),
        ("pg", "sends", False),
        ("http", "sends", True),
    ],
)
def test_the_others_train_while_healing_stalls(tmp_path: Path, transport: str, place: str, is_frozen: bool) -> None:
    """The joining replica precedes the donor in the ring, so no replica with a state monitors the donor."""
    with training(tmp_path, TRANSPORT=transport) as run:
        replicas = [run.start(0), run.start(1)]
        run.wait_together(*replicas)
        run.hold(place)
        replicas.append(run.start(2))
        stalled = wait_until("the hand-over", lambda: run.held(place))
        if is_frozen:
            stalled.freeze()
        run.wait_together(*(each for each in replicas if each is not stalled))
        run.release(place)
        stalled.wake()
        run.end(*replicas)


def test_eight_managers_start_at_once_on_one_host(tmp_path: Path) -> None:
    rounds, server = 25, LighthouseServer("127.0.0.1:0", 1)
    arguments = [str(PROGRAMS / "quorum_starts.py"), str(tmp_path / "store"), "8", str(rounds)]
    env, log = {**os.environ, "OMP_NUM_THREADS": "1", "LIGHTHOUSE": server.address()}, tmp_path / "log"
    env["XDG_RUNTIME_DIR"] = str(tmp_path)  # a host on which no store has run
    with log.open("ab") as file:
        processes = [
            start_python(arguments, env, file.fileno(), file.fileno(), imported=("lmres.quorum.manager",))
            for _ in range(8)
        ]
    try:
        wait_until("the end", lambda: any(codes := [each.poll() for each in processes]) or None not in codes, 500)
        assert [each.poll() for each in processes] == [0] * 8, log.read_text()
    finally:
        for each in processes:
            each.kill()
            each.wait(60)
        server.shutdown()
