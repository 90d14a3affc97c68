"""Support for the streaming datasets of Hugging Face."""

from lmres.adapters.loaders.kinds.base import LoaderKind


class HuggingFaceKind(LoaderKind):
    """``datasets.IterableDataset``. The default support for ``state_dict()`` restores it, unless it is shuffled."""

    def omits_shuffle_buffer(self, dataset: object) -> bool:
        stages = [getattr(dataset, "_ex_iterable", None)]
        while stages:
            attributes = getattr(stages.pop(), "__dict__", {})
            if "buffer_size" in attributes:
                return True
            if attributes.get("ex_iterables"):
                stages.extend(attributes["ex_iterables"])
            elif "ex_iterable" in attributes:
                stages.append(attributes["ex_iterable"])
        return False
