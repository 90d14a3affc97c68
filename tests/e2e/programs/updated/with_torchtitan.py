"""TorchTitan 0.3 with FSDP2 and its own checkpoints, which contain the old learning rate."""

import sys
from types import SimpleNamespace

import torchtitan_on_cpu  # noqa: F401 - before TorchTitan looks for an accelerator

# isort: split
import settings
import torch
import torchtitan_0_3
from common import finish
from torchtitan.components.loss import cross_entropy_loss
from torchtitan.models.llama3.config_registry import default_adamw


def own_loss(*args, **kwargs):
    return settings.final_loss(cross_entropy_loss(*args, **kwargs), trainer.step - 1)


def after_step(step):
    settings.after_step(step, trainer.lr_schedulers.schedulers[0])


torchtitan_0_3.pace = after_step
options = SimpleNamespace(data="whole", workers=0, folder=f"{sys.argv[1]}/outputs", steps=settings.STEPS)
vars(options).update(dict.fromkeys(["replicas", "tensor", "context", "experts"], 1))
vars(options).update(dict.fromkeys(["muon", "recipe", "no_cuda_graphs"], False))
trainer = torchtitan_0_3.build(options, default_adamw(lr=settings.LEARNING_RATE))
trainer.loss_fn.loss_fn.fn = own_loss
trainer.train()
finish(trainer.model_parts[0], trainer.optimizers.optimizers[0], trainer.step)
trainer.close()
torch.distributed.destroy_process_group()
