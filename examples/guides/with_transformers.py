"""A tiny GPT-2 learns the characters of Python's standard library, with the Trainer of Transformers on the CPU.

This is an ordinary program. It does not import lmres and has no code for failures. It needs ``char_lm.py`` beside it.
"""

from char_lm import VOCABULARY, read_text
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments, set_seed

LENGTH = 32


def main() -> None:
    set_seed(0)
    config = GPT2Config(
        vocab_size=VOCABULARY, n_positions=LENGTH, n_embd=64, n_layer=2, n_head=2, bos_token_id=0, eos_token_id=0
    )
    rows = [{"input_ids": row, "labels": row} for row in read_text(4000 * LENGTH).split(LENGTH)]
    arguments = TrainingArguments(
        "outputs",
        max_steps=1_000_000,
        learning_rate=1e-3,
        logging_steps=50,
        save_strategy="no",
        use_cpu=True,
        ddp_backend="gloo",
        report_to=[],
        disable_tqdm=True,
    )
    Trainer(GPT2LMHeadModel(config), arguments, train_dataset=rows).train()


if __name__ == "__main__":
    main()
