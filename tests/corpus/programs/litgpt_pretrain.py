"""``litgpt pretrain`` on a stream of LitData. After a restart it loads its own newest checkpoint."""

import os

import public
import torch
from litdata.streaming import Cache, TokensLoader

if not os.path.exists("data"):
    os.mkdir("data")
    cache = Cache("data", chunk_size=320, item_loader=TokensLoader())
    for number, tokens in enumerate(public.TOKENS):
        cache[number] = torch.tensor(tokens)
    cache.done()
    cache.merge()
public.run_module(
    "litgpt",
    """pretrain pythia-14m --model_config {"block_size":15,"padded_vocab_size":64,"n_layer":1,"n_head":2,"n_embd":16}
    --data LitData --data.data_path data --data.num_workers 2 --out_dir out --resume auto --logger_name csv
    --precision 32-true --devices 1 --train.global_batch_size 4 --train.micro_batch_size 2 --train.max_tokens 3600
    --train.lr_warmup_steps 5 --train.save_interval 15 --eval.interval 25 --eval.max_iters 2""",
)
