"""A small loop over a shuffled stream of Mosaic, which counts its epochs in shared memory. Argument: the workers."""

import sys

from public import mosaic_stream, small_loop
from torch.utils.data import DataLoader

small_loop(DataLoader(mosaic_stream(), batch_size=4, num_workers=int(sys.argv[1])))
