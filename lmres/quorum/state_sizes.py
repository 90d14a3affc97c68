"""Tell joining replicas the sizes of the state's tensors, so that they can prepare memory while they wait for a donor.

The sizes come from the optimizer, because the program's ``state_dict`` function may be slow or run collectives. They
are only a hint: a transfer allocates any buffer that is missing.
"""

import contextlib
import logging
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

import msgspec
import torch

from lmres.quorum.collectives.buffers import ReceiveBuffers, prefault
from lmres.quorum.collectives.reductions import local_shard
from lmres.quorum.collectives.replicas import QuorumSession
from lmres.quorum.collectives.transport import SMALL_TENSOR_BYTES

log = logging.getLogger("lmres")

_PREFIX = "state sizes/"


class _StateSizes(msgspec.Struct, frozen=True):
    """The number of large tensors of each size in bytes, for one rank."""

    parameters: dict[int, int]
    optimizer_state: dict[int, int]


def _count_sizes(values: Iterable[object]) -> dict[int, int]:
    dense = (value for value in values if isinstance(value, torch.Tensor) and value.layout is torch.strided)
    sizes = (local_shard(tensor).nbytes for tensor in dense)
    return dict(Counter(size for size in sizes if size >= SMALL_TENSOR_BYTES))


def _measure(optimizers: Sequence[torch.optim.Optimizer]) -> _StateSizes:
    parameters: list[object] = []
    state: list[object] = []
    for optimizer in optimizers:
        for group in optimizer.param_groups:
            parameters.extend(group.get("params", ()))
        for entry in getattr(optimizer, "state", {}).values():
            if isinstance(entry, dict):
                state.extend(entry.values())
    return _StateSizes(_count_sizes(parameters), _count_sizes(state))


def publish_state_sizes(replicas: QuorumSession, optimizers: Sequence[torch.optim.Optimizer]) -> None:
    """Write the sizes to the store in the background. Call this after the optimizers have created their state."""
    sizes = _measure(optimizers)

    def publish() -> None:
        try:
            with contextlib.closing(replicas.connector.open_store(_PREFIX)) as store:
                store.set(str(replicas.rank), msgspec.json.encode(sizes))
        except RuntimeError as error:
            log.debug("failed to publish the size of the training state; healing will be slower: %s", error)

    if sizes.parameters:
        replicas.threads.start(publish, "lmres-sizes")


@contextlib.contextmanager
def prepared_buffers(
    replicas: QuorumSession, optimizers: Sequence[torch.optim.Optimizer], step_buffers: Sequence[torch.Tensor]
) -> Iterator[ReceiveBuffers]:
    """Yield buffers for a donor's state, which a background thread prepares until the block ends.

    The thread then prefaults ``step_buffers`` in their order, while the state is loaded and the first step begins.
    """
    buffers = ReceiveBuffers()
    parameters = _measure(optimizers).parameters

    def prepare() -> None:
        try:
            with contextlib.closing(replicas.connector.open_store(_PREFIX)) as store:
                record = store.find(str(replicas.rank))
            sizes = None if record is None else msgspec.json.decode(record, type=_StateSizes)
            # A lighthouse may still have the record of another model.
            if sizes is not None and sizes.parameters == parameters:
                buffers.prepare([*Counter(parameters).elements(), *Counter(sizes.optimizer_state).elements()])
        except (RuntimeError, msgspec.DecodeError) as error:
            log.debug("failed to prepare memory for the training state; healing will be slower: %s", error)
        prefault(step_buffers[::-1], replicas.threads.stopping.is_set)

    if parameters:
        replicas.threads.start(prepare, "lmres-sizes")
    with contextlib.closing(buffers):
        yield buffers
