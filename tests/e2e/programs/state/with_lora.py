"""The Trainer of Transformers fine-tunes a small Llama with LoRA, bf16 and gradient checkpointing.

``--quantized``: QLoRA, with 4-bit base weights and the 8-bit AdamW of bitsandbytes."""

import os
import sys

os.environ["HF_HUB_OFFLINE"] = "1"
import torch
from common import finish
from peft import LoraConfig, get_peft_model
from transformers import BitsAndBytesConfig, LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments, set_seed
from with_transformers import Pace, Words

is_quantized = "--quantized" in sys.argv
set_seed(1)
sizes = {"hidden_size": 128, "intermediate_size": 256, "num_hidden_layers": 2, "num_attention_heads": 2}
model = LlamaForCausalLM(LlamaConfig(vocab_size=64, **sizes))
if is_quantized:
    base = os.path.join(sys.argv[1], f"base{os.environ['RANK']}")
    model.save_pretrained(base, is_main_process=True)
    quantization = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True)
    model = LlamaForCausalLM.from_pretrained(base, quantization_config=quantization, device_map="cpu")
# With this rank, a matrix has 4096 elements. The states of smaller ones are not quantized.
model = get_peft_model(model, LoraConfig(r=32, lora_dropout=0.05, target_modules=["q_proj", "down_proj"]))
arguments = TrainingArguments(
    os.path.join(sys.argv[1], "lora"),
    max_steps=12,
    per_device_train_batch_size=2,
    gradient_accumulation_steps=2,
    gradient_checkpointing=True,
    bf16=True,
    learning_rate=1e-3,
    save_strategy="no",
    use_cpu=True,
    ddp_backend="gloo",
    report_to=[],
    disable_tqdm=True,
    **({"optim": "adamw_bnb_8bit"} if is_quantized else {}),
)
trainer = Trainer(model, arguments, train_dataset=Words(64), callbacks=[Pace()])
trainer.train()
if is_quantized:
    assert all(state["state1"].dtype == torch.uint8 for state in trainer.optimizer.state.values())
finish(model, trainer.optimizer.optimizer, trainer.state.global_step)
