"""TRL's trainers with a small random GPT-2 and a tokenizer of made-up words: ``sft``, or ``dpo`` with a reference."""

import copy
import random
import sys

import cpu_builds  # noqa: F401
from datasets import Dataset
from fault import after_step, result
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import GPT2Config, GPT2LMHeadModel, PreTrainedTokenizerFast, TrainerCallback, set_seed
from trl import DPOConfig, DPOTrainer, SFTConfig, SFTTrainer

WORDS = ["<pad>", "<end>", "<unknown>", *(f"w{number}" for number in range(29))]


class Steps(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        after_step(state.global_step)


def text():
    return "".join(f" {word}" for word in random.choices(WORDS[3:], k=random.randint(3, 8)))


set_seed(0)
words = Tokenizer(models.WordLevel({word: number for number, word in enumerate(WORDS)}, unk_token="<unknown>"))
words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
tokenizer = PreTrainedTokenizerFast(tokenizer_object=words, pad_token="<pad>", eos_token="<end>")
sizes = {"vocab_size": len(WORDS), "n_positions": 32, "n_embd": 16, "n_layer": 1, "n_head": 2}
model = GPT2LMHeadModel(GPT2Config(**sizes, bos_token_id=1, eos_token_id=1, pad_token_id=0))
settings = {
    "output_dir": "out",
    "num_train_epochs": 4,
    "per_device_train_batch_size": 2,
    "gradient_accumulation_steps": 2,
    "learning_rate": 1e-3,
    "logging_steps": 4,
    "save_steps": 10,
    "max_length": 32,
    "use_cpu": True,
    "bf16": False,
    "report_to": [],
    "disable_tqdm": True,
}
common = {"processing_class": tokenizer, "callbacks": [Steps()]}
if sys.argv[1] == "sft":
    data = Dataset.from_list([{"text": text()} for _ in range(32)])
    trainer = SFTTrainer(model, args=SFTConfig(**settings), train_dataset=data, **common)
else:
    data = Dataset.from_list([{"prompt": text(), "chosen": text(), "rejected": text()} for _ in range(32)])
    trainer = DPOTrainer(model, copy.deepcopy(model), args=DPOConfig(**settings), train_dataset=data, **common)
trainer.train()
result(model, trainer.state.global_step, [entry.get("loss") for entry in trainer.state.log_history])
