"""``workers.disable`` turns off each optional intervention, and the run still recovers."""

import json
import random

from lmres.adapters.interpose.table import OPTIONAL
from tests.e2e.kit.running import PROGRAMS, running

PROBE = """
import json, signal, sys, threading, time

def report():
    from lmres.adapters.interpose import patches, table
    while True:
        installed = sorted({row.name for row in table.TABLE if row.name and patches.is_installed(row)})
        is_wrapped = signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL
        sys.stdout.write(f"optional {json.dumps([installed, is_wrapped])}\\n")
        time.sleep(0.2)

threading.Thread(target=report, daemon=True).start()
"""


def optional_parts(folder, names):
    script = folder / "code" / "train.py"
    script.parent.mkdir(parents=True)
    source = (PROGRAMS / "state" / "stumbles.py").read_text()
    script.write_text(f"import sys\nsys.path.append({str(PROGRAMS / 'state')!r})\nimport probe\n{source}")
    script.with_name("probe.py").write_text(PROBE)
    policy = f"workers: {{disable: {json.dumps(names)}}}\n"
    with running(folder, str(script), nnodes="2:2", policy=policy, env={"STEP_S": "0.1"}, is_forked=False) as run:
        run.reference = ("stumbles.py",)
        first, _ = run.cluster.form("a", "b")
        run.wait_step(10)
        run.kill_worker(random.Random(1))
        run.assert_bitwise()
    reports = [json.loads(line.partition(" ")[2]) for line in first.log_lines() if line.startswith("optional ")]
    return {name for names, _ in reports for name in names}, any(is_wrapped for _, is_wrapped in reports)


def test_a_run_without_any_optional_intervention_recovers(tmp_path):
    assert optional_parts(tmp_path, list(OPTIONAL)) == (set(), False)


def test_only_the_named_intervention_is_off(tmp_path):
    installed, has_wrapped_handler = optional_parts(tmp_path, ["peer_errors"])
    assert has_wrapped_handler and "group_timeouts" in installed and "peer_errors" not in installed
