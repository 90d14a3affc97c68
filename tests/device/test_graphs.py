"""CUDA graphs on the simulated device follow the rules of CUDA and of torch."""

import re
from pathlib import Path

import pytest

from tests.device import kit

RULES, COLLECTIVES = kit.PROGRAMS / "graph_rules.py", kit.PROGRAMS / "graph_collectives.py"


def cases(program: Path) -> list[str]:
    """Return the functions of a program that have no arguments and a sentence as their name."""
    return re.findall(r"^def (\w+_\w+_\w+)\(\):", program.read_text(), re.MULTILINE)


@pytest.mark.parametrize("case", cases(RULES))
def test_rule(case: str) -> None:
    assert "Exception ignored" not in kit.run(RULES, case).stderr


@pytest.mark.parametrize("seed", ["", "1"], ids=["plain", "seeded"])
def test_collectives_in_graphs(seed: str) -> None:
    for rank in kit.run_ranks(COLLECTIVES, 2, *cases(COLLECTIVES), env={"FAKECUDA_SEED": seed}):
        assert rank.stdout.split() == cases(COLLECTIVES)


def test_a_replay_has_the_noise_of_an_eager_run() -> None:
    program = """
        torch.manual_seed(0)
        layer, x, graph = torch.nn.Linear(8, 64).cuda(), torch.ones(1, 8).cuda(), torch.cuda.CUDAGraph()
        with torch.cuda.graph(graph):
            y = layer(x)
        graph.replay()
        assert y.equal(layer(x))
        print(y.tolist())
    """
    assert kit.run(program, env={"FAKECUDA_SEED": "1"}).stdout != kit.run(program, env={"FAKECUDA_SEED": ""}).stdout
