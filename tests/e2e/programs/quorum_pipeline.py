"""The set-up of a program whose ranks are the stages of a pipeline."""

import torch
import torch.distributed as dist
from torch.distributed.pipelining import PipelineStage

dist.init_process_group("gloo")
PipelineStage(torch.nn.Linear(8, 8), dist.get_rank(), dist.get_world_size(), torch.device("cpu"))
