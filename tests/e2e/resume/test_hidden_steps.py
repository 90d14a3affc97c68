"""Steps without a visible forward, and ranks without a backward or an optimizer, are protected like any other."""

from pathlib import Path

import pytest

from tests.e2e.kit.self_killing import assert_resumes_exactly


@pytest.mark.parametrize(
    ("words", "ranks"),
    [
        ("whole_step_compiled.py", 1),
        ("without_modules.py", 1),
        ("frozen_first_stage.py", 2),
        ("idle_optimizer.py", 2),
        ("teacher.py 54", 2),
        ("teacher.py 52", 2),
    ],
)
def test_resumes_exactly(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, words: str, ranks: int) -> None:
    node = assert_resumes_exactly(tmp_path, monkeypatch, words, ranks)
    assert not node.events("protection_off", parts=["loss"])


def test_a_traced_step_resumes_and_says_that_its_loss_is_not_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = assert_resumes_exactly(tmp_path, monkeypatch, "traced_step.py", 1)
    assert "spikes are not detected" in node.events("protection_off", parts=["loss"])[0]["reason"]
    assert not [event for event in node.events("protection_armed") if event["parts"][0].startswith("replay")]
