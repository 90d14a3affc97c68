"""The training script of the GPU trial. It uses only torch, and has no code for recoveries.

The model is so small that a GPU would wait for the host. Each step therefore includes a spin kernel, which lets the
host run ahead of the device as it does in real training.

The only argument is a JSON object: the fields of ``trial.Workload``, ``strategy`` and ``gate``. After ``kill_step``
each rank prints a ``reports.Timing``, and waits until the file ``gate`` exists. At the end it prints a
``reports.FinalState``.
"""

import ctypes
import hashlib
import json
import os
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

FEATURES = 64
BATCH_SIZE = 32
BATCHES_PER_EPOCH = 24
LOG_EVERY = 10
SAMPLES_PER_PARAMETER = 8
GATE_TIMEOUT_S = 300.0


def build_model(width: int, blocks: int) -> nn.Sequential:
    """Return a model with buffers and dropout. It is smooth, so that training does not amplify rounding errors."""
    model = nn.Sequential(nn.Linear(FEATURES, width, bias=False), nn.BatchNorm1d(width), nn.Dropout(0.1))
    for _ in range(blocks):
        model.append(nn.Sequential(nn.Linear(width, width, bias=False), nn.Tanh()))
    return model.append(nn.Linear(width, FEATURES))


def parallelize(model: nn.Sequential, strategy: str, device: str) -> nn.Module:
    if strategy == "ddp":
        return nn.parallel.DistributedDataParallel(model)
    mesh = dist.init_device_mesh(device, (dist.get_world_size(),))
    for layer in model:
        if isinstance(layer, nn.Sequential):
            fully_shard(layer, mesh=mesh)
    return fully_shard(model, mesh=mesh)


def build_loader(device: str) -> DataLoader:
    inputs = torch.randn(BATCH_SIZE * BATCHES_PER_EPOCH * dist.get_world_size(), FEATURES)
    data = TensorDataset(inputs, inputs.flip(1).sin())
    return DataLoader(data, BATCH_SIZE, sampler=DistributedSampler(data), pin_memory=device == "cuda")


def train_step(
    model: nn.Module, optimizer: torch.optim.Optimizer, inputs: torch.Tensor, targets: torch.Tensor
) -> torch.Tensor:
    """Run one optimizer step, and return the detached loss.

    Args:
        model: The parallelized model.
        optimizer: The model's optimizer.
        inputs: The input batch, on the model's device.
        targets: The regression targets for the batch.
    """
    optimizer.zero_grad()
    loss = nn.functional.mse_loss(model(inputs), targets)
    loss.backward()
    optimizer.step()
    return loss.detach()


class GraphedStep:
    """Runs the forward and backward passes as a CUDA graph after two eager steps, as TorchTitan does."""

    def __init__(self) -> None:
        self.eager_steps = 2
        self.stream = torch.cuda.Stream()
        self.graph: torch.cuda.CUDAGraph | None = None

    def __call__(
        self, model: nn.Module, optimizer: torch.optim.Optimizer, inputs: torch.Tensor, targets: torch.Tensor
    ) -> torch.Tensor:
        """Run one optimizer step.

        Args:
            model: The parallelized model.
            optimizer: The model's optimizer.
            inputs: The input batch, on the model's device.
            targets: The regression targets for the batch.
        """
        if self.eager_steps:
            self.eager_steps -= 1
            self.stream.wait_stream(torch.cuda.current_stream())
            with torch.cuda.stream(self.stream):
                loss = train_step(model, optimizer, inputs, targets)
            torch.cuda.current_stream().wait_stream(self.stream)
            return loss

        optimizer.zero_grad(set_to_none=False)
        if self.graph is None:
            self.inputs = inputs.clone()
            self.targets = targets.clone()
            self.graph = torch.cuda.CUDAGraph()
            with torch.cuda.graph(self.graph, stream=self.stream, capture_error_mode="thread_local"):
                loss = nn.functional.mse_loss(model(self.inputs), self.targets)
                loss.backward()
            self.loss = loss.detach()
        self.inputs.copy_(inputs)
        self.targets.copy_(targets)
        self.graph.replay()
        optimizer.step()
        return self.loss


