"""Plants a bug in the wrapper that lmres puts around each forward, and then calls a model."""

import sys

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
sys.modules["lmres.adapters.steps.patches"].is_compiling = None
torch.nn.Linear(1, 1)(torch.ones(1))
