"""The two most used trainers under real agents. ``test_frameworks`` has their variants, and the other frameworks."""

from pathlib import Path

import pytest

from tests.e2e.kit.frameworks import BEFORE_IMPORTS, COLD, PYTHON
from tests.e2e.kit.running import running


@pytest.mark.parametrize("program", ["with_transformers.py", "with_lightning.py"])
def test_a_trainer_continues_bitwise(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, program: str) -> None:
    for each in BEFORE_IMPORTS:
        monkeypatch.setenv(*each.split("="))
    settings = {"python": str(PYTHON), "preload": False, "policy": f"checkpoint: {{interval_steps: 1}}\n{COLD}"}
    with running(tmp_path, program, "FOLDER", nnodes="1:1", env={"HOLD_AT": "7"}, **settings) as run:
        (agent,) = run.kill_when_held("a", seed=0)
        run.assert_bitwise()
        assert [each["level"] for each in agent.events("recovery_completed")] == ["exact"]
