"""The Trainer of Transformers with a small GPT-2, and its own checkpoints in a folder. Accumulation, warmup, evaluation
after each epoch, workers of the loader unless ``--no-workers``. With ``--bf16`` in mixed precision, with
``--deepspeed`` through DeepSpeed. ``--bare``: neither evaluation nor checkpoints. ``--stock``: early stopping instead
of a callback of its own. ``--count``: its callback counts the steps. ``--wide``: two epochs of 11 steps.
``--subclass``: a Trainer with a loss of its own. With NAN set, the loss of step 5 is NaN in rank 1's first life.
``--fsdp``: FSDP2 through Accelerate, which needs a GPU; with ``--offload`` the shards are in host memory."""

import os
import sys

import torch
import transformers.training_args
from common import finish, pace, written
from transformers import (
    EarlyStoppingCallback,
    GPT2Config,
    GPT2LMHeadModel,
    Trainer,
    TrainerCallback,
    TrainingArguments,
    set_seed,
)

FSDP = {"version": 2, "activation_checkpointing": True}
DEEPSPEED = {
    "zero_optimization": {"stage": 2},
    "zero_allow_untested_optimizer": True,
    "bf16": {"enabled": "auto"},
    "train_micro_batch_size_per_gpu": "auto",
    "gradient_accumulation_steps": "auto",
    "gradient_clipping": "auto",
}


class Words(torch.utils.data.Dataset):
    def __init__(self, count):
        self.words = torch.randint(64, (count, 16), generator=torch.Generator().manual_seed(7))

    def __len__(self):
        return len(self.words)

    def __getitem__(self, index):
        return {"input_ids": self.words[index], "labels": self.words[index]}


class Pace(TrainerCallback):
    def on_step_end(self, args, state, control, **more):
        pace(state.global_step)
        if "--count" in sys.argv:
            self.step = state.global_step


class HalfLoss(Trainer):
    def compute_loss(self, model, inputs, return_outputs=False, **more):
        loss, outputs = super().compute_loss(model, inputs, True, **more)
        is_first_of_1 = (os.environ["RANK"], os.environ.get("LMRES_GENERATION")) == ("1", "1")
        if "NAN" in os.environ and is_first_of_1 and self.state.global_step == 4 and model.training:
            loss = loss * float("nan")
        return (loss / 2, outputs) if return_outputs else loss / 2


def main():
    through_deepspeed = "--deepspeed" in sys.argv
    if through_deepspeed:
        import deepspeed

        deepspeed.ops.__compatible_ops__.update(deepspeed_shm_comm=False)  # else it compiles a helper for a minute
        transformers.training_args.is_torch_bf16_gpu_available = lambda: True  # DeepSpeed computes it on the CPU too
    is_bare, is_stock, is_wide = (option in sys.argv for option in ("--bare", "--stock", "--wide"))
    set_seed(1)
    folder = os.path.join(sys.argv[1], "transformers")
    model = GPT2LMHeadModel(GPT2Config(vocab_size=64, n_positions=16, n_embd=32, n_layer=2, n_head=2))
    arguments = TrainingArguments(
        folder,
        num_train_epochs=2 if is_wide else 3.25 if is_bare else 3,
        per_device_train_batch_size=4,
        gradient_accumulation_steps=2,
        learning_rate=1e-3,
        warmup_steps=2,
        logging_steps=3 if is_stock else 1,
        save_strategy="no" if is_bare else "steps",
        save_steps=6,
        save_total_limit=2,
        dataloader_num_workers=0 if "--no-workers" in sys.argv else 1,
        eval_strategy="no" if is_bare else "epoch",
        metric_for_best_model="loss" if is_stock else None,
        use_cpu=not through_deepspeed,
        deepspeed=DEEPSPEED if through_deepspeed else None,
        bf16="--bf16" in sys.argv,
        **(
            {"fsdp": True, "fsdp_config": FSDP | {"cpu_offload": "--offload" in sys.argv}}
            if "--fsdp" in sys.argv
            else {}
        ),
        ddp_backend="gloo",
        report_to=[],
        disable_tqdm=True,
    )
    callback = EarlyStoppingCallback(9, 1.0) if is_stock else Pace()
    words = Words(176 if is_wide else 64 if is_bare else 72)  # 11, 4 or 5 steps in an epoch of two ranks
    kind = HalfLoss if "--subclass" in sys.argv else Trainer
    trainer = kind(model, arguments, train_dataset=words, eval_dataset=Words(16), callbacks=[callback])
    if is_stock:
        model.register_forward_pre_hook(lambda *_: pace(trainer.state.global_step) if model.training else None)
    trainer.train()
    files = written(folder) if trainer.is_world_process_zero() else ()
    history = [
        {k: v for k, v in row.items() if not k.endswith(("time", "second"))} for row in trainer.state.log_history
    ]
    remembered = (history, trainer.state.best_metric, vars(callback)) if is_stock or is_bare else ()
    finish(model, trainer.optimizer.optimizer, trainer.state.global_step, files, remembered)


if __name__ == "__main__":
    main()
