"""``tune run lora_finetune_single_device`` with torchtune's own configuration for Qwen2, made tiny."""

import json
from pathlib import Path

import public
import torch
from safetensors.torch import save_file
from torchtune.models.qwen2 import qwen2
from torchtune.models.qwen2._convert_weights import qwen2_tune_to_hf

SIZES = dict(
    vocab_size=32, num_layers=1, num_heads=2, num_kv_heads=2, embed_dim=16, intermediate_dim=32, max_seq_len=64
)
LETTERS = "abcdefghijklmnopqrstuvwxyzĊ"  # the last one stands for a line break

if not Path("base").exists():
    Path("base").mkdir()
    torch.manual_seed(0)
    save_file(qwen2_tune_to_hf(qwen2(**SIZES).state_dict(), 2, 2, 16), "base/model.safetensors")
    texts = ["".join(LETTERS[token % 26] for token in tokens) for tokens in public.TOKENS]
    special = enumerate(("<|endoftext|>", "<|im_start|>", "<|im_end|>"), len(LETTERS))
    for name, content in {
        "config": {"num_attention_heads": 2, "num_key_value_heads": 2, "hidden_size": 16, "tie_word_embeddings": False},
        "vocab": {letter: number for number, letter in enumerate(LETTERS)},
        "special": {"added_tokens": [{"id": number, "content": token} for number, token in special]},
        "data": [{"input": text[:6], "output": text[6:]} for text in texts],
    }.items():
        Path(f"base/{name}.json").write_text(json.dumps(content))
    Path("base/merges.txt").touch()
public.run_module(
    "torchtune._cli.tune",
    f"""run lora_finetune_single_device --config qwen2/0.5B_lora_single_device output_dir=out device=cpu dtype=fp32
    model=torchtune.models.qwen2.lora_qwen2 {" ".join(f"model.{name}={size}" for name, size in SIZES.items())}
    model.lora_dropout=0.1 checkpointer.checkpoint_dir=base tokenizer.path=base/vocab.json
    tokenizer.merges_file=base/merges.txt tokenizer.special_tokens_path=base/special.json
    dataset=torchtune.datasets.instruct_dataset dataset.source=json dataset.data_files=base/data.json
    dataset.cache_dir=cache seed=1 epochs=3 batch_size=2 gradient_accumulation_steps=2""",
)
