"""A small language model with DeepSpeed: ``--stage`` 0 to 3, or ``--pipe``. Needs ``DS_ACCELERATOR=cpu``."""

import argparse

import deepspeed
import torch
import torch.nn.functional as F
from fault import after_step, result
from torch import nn
from torch.utils.data import Dataset

options = argparse.ArgumentParser()
options.add_argument("--stage", type=int, default=1)
options.add_argument("--epochs", type=int, default=3)
options.add_argument("--pipe", type=int, default=0)
options.add_argument("--save", type=int, default=0)
options.add_argument("--bf16", type=int, default=0)
options.add_argument("--opt", default="AdamW")
args = options.parse_args()
deepspeed.ops.__compatible_ops__.update(deepspeed_shm_comm=False)  # else it compiles a helper, which takes a minute
deepspeed.init_distributed("gloo")
rank = torch.distributed.get_rank()
torch.manual_seed(1)
V, T, D = 128, 32, 64


class Toks(Dataset):
    def __init__(self):
        self.x = torch.randint(V, (96, T + 1), generator=torch.Generator().manual_seed(7))

    def __len__(self):
        return len(self.x)

    def __getitem__(self, i):
        return self.x[i, :-1], self.x[i, 1:]


class Emb(nn.Module):
    def __init__(self):
        super().__init__()
        self.e, self.p = nn.Embedding(V, D), nn.Embedding(T, D)

    def forward(self, x):
        return self.e(x) + self.p.weight


class Blk(nn.Module):
    def __init__(self):
        super().__init__()
        self.l1, self.l2, self.qkv, self.o = nn.LayerNorm(D), nn.LayerNorm(D), nn.Linear(D, 3 * D), nn.Linear(D, D)
        self.up, self.down, self.dr = nn.Linear(D, 4 * D), nn.Linear(4 * D, D), nn.Dropout(0.1)

    def forward(self, x):
        q, k, v = (t.unflatten(-1, (4, 16)).transpose(1, 2) for t in self.qkv(self.l1(x)).chunk(3, -1))
        x = x + self.o(F.scaled_dot_product_attention(q, k, v, is_causal=True).transpose(1, 2).flatten(2))
        return x + self.dr(self.down(F.gelu(self.up(self.l2(x)))))


class Head(nn.Module):
    def __init__(self):
        super().__init__()
        self.ln, self.h = nn.LayerNorm(D), nn.Linear(D, V, bias=False)

    def forward(self, x):
        return self.h(self.ln(x))


def lossf(o, y):
    return F.cross_entropy(o.float().flatten(0, 1), y.flatten())


cfg = dict(
    train_micro_batch_size_per_gpu=4,
    gradient_accumulation_steps=2,
    gradient_clipping=1.0,
    steps_per_print=5,
    optimizer=dict(
        type=args.opt, params=dict(lr=1e-3, torch_adam=True) if args.opt.startswith("Adam") else dict(lr=1e-3)
    ),
    scheduler=dict(type="WarmupLR", params=dict(warmup_min_lr=0, warmup_max_lr=1e-3, warmup_num_steps=5)),
    zero_optimization=dict(stage=args.stage),
    bf16=dict(enabled=bool(args.bf16)),
)
if args.pipe:
    from deepspeed.pipe import LayerSpec, PipelineModule

    net = PipelineModule(
        layers=[LayerSpec(Emb), LayerSpec(Blk), LayerSpec(Blk), LayerSpec(Head)],
        num_stages=args.pipe,
        loss_fn=lossf,
        partition_method="uniform",
    )
    cfg["zero_optimization"]["stage"] = min(args.stage, 1)
    engine, opt, loader, sched = deepspeed.initialize(model=net, config=cfg, training_data=Toks())
else:
    net = nn.Sequential(Emb(), Blk(), Blk(), Head())
    engine, opt, loader, sched = deepspeed.initialize(
        model=net, model_parameters=net.parameters(), config=cfg, training_data=Toks()
    )
torch.manual_seed(100 + rank)


def stepped():
    if engine.global_steps == args.save:
        engine.save_checkpoint("out")
    after_step(engine.global_steps)


if args.pipe:
    for step in range(24):
        engine.train_batch()
        stepped()
else:
    for epoch in range(args.epochs):
        loader.data_sampler.set_epoch(epoch)
        for x, y in loader:
            engine.backward(lossf(engine(x), y))
            engine.step()
            if engine.micro_steps % 2 == 0:
                stepped()
result(engine.module, engine.global_steps)
torch.distributed.barrier()
torch.distributed.destroy_process_group()
