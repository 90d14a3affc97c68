"""Hosts are lost and no standby is there. The others go on with the state in their memory, on fewer ranks."""

import re
from pathlib import Path

from tests.e2e.kit.cluster import Node, wait_until
from tests.e2e.kit.running import Run, ends, running

SHRINK = "recovery: {on_no_standby: shrink}\n"


def assert_ends_with(run: Run, nodes: list[Node], *, restores: int) -> None:
    """These nodes end well. After each restore, the whole state was that of the ranks before, to the bit."""
    assert [node.wait_exit() for node in nodes] == [0] * len(nodes), run.logs()
    assert sorted(ends(run.folder)) == list(range(len(nodes)))
    lives = (
        re.findall(r"^STATE (\d+) (\w+)$", life, re.M) for life in re.split(r"incident \d+: [a-z]+: ", nodes[0].log)
    )
    first, *later = filter(None, lives)
    assert len(later) == restores, run.logs()
    known = dict(first)
    for states in later:
        step, digest = states[0]
        assert int(step) > 0 and digest == known[step]
        known.update(states)
    assert {event["source"] for event in run.cluster.all_events("checkpoint_restored")} <= {"local", "peer"}
    assert not run.cluster.all_events("checkpoint_set_aside")
    run.cluster.assert_nothing_left(within_s=15)


def test_a_second_host_is_lost_before_the_first_step_of_the_smaller_group(tmp_path: Path) -> None:
    holds = {"HOLD_AT": "7", "HOLD_START": "2"}
    with running(tmp_path, "resized.py", "fsdp2", nnodes="4:4", policy=SHRINK, env=holds) as run:
        a, b, c, d = run.cluster.form(*"abcd")
        run.wait_held()
        b.kill_node()
        wait_until("the three workers", lambda: all("HELD" in node.log for node in (a, c, d)))
        c.kill_node()
        assert_ends_with(run, [a, d], restores=1)
        assert len({a.wait_event("plan_committed", generation=n)["recovery_step"] for n in (2, 3)}) == 1
