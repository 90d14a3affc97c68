"""Support for MosaicML's streaming datasets."""

import os
from typing import Any

from lmres.adapters.loaders.kinds.base import SeekableStreamKind


class MosaicKind(SeekableStreamKind):
    """``streaming.StreamingDataset``, recognized by the signature of its ``state_dict``.

    Its state is an epoch and the number of samples that all ranks have consumed. It keeps both in shared memory.
    """

    excluded_modules = ("streaming.base.dataset", "streaming.base.shared")

    def matches(self, dataset: Any) -> bool:
        method = getattr(type(dataset), "state_dict", None)
        code = getattr(method, "__code__", None)
        return code is not None and code.co_varnames[1 : code.co_argcount] == ("num_samples", "from_beginning")

    def get_start_state(self, dataset: Any) -> dict[str, Any]:
        state: dict[str, Any] = dataset.state_dict(0, False)
        return state

    def seek(self, dataset: Any, start_state: dict[str, Any], samples: int) -> None:
        ranks = int(os.environ.get("WORLD_SIZE", "1")) // (dataset.replication or 1)
        position = min(start_state["sample_in_epoch"] + samples * ranks, dataset.epoch_size)
        dataset.next_epoch = start_state["epoch"]  # the dataset ignores a state from an earlier epoch
        dataset.load_state_dict(start_state | {"sample_in_epoch": position})

    def seek_to_end(self, dataset: Any, start_state: dict[str, Any]) -> None:
        dataset.next_epoch = max(dataset.next_epoch, start_state["epoch"] + 1)

    def can_skip(self, dataset: Any) -> bool:
        # A subclass that overrides only ``__iter__`` may pack or filter samples.
        iterating_class = next(cls for cls in type(dataset).__mro__ if "__iter__" in vars(cls))
        return "state_dict" in vars(iterating_class)

    def finish_seek(self, dataset: Any, start_state: dict[str, Any]) -> None:
        # The program's own ``state_dict`` adds the loaded position to the samples that it has counted since the start.
        dataset.load_state_dict(start_state)

    def count_passes(self, dataset: Any) -> int | None:
        if "_next_epoch" not in vars(dataset):  # it is still being constructed
            return None
        return int(dataset.next_epoch)

    def set_pass_count(self, dataset: Any, count: int) -> None:
        dataset.next_epoch = count

    def get_pending_state(self, dataset: Any, count: int) -> dict[str, Any]:
        state = self.get_start_state(dataset)
        if state["epoch"] >= count:  # the pass has begun, or the program has loaded a state for it
            return state
        return state | {"epoch": count, "sample_in_epoch": 0}
