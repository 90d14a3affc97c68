"""``noisy.py PROGRAM ...``: run a program on the device, where the last bits of each step are left to chance.

With ``WITHOUT_MEANS`` a resume runs no round and reads no data again, so that only its proof is left.
"""

import os
import random
import runpy
import sys
from pathlib import Path

import fakecuda  # noqa: F401
import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from lmres.autoresume.resume.restoring.program_writer import ProgramWriter
from lmres.autoresume.resume.warming import warmup


@torch.no_grad()
def add_noise(optimizer, *_):
    for parameter in optimizer.param_groups[0]["params"]:
        parameter.mul_(1 + random.SystemRandom().choice((-4, -3, -2, -1, 1, 2, 3, 4)) * 2**-22)


register_optimizer_step_post_hook(add_noise)
if "WITHOUT_MEANS" in os.environ:
    warmup.WarmupController.agree_on_warmup = ProgramWriter.reread_sources = lambda *_: None
del sys.argv[0]
sys.path.insert(0, str(Path(sys.argv[0]).parent))
runpy.run_path(sys.argv[0], run_name="__main__")
