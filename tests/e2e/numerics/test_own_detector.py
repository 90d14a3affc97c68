"""The recipe for a detector in ``CONTRIBUTING.md`` works as it is written."""

import pytest

from tests.e2e.kit.running import running
from tests.support.messages import mentions


@pytest.mark.parametrize("action", ["act", "report"])
def test_its_finding_names_the_rank_and_gets_the_reaction_that_the_policy_allows(tmp_path, action):
    policy = f"detection: {{action: {action}}}\n"
    with running(tmp_path, "huge_weight.py", policy=policy, imported=("tests.e2e.kit.recipe_detector",)) as run:
        _, b, _ = run.cluster.form("a", "b", "s")
        fault = b.wait_event("fault_detected", failure_class="silent_corruption")
        assert fault["suspects"] == [{"node_id": "b", "rank": 1}] and mentions(fault["detail"], "a weight of 1e+09")
        if action == "act":
            assert "".join(b.wait_event("plan_committed", to_generation=2)["active"].values()) == "as"
        else:
            run.wait_steps(10)
            assert fault["reaction"] == "report" and run.generation() == 1
            assert fault["would_have"] == "replaced the node, if there is a standby"
