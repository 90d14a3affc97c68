"""Which node a hang counts against, when each node has several workers."""

import pytest

from lmres.scout.hangs.report import HangReport
from tests.golden.story import watched
from tests.unit.scout import sightings_kit


@pytest.mark.parametrize(("hung", "blamed"), [({2}, ["b"]), ({2, 3}, ["b"]), ({1, 2}, [])])
def test_a_node_whose_ranks_keep_hanging_is_replaced(hung, blamed):
    story = watched(nodes="abc", standbys="d")
    plans = []
    for step in (7, 12):
        head = story.newest_plan()
        for node in head.active:
            workers = []
            for rank in (2 * node.slot, 2 * node.slot + 1):
                group = sightings_kit.group(9 if rank in hung else 10, 9, ranks=range(6))
                phase = "loader" if rank in hung else "backward"
                workers.append(sightings_kit.worker(rank, group, step=step, phase=phase, phase_ms=4000, quiet_ms=4000))
            who = {"generation": head.generation, "node_id": node.node_id, "incarnation": node.incarnation}
            report = sightings_kit.report_of(*workers, number=1, alarm=True, **who)
            story.put(story.keys.key(HangReport, head.generation, node.node_id), report)
        plans.append(story.commits())
        story.forms()

    assert [strike.node_id for strike in plans[0].strikes] == blamed
    assert [each.node_id for each in plans[1].quarantined] == blamed


def test_an_early_restart_gives_its_strike_only_when_the_hang_is_confirmed():
    story = watched(nodes="ab", standbys="c")
    plans = []
    for step, is_early in ((7, True), (12, False)):
        head = story.newest_plan()
        for node in head.active:
            hung = {"phase": "user", "standstill": "deadlock", "place": "train.py:7 main", "is_early": is_early}
            fields = hung if node.slot else {"phase": "backward", "timeout_ms": 600_000}
            group = sightings_kit.group(10 - node.slot, 9, ranks=range(2))
            who = {"generation": head.generation, "node_id": node.node_id, "incarnation": node.incarnation}
            report = sightings_kit.report_of(sightings_kit.worker(node.slot, group, step=step, **fields), **who)
            story.put(story.keys.key(HangReport, head.generation, node.node_id), report)
        plans.append(story.commits())
        story.forms()

    early, confirmed = plans
    assert (early.action, early.strikes, early.charged, early.streak.count) == ("restart", (), (), 0)
    assert [each.place for each in confirmed.early_restarts] == ["train.py:7 main"]
    assert [each.node_id for each in confirmed.quarantined] == ["b"]
