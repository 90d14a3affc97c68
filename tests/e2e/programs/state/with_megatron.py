"""A small GPT with Megatron Core: data parallel, ``--tensor 2``, ``--pipeline 2`` (interleaved with ``--chunks 2``) or
``--experts 4``. Two micro-batches, clipping, a schedule, dropout. In half precision the optimizer has its own float32
copies of the parameters. ``--wrong NODE``: from step 20 on, matrix products are a little wrong on this node.
``--recipe``: the options of Megatron-LM's recipes for Llama and Mixtral that need no Transformer Engine.
``--checkpoint FOLDER``: saves there after step 2, loads that in its setup, and prints the bytes that it has read."""

import argparse
import contextlib
import io
import logging
import os
import queue
from functools import partial
from pathlib import Path

os.environ["TORCHDYNAMO_DISABLE"] = "1"  # else Megatron imports a compiler, which takes longer than everything else

import torch
import torch.distributed as dist
from common import finish, pace
from megatron.core import dist_checkpointing, parallel_state, tensor_parallel
from megatron.core.distributed import DistributedDataParallel, DistributedDataParallelConfig, finalize_model_grads
from megatron.core.models.gpt.gpt_layer_specs import get_gpt_layer_local_spec
from megatron.core.models.gpt.gpt_model import GPTModel
from megatron.core.optimizer import OptimizerConfig, distrib_optimizer, get_megatron_optimizer
from megatron.core.optimizer_param_scheduler import OptimizerParamScheduler
from megatron.core.pipeline_parallel.schedules import get_forward_backward_func
from megatron.core.transformer.module import Float16Module
from megatron.core.transformer.moe import moe_utils, token_dispatcher
from megatron.core.transformer.transformer_config import TransformerConfig
from torch.distributed.checkpoint.filesystem import FileSystem
from torch.utils.data import DataLoader, Dataset, DistributedSampler

BATCHES, ROWS, LENGTH, WORDS = 2, 4, 16, 32
if "FEW_TOKENS" in os.environ:  # for a wide model, since half precision is slow on most processors
    BATCHES, ROWS, LENGTH = 1, 1, 2


class Stream:
    """Stands for a CUDA stream and its events."""

    def record_event(self):
        return self

    def synchronize(self):
        pass


def without_cuda():
    """Megatron Core asks CUDA for its devices and random numbers, and has no setting for that."""

    def on_cpu(make):
        return lambda *args, **named: make(*args, **{**named, **({"device": "cpu"} if "device" in named else {})})

    for name in ("tensor", "zeros", "ones", "empty"):
        setattr(torch, name, on_cpu(getattr(torch, name)))
    kind = torch.Tensor.type
    torch.Tensor.type = lambda self, *to: kind(self, *to) if to else kind(self).replace("torch.", "torch.cuda.")
    torch.cuda.current_device, torch.cuda.synchronize = lambda: "cpu", lambda *_: None
    stream = Stream()
    torch.cuda.current_stream = torch.cuda.Stream = lambda *_: stream
    torch.cuda.stream, torch.cuda.is_current_stream_capturing = contextlib.nullcontext, lambda: False
    moe_utils.te_general_gemm = None  # it looks for it even where Transformer Engine is not installed
    move = token_dispatcher.maybe_move_tensor_to_cpu  # it converts only CUDA tensors to NumPy
    token_dispatcher.maybe_move_tensor_to_cpu = lambda value, as_numpy=False, **options: (
        value.cpu().numpy() if as_numpy and torch.is_tensor(value) else move(value, **options)
    )
    torch.Tensor.cuda = lambda self, *_, **__: self
    torch.cuda.manual_seed = torch.manual_seed
    torch.cuda.get_rng_state = torch.get_rng_state
    logging.getLogger(tensor_parallel.random.__name__).setLevel(logging.ERROR)  # it has only one generator here
    tensor_parallel.random._get_cuda_rng_state = lambda **_: torch.get_rng_state()
    tensor_parallel.random._set_cuda_rng_state = lambda state, **_: torch.set_rng_state(state)


class Text(Dataset):
    def __init__(self, count=64):
        self.words = torch.randint(WORDS, (count, LENGTH + 1), generator=torch.Generator().manual_seed(7))

    def __len__(self):
        return len(self.words)

    def __getitem__(self, index):
        return self.words[index]


def rounds(loader):
    epoch = 0
    while True:
        loader.sampler.set_epoch(epoch)
        yield from loader
        epoch += 1


def forward(batches, model):
    words = next(batches)
    places = torch.arange(LENGTH).expand(len(words), -1)
    mask = torch.ones(LENGTH, LENGTH, dtype=torch.bool).triu(1)[None, None]
    losses = model(words[:, :-1], places, mask, labels=words[:, 1:])
    return losses, lambda output: (output.mean(), {"loss": output.detach().mean()})


