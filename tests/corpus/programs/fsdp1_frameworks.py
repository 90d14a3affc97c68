"""A small GPT-2 under FSDP1, as ``accelerate``, ``transformers`` or ``lightning`` set it up: with accumulation, early
and periodic evaluations, and a checkpoint after every tenth. They all refuse FSDP on
the CPU, so this needs a GPU or the simulated one."""

import os
import sys
import warnings

import torch
import torch.distributed as dist
from fault import after_step, result
from torch.utils.data import DataLoader
from transformers import GPT2Config, GPT2LMHeadModel
from transformers.models.gpt2.modeling_gpt2 import GPT2Block

warnings.simplefilter("ignore")  # FSDP1 has many deprecation warnings
os.environ["LOCAL_RANK"] = "0"  # each process sees one device
STEPS = 16


def with_accelerate():
    from accelerate import Accelerator, FullyShardedDataParallelPlugin

    plugin = FullyShardedDataParallelPlugin(
        fsdp_version=1,
        reshard_after_forward="SHARD_GRAD_OP",
        auto_wrap_policy="transformer_based_wrap",
        state_dict_type="FULL_STATE_DICT",
    )
    accelerator = Accelerator(fsdp_plugin=plugin, gradient_accumulation_steps=2, mixed_precision="bf16")
    model = accelerator.prepare(net)
    optimizer, loader = accelerator.prepare(torch.optim.AdamW(model.parameters(), 1e-2), DataLoader(rows, 2))
    step = 0
    for batch in loader:
        with accelerator.accumulate(model):
            accelerator.backward(model(**batch).loss)
            if accelerator.sync_gradients:
                accelerator.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
        if accelerator.sync_gradients:
            if step % 5 == 0:
                with torch.no_grad():
                    model(**batch)
            step += 1
            if step % 10 == 0:
                accelerator.save_state("out")
            after_step(step)
    return model


def with_transformers():
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Report(TrainerCallback):
        def on_step_end(self, args, state, control, **more):
            after_step(state.global_step)

    arguments = TrainingArguments(
        "out",
        num_train_epochs=1,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        learning_rate=1e-2,
        eval_strategy="steps",
        eval_steps=5,
        eval_on_start=True,
        save_steps=10,
        fsdp=True,
        fsdp_config={"version": 1},
        report_to=[],
        disable_tqdm=True,
    )
    trainer = Trainer(net, arguments, train_dataset=rows, eval_dataset=rows[:4], callbacks=[Report()])
    trainer.train()
    return trainer.model_wrapped


def with_lightning():
    import lightning
    from lightning.pytorch.callbacks import ModelCheckpoint
    from lightning.pytorch.strategies import FSDPStrategy

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = net

        def training_step(self, batch, index):
            return self.net(**batch).loss

        def on_train_batch_end(self, outputs, batch, index):
            if index % 2:
                after_step(self.global_step)

        def validation_step(self, batch, index):
            self.log("validation", self.net(**batch).loss, sync_dist=True)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), 1e-2)

    trainer = lightning.Trainer(
        accelerator="cuda",
        devices=1,
        num_nodes=int(os.environ["WORLD_SIZE"]),
        strategy=FSDPStrategy(auto_wrap_policy={GPT2Block}),
        max_epochs=1,
        accumulate_grad_batches=2,
        val_check_interval=10,
        callbacks=[ModelCheckpoint("out", every_n_train_steps=10)],
        logger=False,
        enable_progress_bar=False,
    )
    trainer.fit(Model(), DataLoader(rows, 2), DataLoader(rows[:4], 2))
    return trainer.model


torch.manual_seed(0)
net = GPT2LMHeadModel(GPT2Config(vocab_size=32, n_positions=8, n_embd=16, n_layer=2, n_head=2, use_cache=False))
rows = [{"input_ids": words, "labels": words} for words in torch.randint(32, (8 * STEPS, 8))]
trained = {"accelerate": with_accelerate, "transformers": with_transformers, "lightning": with_lightning}[sys.argv[1]]()
assert type(trained).__name__ == "FullyShardedDataParallel", type(trained)
result(trained)
dist.barrier()
dist.destroy_process_group()
