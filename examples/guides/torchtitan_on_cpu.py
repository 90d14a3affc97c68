"""Import TorchTitan on a machine without an accelerator. It needs one, and has no setting for anything else. So the
processor pretends to be one."""

import os
import types
from dataclasses import dataclass

os.environ.update(TORCHDYNAMO_DISABLE="1", HF_HUB_OFFLINE="1", WANDB_MODE="disabled")
import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch.distributed.fsdp import FSDPModule
from torch.nn.attention.flex_attention import create_mask

torch._utils._get_available_device_type = lambda: "cpu"
torch.cpu.device_count, torch.cpu.current_device = lambda: 1, lambda: 0
torch.cpu.get_device_name = lambda *_: "cpu"
torch.cpu.get_device_properties = lambda *_: types.SimpleNamespace(total_memory=1 << 34, name="cpu")
torch.cpu.memory_stats = lambda *_: {}
torch.cpu.empty_cache = torch.cpu.reset_peak_memory_stats = lambda *_: None
dist.set_timeout = lambda *_: None  # newer than torch 2.13

scale = FSDPModule.set_gradient_divide_factor


def set_gradient_divide_factor(self, factor):
    """Gloo cannot scale gradients while it sums them up."""
    scale(self, factor)
    self.set_force_sum_reduction_for_comms(True)


FSDPModule.set_gradient_divide_factor = set_gradient_divide_factor

import torchtitan.models.llama3  # noqa: E402 (it looks for an accelerator when it is imported)
import torchtitan.trainer  # noqa: E402
from torchtitan.components.tokenizer import BaseTokenizer  # noqa: E402
from torchtitan.models.common import attention  # noqa: E402

ROWS, LENGTH = 2, 32
IS_0_3 = not hasattr(torchtitan.trainer, "TrainingEngine")


def causal(q, k, v, *, block_mask, scale, enable_gqa, **_):
    """FlexAttention has no backward on a processor. Each row here is one document, so the mask is simply causal, unless
    context parallelism has split the queries."""
    if q.shape[2] == k.shape[2]:
        return F.scaled_dot_product_attention(q, k, v, is_causal=True, scale=scale, enable_gqa=enable_gqa), None
    mask = create_mask(block_mask.mask_mod, len(q), 1, q.shape[2], k.shape[2], q.device)
    return F.scaled_dot_product_attention(q, k, v, mask, scale=scale, enable_gqa=enable_gqa), None


(attention.FlexAttention if IS_0_3 else attention.FlexInnerAttention).compiled_flex_attn = staticmethod(causal)


class Words(BaseTokenizer):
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
        return 256