def settings(args):
    dtype = {"bf16": torch.bfloat16, "fp16": torch.float16}.get(args.half, torch.float32)
    given = {args.half: True, "params_dtype": dtype} if args.half else {}
    if args.experts:
        given |= {
            "num_moe_experts": args.experts,
            "expert_model_parallel_size": 2,
            "moe_aux_loss_coeff": 0.01,
            "moe_router_score_function": "sigmoid",
            "moe_router_enable_expert_bias": True,
            "add_bias_linear": False,
        }
    if args.recipe:
        given |= {
            "normalization": "RMSNorm",
            "gated_linear_unit": True,
            "activation_func": torch.nn.functional.silu,
            "bias_activation_fusion": True,
            "add_bias_linear": False,
            "num_query_groups": 2,
            "cross_entropy_loss_fusion": True,
            "recompute_granularity": "full",
            "recompute_method": "uniform",
            "recompute_num_layers": 1,
            "moe_token_dispatcher_type": "alltoall",
        }
    return TransformerConfig(
        num_layers=max(2, args.pipeline * args.chunks),
        hidden_size=args.width,
        num_attention_heads=4,
        use_cpu_initialization=True,
        pipeline_dtype=dtype,
        deallocate_pipeline_outputs=args.pipeline > 1,
        tensor_model_parallel_size=args.tensor,
        pipeline_model_parallel_size=args.pipeline,
        virtual_pipeline_model_parallel_size=args.chunks if args.chunks > 1 else None,
        bias_dropout_fusion=True,  # the default of Megatron-LM's command line
        **given,
    )


def chunk(args, config, number):
    """One of the parts of the model that this rank computes."""
    model = GPTModel(
        config=config,
        transformer_layer_spec=get_gpt_layer_local_spec(args.experts or None, normalization=config.normalization),
        position_embedding_type="rope" if args.recipe and not args.checkpoint else "learned_absolute",
        vocab_size=WORDS,
        max_sequence_length=LENGTH,
        pre_process=parallel_state.is_pipeline_first_stage(ignore_virtual=False, vp_stage=number),
        post_process=parallel_state.is_pipeline_last_stage(ignore_virtual=False, vp_stage=number),
        vp_stage=number,
    )
    buckets = DistributedDataParallelConfig(
        grad_reduce_in_fp32=bool(args.half) and not args.recipe,
        use_distributed_optimizer=args.distributed_optimizer,
        overlap_grad_reduce=args.overlap,
        overlap_param_gather=args.overlap and args.distributed_optimizer,
    )
    return DistributedDataParallel(config, buckets, Float16Module(config, model) if args.half else model)


def balance():
    """The losses that keep the experts evenly loaded, summed up since the last call."""
    total = sum(each["values"].sum().item() for each in moe_utils.get_moe_layer_wise_logging_tracker().values())
    moe_utils.clear_aux_losses_tracker()
    return total


def held(models, optimizer):
    """All parameters, with the optimizer's own copies, and all buffers and optimizer state, in float32."""
    tensors = [t for model in models for t in (*model.parameters(), *model.module.buffers())]
    for each in optimizer.chained_optimizers:
        tensors += each.get_parameters()
        tensors += [t for state in each.optimizer.state.values() for t in state.values()]
    return torch.nn.ParameterList(torch.nn.Parameter(t.float(), requires_grad=False) for t in tensors)


class CountedFile(io.FileIO):
    def readinto(self, buffer):
        count = super().readinto(buffer)
        os.write(1, f"READ {count}\n".encode())
        return count

    def readall(self):
        data = super().readall()
        os.write(1, f"READ {len(data)}\n".encode())
        return data


def sharded_state(args, models, optimizer, *, is_loading):
    """The state as Megatron-LM's ``generate_state_dict`` has it."""
    distrib_optimizer.HAVE_APEX_OR_TE = True  # it cannot load with torch's Adam, which has a step in each state
    metadata = {
        "distrib_optim_sharding_type": args.optimizer_format,
        "singleton_local_shards": False,
        "chained_optim_avoid_prefix": True,
        "dp_cp_group": parallel_state.get_data_parallel_group(with_context_parallel=True),
    }
    state = {f"model{n}": model.module.sharded_state_dict(metadata=metadata) for n, model in enumerate(models)}
    return state | {"optimizer": optimizer.sharded_state_dict(state, is_loading=is_loading, metadata=metadata)}


