"""Import TorchTitan on the simulated device. Everything that cannot run there is replaced here.

* Nothing is compiled, because the device has neither Inductor nor Triton.
* FlexAttention becomes ``scaled_dot_product_attention`` for the same reason. TorchTitan still builds the block mask.
* FSDP2 scales the gradients in a separate kernel, because the simulated NCCL has no ``PREMUL_SUM``.
"""

import math
import os
from dataclasses import dataclass
from pathlib import Path

os.environ.update(TORCHDYNAMO_DISABLE="1", HF_HUB_OFFLINE="1", WANDB_MODE="disabled")
import fakecuda  # noqa: F401
import torch.distributed as dist
import torch.nn.functional as F
import torchtitan.models.llama3
import torchtitan.trainer
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor
from torchtitan.components.tokenizer import BaseTokenizer
from torchtitan.models.common import attention

ROWS, LENGTH, WORDS = 2, 16, 256
IS_0_3 = not hasattr(torchtitan.trainer, "TrainingEngine")


def causal(q, k, v, *, scale, enable_gqa, **_):
    return F.scaled_dot_product_attention(q, k, v, is_causal=True, scale=scale, enable_gqa=enable_gqa), None


def set_gradient_divide_factor(self, factor, original=FSDPModule.set_gradient_divide_factor):
    original(self, factor)
    self.set_force_sum_reduction_for_comms(True)


(attention.FlexAttention if IS_0_3 else attention.FlexInnerAttention).compiled_flex_attn = staticmethod(causal)
FSDPModule.set_gradient_divide_factor = set_gradient_divide_factor
if IS_0_3:
    dist.set_timeout = dist.distributed_c10d._set_pg_timeout  # its name in torch 2.13


class Words(BaseTokenizer):
    """A tokenizer that needs no files."""

    @dataclass(kw_only=True, slots=True)
    class Config(BaseTokenizer.Config):
        pass

    def __init__(self, config, *, tokenizer_path):
        super().__init__()

    def encode(self, text):
        return list(text.encode())

    def decode(self, words):
        return bytes(words).decode()

    def get_vocab_size(self):
        return WORDS


def shrink(model, layers):
    """Reduce the configuration of TorchTitan's debug model to a few layers and a small vocabulary."""
    model.layers = model.layers[:layers]
    model.vocab_size = model.tok_embeddings.num_embeddings = model.lm_head.out_features = WORDS


def plant_nan(model, step):
    """Before step NAN_AT, a weight of the last rank becomes NaN. That happens only once: the file ``nan-planted`` in
    FINAL_DIR, or in the working directory, records it."""
    if str(step) != os.environ.get("NAN_AT") or dist.get_rank() != dist.get_world_size() - 1:
        return
    record = Path(os.environ.get("FINAL_DIR", "."), "nan-planted")
    if not record.exists():
        record.touch()
        weight = model.norm.weight.detach()
        (weight.to_local() if isinstance(weight, DTensor) else weight)[:1].fill_(math.nan)
