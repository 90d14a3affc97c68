"""OLMo-core's Trainer with FSDP2. It saves in the background, and loads its own newest checkpoint after a restart."""

import os

import public
from olmo_core import train
from olmo_core.data import NumpyDataLoaderConfig, NumpyFSLDatasetConfig, TokenizerConfig
from olmo_core.nn.transformer import TransformerConfig
from olmo_core.optim import AdamWConfig, CosWithWarmup
from olmo_core.train.callbacks import CheckpointerCallback
from olmo_core.train.train_module import TransformerDataParallelConfig, TransformerTrainModuleConfig
from olmo_core.utils import seed_all

if not os.path.exists("tokens.npy"):
    public.TOKENS.astype("uint8").tofile("tokens.npy")
public.IDLE_STEPS = 1  # that of its first save stays in the count of the optimizer
train.prepare_training_environment(backend="gloo", shared_filesystem=True)
seed_all(1)
module = TransformerTrainModuleConfig(
    rank_microbatch_size=32,
    max_sequence_length=16,
    optim=AdamWConfig(lr=1e-3),
    max_grad_norm=1.0,
    scheduler=CosWithWarmup(warmup=5),
    dp_config=TransformerDataParallelConfig(name="fsdp"),
).build(TransformerConfig.llama_like(d_model=16, vocab_size=64, n_layers=1, n_heads=2).build(init_device="meta"))
tokenizer = TokenizerConfig(vocab_size=64, eos_token_id=0, pad_token_id=1)
data = NumpyFSLDatasetConfig(paths=["tokens.npy"], sequence_length=16, tokenizer=tokenizer, work_dir="cache").build()
loader = NumpyDataLoaderConfig(global_batch_size=64, seed=0).build(data, dp_process_group=module.dp_process_group)
config = train.TrainerConfig(save_folder="out", save_overwrite=True, max_duration=train.Duration.epochs(3))
config.add_callback("checkpointer", CheckpointerCallback(save_interval=15, save_async=True))
config.build(module, loader).fit()
public.finish()
train.teardown_training_environment()
