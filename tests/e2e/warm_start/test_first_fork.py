"""By default, the first workers share the fork server's imports if that changes nothing for the program."""

import re
from pathlib import Path

import pytest

from tests.e2e.kit.cluster import Cluster

PROGRAM = """
import gc
import os

import torch

{setting}
is_forked = "_dynamo" in vars(torch)
torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))])
number = torch.rand(4).sum()
os.write(1, f"seen {{is_forked}} {{torch._dynamo.config.verbose}} {{gc.isenabled()}} {{number}}\\n".encode())
"""


@pytest.mark.parametrize("sets_variable", [False, True])
def test_the_program_sees_what_a_new_process_sees(tmp_path: Path, sets_variable: bool) -> None:
    program = tmp_path / "train.py"
    program.write_text(PROGRAM.format(setting="os.environ['TORCHDYNAMO_VERBOSE'] = '1'" if sets_variable else ""))
    policy = "workers: {preload: auto}\n"
    with Cluster(
        tmp_path / "run", nnodes="1:1", nproc=2, program=[str(program)], policy=policy, is_forked=False
    ) as run:
        (node,) = run.form("a")
        assert node.wait_exit() == 0, node.log
    seen = re.findall(r"^seen (.*) (\S+)$", node.log, re.MULTILINE)
    assert [facts for facts, _ in seen] == [f"{not sets_variable} {sets_variable} True"] * 2, node.log
    assert len({number for _, number in seen}) == 2, "without a seed, each rank has its own random numbers"
