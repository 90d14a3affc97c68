"""After two faults within ten minutes, the snapshot interval follows their rate, unless the policy states a budget."""

import random
import re
from pathlib import Path

import pytest

from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.running import running


@pytest.mark.parametrize("budget", ["auto", "0.01"])
def test_only_the_default_budget_yields(tmp_path: Path, budget: str) -> None:
    policy = f"checkpoint: {{interval_steps: auto, overhead_budget: {budget}}}\n"
    with running(tmp_path, "slow_handler.py", "FOLDER/last.pt", "0", nnodes="1:1", policy=policy) as run:
        (node,) = run.cluster.form("a")
        run.wait_step(10)
        for generation in (2, 3):
            run.kill_worker(random.Random(0))
            node.wait_event("recovery_completed", generation=generation)

        chosen = r"a failure is expected every (\S+ \w+)|would exceed checkpoint.overhead_budget"
        why = wait_until("a measured interval", lambda: re.search(chosen, run.cluster.status_text()))
        follows_the_faults = (why[1] or "").endswith(" s")  # without them, minutes are expected
        assert follows_the_faults == (budget == "auto"), why.string
