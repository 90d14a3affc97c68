"""The log calls a run protected only while a failure would be recovered."""

import random

from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.running import running
from tests.support.messages import mentions

PROTECTED = "the run is protected"
WITHDRAWN = "the run is no longer protected"


def statements(node):
    lines = [line for line in node.log_lines() if PROTECTED in line or WITHDRAWN in line]
    return [PROTECTED if PROTECTED in line else line for line in lines]


def test_the_statement_follows_the_snapshots_and_the_restarts(tmp_path):
    policy = "checkpoint: {interval_steps: 2}\n"
    with running(tmp_path, "late_checksum.py", "FOLDER", nnodes="1:1", policy=policy, max_restarts=1) as run:
        (node,) = run.cluster.form("a")

        def next_statement(count):
            wait_until(f"statement {count} about protection", lambda: len(statements(node)) >= count)
            return statements(node)[count - 1]

        assert next_statement(1) == PROTECTED
        (tmp_path / "checksum").touch()
        assert WITHDRAWN in next_statement(2) and 'recovery.ignore: ["checksum"]' in node.log
        (tmp_path / "checksum").unlink()
        assert next_statement(3) == PROTECTED

        run.kill_worker(random.Random(0))
        assert mentions(next_statement(4), WITHDRAWN, "--max-restarts")
        run.wait_steps(10)
        assert len(statements(node)) == 4 and len(node.events("protection_off", adapter="agent")) == 2
