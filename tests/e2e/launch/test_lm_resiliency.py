"""A command that was written for LM Resiliency."""

import json
import stat
from pathlib import Path

from tests.e2e.kit.running import running
from tests.support.messages import mentions

TOML = "schema_version = 1\ninterval = 1\n\n[checkpoint]\nreplication_jump = 2\ndisk_flush_interval = 0\n"
KEYS = {"heartbeat_timeout_ms": "20000", "join_timeout_ms": "300000", "poll_interval_ms": "100"}


def test_a_standby_takes_over_under_its_configuration_keys_and_variables(tmp_path: Path) -> None:
    (tmp_path / "worker.toml").write_text(TOML)
    with running(tmp_path, "lm_resiliency_loop.py", policy=tmp_path / "worker.toml", env={"HOLD_AT": "8"}) as run:
        contexts = {name: tmp_path / "contexts" / name / "context.json" for name in "abs"}
        for name, context in contexts.items():
            (tmp_path / name).write_text(32 * f"{ord(name) % 16:x}" + "\n")
            conf = {f"lm_resiliency_{k}": v for k, v in {**KEYS, "restart_context_path": str(context)}.items()}
            env = {"LM_RESILIENCY_MACHINE_ID_PATH": str(tmp_path / name)}
            run.cluster.start(name, conf={**conf, "node_id": None}, env=env).wait_event("agent_joined")
        a, b, s = run.cluster.nodes.values()
        run.wait_held()
        b.kill_node()
        run.assert_bitwise()
        assert run.cluster.all_events("resume_degraded") == []
        assert mentions(a.log, "checkpoint.replication_jump", "lm_resiliency_poll_interval_ms")
        plan = json.loads(contexts["s"].read_text())
        assert plan["recovery_step"] > 0 and stat.S_IMODE(contexts["s"].parent.stat().st_mode) == 0o700
        (first, _), (taken_over,) = ([json.loads(x) for x in n.log_lines() if x.startswith('{"LM_')] for n in (a, s))
        assert first["LM_RESILIENCY_GENERATION"] == first["LM_RESILIENCY_TORCHRUN_CHECKPOINT_STEP"] == "0"
        assert taken_over == {
            "LM_RESILIENCY_GENERATION": "1",
            "LM_RESILIENCY_MACHINE_ID_PATH": str(tmp_path / "s"),
            "LM_RESILIENCY_TORCHRUN_ADAPTER_ATTACHED": "1",
            "LM_RESILIENCY_TORCHRUN_CHECKPOINT_STEP": str(plan["recovery_step"]),
            "LM_RESILIENCY_TORCHRUN_EXPECTED_GENERATION": "1",
            "LM_RESILIENCY_TORCHRUN_NODE_ID": plan["node_id"],
            "LM_RESILIENCY_TORCHRUN_RESTART_CONTEXT": str(contexts["s"]),
            "LM_RESILIENCY_TORCHRUN_RUN_ID": run.cluster.run_id,
        }
