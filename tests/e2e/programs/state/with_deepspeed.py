"""DeepSpeed: ZeRO 0 to 3 (``--stage``), or a pipeline (``--pipe 2``), with its own checkpoints in a folder.
Accumulation, clipping, a schedule. ``--precision``: ``bf16``, or ``fp16`` with a scale that overflows again and again.

``--offload``: the optimizer is on the CPU, and it is that of ``torch``, or that of ``deepspeed``, which a C++ compiler
builds for a minute or two. ``--load``: it begins at its newest checkpoint.
``--recipe``: overlapped communication, offloaded parameters, and several subgroups of them."""

import argparse
import os

os.environ["DS_ACCELERATOR"] = "cpu"
import deepspeed
import torch
import torch.distributed as dist
import torch.nn.functional as F
from common import Rows, finish, net, pace, plant_wrong_kernel, written
from deepspeed.accelerator import get_accelerator
from deepspeed.pipe import PipelineModule


def settings(args):
    zero = {"stage": args.stage, "stage3_param_persistence_threshold": 100}  # smaller ones stay complete: the biases
    if args.offload:
        zero["offload_optimizer"] = {"device": "cpu"}
    if args.recipe:
        zero |= {"overlap_comm": True, "offload_param": {"device": "cpu"}, "sub_group_size": 100}
    scale = {"initial_scale_power": 18, "loss_scale_window": 2, "hysteresis": 1} if args.precision == "fp16" else {}
    return {
        "train_micro_batch_size_per_gpu": 4,
        "gradient_accumulation_steps": 2,
        "gradient_clipping": 1.0,
        "optimizer": {"type": "AdamW", "params": {"lr": 1e-2, "torch_adam": args.offload != "deepspeed"}},
        "scheduler": {"type": "WarmupLR", "params": {"warmup_max_lr": 1e-2, "warmup_num_steps": 5}},
        "zero_optimization": zero,
        args.precision: {"enabled": args.precision != "fp32", **scale},
    }


def main():
    options = argparse.ArgumentParser()
    options.add_argument("folder")
    options.add_argument("--stage", type=int, default=1)
    options.add_argument("--steps", type=int, default=14)
    options.add_argument("--pipe", type=int, default=0)
    options.add_argument("--precision", default="fp32")
    options.add_argument("--offload", choices=["torch", "deepspeed"])
    options.add_argument("--recipe", action="store_true")
    options.add_argument("--load", action="store_true")
    args = options.parse_args()
    get_accelerator().is_fp16_supported = lambda: True  # torch computes it on any processor, though slowly
    deepspeed.ops.__compatible_ops__.update(deepspeed_shm_comm=False)  # else it compiles a helper, which takes a minute
    deepspeed.init_distributed("gloo")
    rank = dist.get_rank()
    torch.manual_seed(1)
    model = net()
    model[1] = torch.nn.LayerNorm(32) if args.precision != "fp32" else model[1]
    if args.pipe:
        model = PipelineModule(layers=list(model), num_stages=args.pipe, loss_fn=F.cross_entropy)
    engine, _, loader, schedule = deepspeed.initialize(
        model=model, model_parameters=model.parameters(), config=settings(args), training_data=Rows()
    )
    torch.manual_seed(100 + rank)
    folder = os.path.join(args.folder, "deepspeed")
    if args.load and os.path.exists(folder):
        engine.load_checkpoint(folder)

    dtype = engine.get_data_types()[0]

    def stepped():
        if engine.global_steps % 3 == 0:
            engine.save_checkpoint(folder, client_state={"rank": rank})
        plant_wrong_kernel(engine.global_steps)
        pace(engine.global_steps)

    while engine.global_steps < args.steps:
        if args.pipe:
            engine.train_batch()
            stepped()
            continue
        for x, y in loader:
            engine.backward(F.cross_entropy(engine(x.to(dtype)).float(), y))
            is_last = engine.is_gradient_accumulation_boundary()
            engine.step()
            if is_last:
                stepped()
    dist.barrier()
    held = [getattr(each, "ds_tensor", each) for each in engine.module.parameters()]
    made = engine.basic_optimizer
    masters = torch.optim.SGD(list(made.state))
    masters.state = made.state
    finish(
        torch.nn.ParameterList(held),
        masters,
        engine.global_steps,
        engine.skipped_steps,
        schedule.get_last_lr(),
        written(folder),
    )
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
