"""A passive rank finds its own loop among the cuts that a peer has published."""

import torch.distributed as dist

from lmres.adapters.detectors.watch.groups import MessageCounts
from lmres.adapters.schema.position import StatementId
from lmres.adapters.verification import ranks
from lmres.autoresume.snapshots import passive_ranks


def test_a_cut_is_read_as_it_was_published(monkeypatch):
    store = dist.HashStore()
    monkeypatch.setattr(ranks, "_rank", lambda: 0)
    monkeypatch.setattr(ranks, "has_peers", lambda: True)
    monkeypatch.setattr(ranks, "_store", lambda: store)
    loop = StatementId("__main__", "train", "for batch in loader", 0, 1, 2)
    cuts = [passive_ranks._Cut(3, MessageCounts(0, {"default": 4}, {"1": 6}, [1]), loop)]
    ranks.publish_cuts(cuts)
    assert passive_ranks._read_cuts(0) == cuts