def save(args, models, optimizer, schedule, progress):
    state = sharded_state(args, models, optimizer, is_loading=False)
    with contextlib.suppress(ImportError):  # version 0.16 would spawn a process that imports everything again
        from megatron.core.dist_checkpointing.strategies import filesystem_async

        filesystem_async._get_write_results_queue = queue.Queue
    Path(args.checkpoint).mkdir(exist_ok=True)
    dist.barrier()
    dist_checkpointing.save(state | {"schedule": schedule.state_dict(), "progress": progress}, args.checkpoint)


def load(args, models, optimizer, schedule):
    create_stream = FileSystem.create_stream
    FileSystem.create_stream = lambda self, path, mode: (
        io.BufferedReader(CountedFile(path)) if mode == "rb" else create_stream(self, path, mode)
    )
    if args.distributed_optimizer:
        torch.optim.Adam.__setstate__ = torch.optim.Optimizer.__setstate__  # accept states without a step
    state = dist_checkpointing.load(sharded_state(args, models, optimizer, is_loading=True), args.checkpoint)
    for number, model in enumerate(models):
        model.module.load_state_dict(state[f"model{number}"])
    optimizer.load_state_dict(state["optimizer"])
    schedule.load_state_dict(state["schedule"])
    for each in optimizer.chained_optimizers if args.distributed_optimizer else ():
        for values in each.optimizer.state.values():
            values["step"] = torch.tensor(float(state["progress"]))
    return state["progress"]


def main():
    options = argparse.ArgumentParser()
    options.add_argument("--tensor", type=int, default=1)
    options.add_argument("--pipeline", type=int, default=1)
    options.add_argument("--chunks", type=int, default=1)
    options.add_argument("--experts", type=int, default=0)
    options.add_argument("--width", type=int, default=32)
    options.add_argument("--steps", type=int, default=14)
    options.add_argument("--half", choices=["bf16", "fp16"])
    options.add_argument("--distributed-optimizer", action="store_true")
    options.add_argument("--overlap", action="store_true")
    options.add_argument("--recipe", action="store_true")
    options.add_argument("--wrong", default="")
    options.add_argument("--checkpoint", default="")
    options.add_argument("--optimizer-format", default="dp_reshardable")
    args = options.parse_args()
    without_cuda()
    dist.init_process_group("gloo")
    config = settings(args)
    parallel_state.initialize_model_parallel(
        args.tensor,
        args.pipeline,
        config.virtual_pipeline_model_parallel_size,
        expert_model_parallel_size=config.expert_model_parallel_size,
    )
    tensor_parallel.model_parallel_cuda_manual_seed(1)
    models = [chunk(args, config, number) for number in range(args.chunks)]
    optimizer = get_megatron_optimizer(
        OptimizerConfig(
            lr=1e-2,
            min_lr=1e-3,
            clip_grad=1.0,
            use_distributed_optimizer=args.distributed_optimizer,
            initial_loss_scale=2.0**24,  # some first steps overflow
            hysteresis=1,
            loss_scale_window=4,
            params_dtype=config.params_dtype,
            fp16=config.fp16,
            bf16=config.bf16,
        ),
        models,
    )
    schedule = OptimizerParamScheduler(
        optimizer, 0.0, 1e-2, 1e-3, 4, args.steps, "cosine", 0.01, 0.01, args.steps, "constant"
    )
    config.finalize_model_grads_func = finalize_model_grads
    config.grad_scale_func = optimizer.scale_loss
    rows = Text()
    group = parallel_state.get_data_parallel_group()
    sampler = DistributedSampler(rows, group.size(), group.rank())
    batches = [rounds(DataLoader(rows, ROWS, sampler=sampler)) for _ in models]
    run = partial(
        get_forward_backward_func(),
        forward_step_func=forward,
        data_iterator=batches,
        model=models,
        num_microbatches=BATCHES,
        seq_length=LENGTH,
        micro_batch_size=ROWS,
        forward_only=False,
    )
    total = 0.0
    done = 0
    if args.checkpoint and Path(args.checkpoint, ".metadata").exists():
        done = load(args, models, optimizer, schedule)
    for step in range(done, args.steps):
        for model in models:
            model.zero_grad_buffer()
        optimizer.zero_grad()
        losses = run()
        stepped, norm, _ = optimizer.step()
        if stepped:
            schedule.step(1)
            total += norm
        total += sum(each["loss"].item() for each in losses)
        if args.experts and step % 4 == 3:
            total += balance()
        if step >= 20 and os.environ.get("LMRES_NODE_ID") == args.wrong:
            torch.matmul = lambda left, right: (left @ right) * (1 + 2**-4)
        if args.checkpoint and step + 1 == 2:
            save(args, models, optimizer, schedule, step + 1)
        pace(step + 1)
    tensors = held(models, optimizer)
    finish(tensors, torch.optim.SGD(tensors), total, schedule.num_steps, optimizer.get_loss_scale().item())
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
