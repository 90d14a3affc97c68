"""DeepSpeed with ZeRO 1 and either ``tensor`` parallelism (AutoTP) in a small Llama, or ``experts`` (MoE)."""

import sys

import deepspeed
import torch
import torch.distributed as dist
import torch.nn.functional as F
from deepspeed.moe.layer import MoE
from deepspeed.moe.utils import split_params_into_different_moe_groups_for_optimizer
from fault import after_step, result
from torch import nn
from transformers import LlamaConfig, LlamaForCausalLM

deepspeed.ops.__compatible_ops__.update(deepspeed_shm_comm=False)  # else it compiles a helper, which takes a minute
deepspeed.init_distributed("gloo")
rank, world_size = dist.get_rank(), dist.get_world_size()
WORDS, WIDTH = 32, 16


class Mixture(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding, self.head = nn.Embedding(WORDS, WIDTH), nn.Linear(WIDTH, WORDS)
        expert = nn.Sequential(nn.Linear(WIDTH, 32), nn.GELU(), nn.Linear(32, WIDTH))
        self.experts = MoE(WIDTH, expert, num_experts=4, ep_size=world_size, noisy_gate_policy="RSample")

    def forward(self, words):
        x = self.embedding(words[:, :-1])
        mixed, balance_loss, _ = self.experts(x)
        return F.cross_entropy(self.head(x + mixed).flatten(0, 1), words[:, 1:].flatten()) + 0.01 * balance_loss


torch.manual_seed(1)
config = {
    "train_micro_batch_size_per_gpu": 4,
    "gradient_accumulation_steps": 2,
    "gradient_clipping": 1.0,
    "optimizer": {"type": "AdamW", "params": {"lr": 1e-2, "torch_adam": True}},
    "zero_optimization": {"stage": 1},
}
has_experts = sys.argv[1] == "experts"
if has_experts:
    net = Mixture()
    groups = split_params_into_different_moe_groups_for_optimizer({"params": list(net.parameters()), "name": "all"})
else:
    net = LlamaForCausalLM(
        LlamaConfig(
            vocab_size=WORDS,
            hidden_size=WIDTH,
            intermediate_size=32,
            num_hidden_layers=2,
            num_attention_heads=2,
            use_cache=False,
        )
    )
    groups = None
    config["tensor_parallel"] = {"autotp_size": world_size}
engine, *_ = deepspeed.initialize(model=net, model_parameters=groups, config=config)
if not has_experts:
    assert net.model.layers[0].mlp.up_proj.weight.shape == (32 // world_size, WIDTH)

torch.manual_seed(100 + rank * has_experts)
for words in torch.randint(WORDS, (48, 4, 9)):
    engine.backward(engine(words) if has_experts else engine(input_ids=words, labels=words).loss)
    engine.step()
    if engine.micro_steps % 2 == 0:
        after_step(engine.global_steps)
result(net, engine.global_steps)
dist.barrier()
dist.destroy_process_group()
