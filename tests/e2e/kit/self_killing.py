"""Run a program of ``programs/large``, which kills itself once and prints a line ``RESULT`` on each rank."""

import re
from pathlib import Path

import pytest

from tests.device import kit
from tests.e2e.kit.cluster import Node
from tests.e2e.kit.running import PROGRAMS

PROTECTED_BY_STEP = 5


def results(text: str) -> list[str]:
    return sorted(re.findall(r"^RESULT .*", text, re.MULTILINE))


def assert_resumes_exactly(folder: Path, monkeypatch: pytest.MonkeyPatch, words: str, ranks: int) -> Node:
    """The program is protected early, resumes near its kill in one attempt, and ends like a run without lmres."""
    name, *arguments = words.split()
    program = PROGRAMS / "large" / name
    kit.run("pass")  # the helper that forks the processes must start in the repository
    monkeypatch.chdir(folder)
    Path("killed").touch()
    expected = results("\n".join(done.stdout for done in kit.run_ranks(program, ranks, *arguments)))
    assert len(expected) == ranks

    (folder / "protected").mkdir()
    monkeypatch.chdir(folder / "protected")
    with kit.cluster(folder, program, *arguments, nnodes="1:1", nproc=ranks) as cluster:
        node = cluster.start("a")
        assert node.wait_exit() == 0, node.log
    assert results(node.log) == expected, node.log
    (recovery,) = node.events("recovery_completed")
    assert (recovery["generation"], recovery["exact"]) == (2, True), node.log
    assert not node.events("resume_degraded")
    assert all("checkpoint" not in event["parts"] for event in node.events("protection_off")), node.log
    for rank in range(ranks):
        assert node.events("checkpoint_captured", rank=rank)[0]["step"] <= PROTECTED_BY_STEP
    return node
