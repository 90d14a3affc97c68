"""The Trainer of Transformers fine-tunes a small Llama on batches that are padded to their longest sample. The loss is
computed from the logits outside the model, as TRL does. With ``--zero3`` DeepSpeed trains it without the Trainer."""

import os
import sys

import torch
from common import finish
from torch.nn.utils.rnn import pad_sequence
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments, set_seed

WORDS = 64


class Texts(torch.utils.data.Dataset):
    def __init__(self, count):
        made = torch.Generator().manual_seed(count)
        lengths = torch.randint(3, 60, (count,), generator=made).tolist()
        self.texts = [torch.randint(1, WORDS, (length,), generator=made) for length in lengths]

    def __len__(self):
        return len(self.texts)

    def __getitem__(self, index):
        return self.texts[index]


def pad(texts):
    words = pad_sequence(texts, batch_first=True)
    return {"input_ids": words, "attention_mask": (words > 0).long(), "labels": words.masked_fill(words == 0, -100)}


def loss_of(model, batch):
    output = model(input_ids=batch["input_ids"], attention_mask=batch["attention_mask"], use_cache=True)
    assert output.past_key_values.get_seq_length() == batch["labels"].shape[1]
    return torch.nn.functional.cross_entropy(output.logits[:, :-1].flatten(0, 1), batch["labels"][:, 1:].flatten())


class Tuner(Trainer):
    def compute_loss(self, model, inputs, return_outputs=False, **more):
        loss = loss_of(model, inputs)
        return (loss, {}) if return_outputs else loss


def with_trainer(model):
    arguments = TrainingArguments(
        "outputs",
        num_train_epochs=3,
        per_device_train_batch_size=2,
        per_device_eval_batch_size=2,
        learning_rate=1e-3,
        logging_steps=1,
        save_strategy="no",
        eval_strategy="epoch",
        prediction_loss_only=True,
        remove_unused_columns=False,
        ddp_broadcast_buffers=True,
        use_cpu=True,
        ddp_backend="gloo",
        report_to=[],
        disable_tqdm=True,
    )
    trainer = Tuner(model, arguments, data_collator=pad, train_dataset=Texts(28), eval_dataset=Texts(12))
    trainer.train()
    losses = [row.get("loss", row.get("eval_loss")) for row in trainer.state.log_history]
    finish(model, trainer.optimizer.optimizer, losses)


def with_zero3(model):
    import deepspeed

    deepspeed.ops.__compatible_ops__.update(deepspeed_shm_comm=False)  # else it compiles a helper for a minute
    deepspeed.init_distributed("gloo")
    zero = {"stage": 3, "stage3_param_persistence_threshold": 0}
    config = {"train_micro_batch_size_per_gpu": 2, "zero_optimization": zero, "zero_allow_untested_optimizer": True}
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    engine, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config=config)
    texts, losses = Texts(42), []
    for step in range(21):
        first = 2 * step * int(os.environ["RANK"])  # rank 0 never meets a new shape
        loss = loss_of(engine, pad(texts[first : first + 2]))
        engine.backward(loss)
        engine.step()
        losses.append(loss.item())
    finish(torch.nn.ParameterList(each.ds_tensor for each in model.parameters()), optimizer, losses)


set_seed(1)
sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
(with_zero3 if "--zero3" in sys.argv else with_trainer)(LlamaForCausalLM(LlamaConfig(vocab_size=WORDS, **sizes)))
