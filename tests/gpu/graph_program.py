"""The script of the part ``graph``: record a training step in a CUDA graph, replay it, and print a digest."""

import sys
import time

import torch
import torch.distributed as dist

from lmres.drill.gpu.program import BATCH_SIZE, FEATURES, build_model, state_digest, train_step

WARM_UP_STEPS = 4


def main(replays: int) -> None:
    torch.use_deterministic_algorithms(True, warn_only=True)
    torch.cuda.set_device(0)
    dist.init_process_group("nccl")
    torch.manual_seed(5)
    model = build_model(width=256, blocks=1).cuda()
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3, capturable=True)
    inputs, targets = torch.randn(2, BATCH_SIZE, FEATURES).cuda()
    side = torch.cuda.Stream()
    side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        for _ in range(WARM_UP_STEPS):
            train_step(model, optimizer, inputs, targets)
    torch.cuda.current_stream().wait_stream(side)
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        train_step(model, optimizer, inputs, targets)
    for _ in range(replays):
        graph.replay()
        time.sleep(0.002)
    print("digest", state_digest(model, optimizer), flush=True)
    dist.destroy_process_group()


if __name__ == "__main__":
    main(int(sys.argv[1]))
