"""A small loop over shards of webdataset, whose samples are shuffled by a seed and the epoch. Argument: the workers."""

import sys

import webdataset as wds
from public import small_loop, tar_shards
from torch.utils.data import DataLoader

shards = wds.WebDataset(tar_shards(lambda tokens: {"npy": tokens}), shardshuffle=False)
data = shards.compose(wds.detshuffle(16, initial=8, seed=3)).decode()
small_loop(DataLoader(data, batch_size=4, num_workers=int(sys.argv[1])))