def local_values(tensor: torch.Tensor) -> torch.Tensor:
    """Return this rank's shard of a tensor, flattened and in host memory."""
    if isinstance(tensor, DTensor):
        tensor = tensor.to_local()
    return tensor.detach().cpu().contiguous().view(-1)


def state_digest(model: nn.Module, optimizer: torch.optim.Optimizer) -> str:
    tensors = [*model.parameters(), *model.buffers()]
    for parameter in model.parameters():
        tensors += [value for _, value in sorted(optimizer.state[parameter].items())]
    digest = hashlib.sha256()
    for values in map(local_values, tensors):
        digest.update(ctypes.string_at(values.data_ptr(), values.nbytes))  # NumPy may not be installed
    return digest.hexdigest()[:16]


def sample_weights(model: nn.Module) -> list[float]:
    samples: list[float] = []
    for parameter in model.parameters():
        if parameter.dim() == 2:
            samples += local_values(parameter)[:SAMPLES_PER_PARAMETER].tolist()
    return samples


def report(kind: str, device: str, **fields: object) -> None:
    """Print a report with this rank's memory usage. It is a single write, because the ranks share their output."""
    fields["rank"] = dist.get_rank()
    if device == "cuda":
        # Unlike the allocated bytes, the requested bytes do not depend on which cached blocks were reused.
        fields["peak_bytes"] = torch.cuda.memory_stats()["requested_bytes.all.peak"]
        fields["contexts"] = sum(map(torch._C._cuda_hasPrimaryContext, range(torch._C._cuda_getDeviceCount())))
    print(f"report {kind} {json.dumps(fields)}\n", end="", flush=True)


def synchronized_time(device: str) -> float:
    if device == "cuda":
        torch.cuda.current_stream().synchronize()
    return time.monotonic()


def wait_for_file(path: str) -> None:
    deadline_s = time.monotonic() + GATE_TIMEOUT_S
    while not Path(path).exists():
        if time.monotonic() > deadline_s:
            raise TimeoutError(f"{path} was not created within {GATE_TIMEOUT_S:g} s")
        time.sleep(0.02)


def train(model: nn.Module, optimizer: torch.optim.Optimizer, loader: DataLoader, config: SimpleNamespace) -> None:
    """Run the training loop. After ``config.kill_step``, report the step time and wait for the gate file.

    Args:
        model: The parallelized model.
        optimizer: The model's optimizer.
        loader: The data loader, which must have a ``DistributedSampler``.
        config: The script's parsed JSON argument.
    """
    untimed_steps = config.kill_step // 3
    started_s = 0.0
    step = 0
    run_step = GraphedStep() if config.strategy == "graph" else train_step
    for epoch in range(config.steps):
        loader.sampler.set_epoch(epoch)
        for batch in loader:
            inputs, targets = (tensor.to(config.device, non_blocking=True) for tensor in batch)
            if config.device == "cuda":
                torch.cuda._sleep(config.spin_cycles)
            loss = run_step(model, optimizer, inputs, targets)
            step += 1
            if step % LOG_EVERY == 0 and dist.get_rank() == 0:
                print(f"step {step} loss {loss.item():.6f}\n", end="", flush=True)
            if step == untimed_steps:
                started_s = synchronized_time(config.device)
            if step == config.kill_step:
                elapsed_s = synchronized_time(config.device) - started_s
                report("Timing", config.device, step_ms=1000 * elapsed_s / (step - untimed_steps))
                wait_for_file(config.gate)
            if step == config.steps:
                return


def main() -> None:
    config = SimpleNamespace(**json.loads(sys.argv[1]))
    is_cuda = config.device == "cuda"
    if is_cuda:
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl" if is_cuda else "gloo")
    torch.manual_seed(5)
    model = parallelize(build_model(config.width, config.blocks).to(config.device), config.strategy, config.device)
    optimizer = torch.optim.AdamW(model.parameters(), lr=2e-4, fused=is_cuda)
    train(model, optimizer, build_loader(config.device), config)
    report("FinalState", config.device, digest=state_digest(model, optimizer), weights=sample_weights(model))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
