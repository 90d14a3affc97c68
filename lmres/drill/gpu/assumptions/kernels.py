"""How autograd, CUDA graphs and cuDNN behave on a GPU."""

import contextlib
import threading
from collections.abc import Iterator

import torch
import torch.distributed as dist
from torch import nn

from lmres.drill.gpu.assumptions.verdict import AssumptionBroken, CannotCheck, require

OUTPUT_TOLERANCE = 0.01


@contextlib.contextmanager
def _as_preparation(tool: str) -> Iterator[None]:
    """Turn an error of a tool that a job may not need, such as a missing compiler, into CannotCheck."""
    try:
        yield
    except Exception as error:
        raise CannotCheck(f"{tool} does not work here: {error}") from error


def backward_runs_in_autograd_thread() -> None:
    calls: list[tuple[int, int]] = []
    hidden = torch.ones(8, device="cuda", requires_grad=True) * 2
    hidden.register_hook(lambda gradient: calls.append((threading.get_ident(), torch._C._current_graph_task_id())))
    hidden.sum().backward()
    ((thread, graph_task),) = calls
    require(thread != threading.get_ident(), "the backward has run in the calling thread")
    require(graph_task != -1, "there is no graph task inside the backward")
    require(torch._C._current_graph_task_id() == -1, "there is a graph task outside the backward")


def overwritten_graph_output_raises() -> None:
    compiled = torch.compile(lambda values: values.sin() + 1, mode="reduce-overhead")
    inputs = torch.ones(1024, device="cuda")
    outputs = []
    for _ in range(3):  # the warm-up, the recording and a replay
        torch.compiler.cudagraph_mark_step_begin()
        with _as_preparation("torch.compile"):
            outputs.append(compiled(inputs))
    try:
        outputs[0].untyped_storage().data_ptr()
    except RuntimeError as error:
        if "overwritten" not in str(error):
            raise
    else:
        raise AssumptionBroken("the storage of an overwritten output is still accessible")


def cudnn_benchmark_outputs_are_near() -> None:
    """Two processes choose the kernels of the same frozen encoder independently."""
    torch.backends.cudnn.benchmark = True
    torch.manual_seed(0)
    encoder = nn.Sequential()
    for kernel_size in (7, 3, 3, 1):
        encoder.extend([nn.Conv2d(64, 64, kernel_size), nn.ReLU()])
    encoder.cuda()
    images = torch.randn(8, 64, 56, 56).cuda()
    for is_half in (False, True):
        with _as_preparation("cuDNN"), torch.no_grad(), torch.autocast("cuda", torch.float16, enabled=is_half):
            output = encoder(images).float().cpu()
        reference = output.clone()
        dist.broadcast(reference, src=1)
        share = float((output - reference).abs().max() / reference.abs().max())
        require(share <= OUTPUT_TOLERANCE, f"the outputs differ by {share:.2%} of their scale (float16: {is_half})")
