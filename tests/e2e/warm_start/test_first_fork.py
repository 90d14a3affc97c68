"""With ``workers.preload``, the first workers share the fork server's imports."""

import re
from pathlib import Path

from tests.e2e.kit.cluster import Cluster

PROGRAM = """
import gc
import os

import torch

is_forked = "_dynamo" in vars(torch)
torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))])
number = torch.rand(4).sum()
os.write(1, f"seen {is_forked} {gc.isenabled()} {number}\\n".encode())
"""


def test_the_program_sees_what_a_new_process_sees(tmp_path: Path) -> None:
    program = tmp_path / "train.py"
    program.write_text(PROGRAM)
    policy = "workers: {preload: true}\n"
    with Cluster(
        tmp_path / "run", nnodes="1:1", nproc=2, program=[str(program)], policy=policy, is_forked=False
    ) as run:
        (node,) = run.form("a")
        assert node.wait_exit() == 0, node.log
    seen = re.findall(r"^seen (.*) (\S+)$", node.log, re.MULTILINE)
    assert [facts for facts, _ in seen] == ["True True"] * 2, node.log
    assert len({number for _, number in seen}) == 2, "without a seed, each rank has its own random numbers"
