"""Save and load a data loader of torchdata twice. Its dataset has no state, so it skips batches."""

from torch.utils.data import IterableDataset
from torchdata.stateful_dataloader import StatefulDataLoader


class Numbers(IterableDataset):
    def __iter__(self):
        yield from range(99)


seen = {0: [], 1: []}
for workers, numbers in seen.items():
    state = {}
    for _ in range(3):
        loader = StatefulDataLoader(Numbers(), num_workers=workers)
        loader.load_state_dict(state)
        batches = iter(loader)
        numbers += [int(next(batches)) for _ in range(2)]
        state = loader.state_dict()
print("FINAL", *seen.values())
