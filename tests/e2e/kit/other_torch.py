"""Importing this removes a private name from torch, as a new version might. For ``Cluster.imported``."""

from torch.utils.data import dataloader

del dataloader._BaseDataLoaderIter
