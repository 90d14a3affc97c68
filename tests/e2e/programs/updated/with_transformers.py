"""A Transformers Trainer that continues from its own checkpoint, which contains the old learning rate."""

import os
import sys

import settings
import torch
from common import finish
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments, set_seed
from transformers.trainer_utils import get_last_checkpoint


class AfterStep(TrainerCallback):
    def on_step_end(self, args, state, control, lr_scheduler, **more):
        settings.after_step(state.global_step, lr_scheduler)


class OwnLoss(Trainer):
    def compute_loss(self, *args, **kwargs):
        return settings.final_loss(super().compute_loss(*args, **kwargs), self.state.global_step)


set_seed(1)
folder = os.path.join(sys.argv[1], "transformers")
os.makedirs(folder, exist_ok=True)  # the Trainer creates it only on rank 0, but every rank lists it
model = GPT2LMHeadModel(GPT2Config(vocab_size=64, n_positions=16, n_embd=32, n_layer=1, n_head=2))
arguments = TrainingArguments(
    folder,
    max_steps=settings.STEPS,
    per_device_train_batch_size=4,
    learning_rate=settings.LEARNING_RATE,
    warmup_steps=2,
    save_steps=4,
    use_cpu=True,
    report_to=[],
    disable_tqdm=True,
)
rows = [{"input_ids": row, "labels": row} for row in torch.randint(64, (72, 16))]
trainer = OwnLoss(model, arguments, train_dataset=rows, callbacks=[AfterStep()])
trainer.train(resume_from_checkpoint=get_last_checkpoint(folder))
finish(model, trainer.optimizer.optimizer, trainer.state.global_step)
