"""Two pipelines of torch, whose last stage has four times the work. ``--slow RANK``: this rank takes three times as
long as the other one of its stage, which in the first stage is still less than the last stage takes."""

import argparse
import os
import sys
import time

sys.path.insert(0, os.path.join(os.path.dirname(__file__), "..", "state"))

import torch
import torch.distributed as dist
import torch.nn.functional as F
from common import FEATURES, finish, pace
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe


class Stage(torch.nn.Linear):
    seconds = 0.0

    def forward(self, x):
        time.sleep(self.seconds)
        return super().forward(x)


def main():
    options = argparse.ArgumentParser()
    options.add_argument("--slow", type=int)
    args = options.parse_args()
    dist.init_process_group("gloo")
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("pp", "dp"))
    place = mesh.get_local_rank("pp")
    torch.manual_seed(1)
    model = Stage(FEATURES, FEATURES)
    model.seconds = (0.06 if place else 0.015) * (3 if dist.get_rank() == args.slow else 1)
    stage = PipelineStage(model, place, 2, torch.device("cpu"), group=mesh.get_group("pp"))
    schedule = ScheduleGPipe(stage, 2, loss_fn=F.mse_loss)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for step in range(1, 61):
        rows = torch.randn(4, FEATURES)
        schedule.step(target=rows) if place else schedule.step(rows)
        for parameter in model.parameters():
            dist.all_reduce(parameter.grad, group=mesh.get_group("dp"))
        optimizer.step()
        optimizer.zero_grad()
        pace(step)
    dist.barrier()
    finish(model, optimizer)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
