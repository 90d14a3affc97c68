"""Tell joining replicas the sizes of the state's tensors, so that they can prepare memory before a donor sends it.

The sizes come from the optimizer, because the program's ``state_dict`` function may be slow or run collectives. They
are only a hint: a transfer allocates any buffer that is missing.
"""

import contextlib
import logging
import threading
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

import msgspec
import torch

from lmres.quorum.collectives.buffers import ReceiveBuffers, hidden_from_forks, prefault
from lmres.quorum.collectives.chunks import SMALL_TENSOR_BYTES
from lmres.quorum.collectives.reductions import local_shard
from lmres.quorum.collectives.replicas import QuorumSession
from lmres.system import cgroups
from lmres.system.process_memory import host_available_bytes
from lmres.system.time_limit import DEFAULT_TICK_S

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


class HealMemory:
    """Allocates the memory that a joining replica needs for a donor's state and for its first step, in a thread.

    The page faults take longer than the transfer, and all replicas would wait for them. If the quorum is already
    training and the host has memory to spare, the thread therefore begins during the program's setup.
    """

    def __init__(self, replicas: QuorumSession) -> None:
        self._replicas = replicas
        self._buffers = ReceiveBuffers()
        self._step_buffers: list[torch.Tensor] = []
        self._parameters: dict[int, int] = {}
        self._is_started = False
        self._is_joining = threading.Event()

    def add_step_buffers(self, buffers: Sequence[torch.Tensor]) -> None:
        """Register untouched CPU buffers that the first step writes, in the order in which it needs them."""
        self._step_buffers.extend(buffers)

    def expect(self, optimizers: Sequence[torch.optim.Optimizer]) -> None:
        """Begin to prepare for the state of these optimizers. Only the first call with large parameters counts."""
        if not self._is_started:
            self._parameters = _measure(optimizers).parameters
            if self._parameters:
                self._is_started = True
                self._replicas.threads.start(self._prepare, "lmres-sizes")

    @contextlib.contextmanager
    def joining(self, optimizers: Sequence[torch.optim.Optimizer]) -> Iterator[ReceiveBuffers]:
        """Yield the buffers for the state, and free those that the block does not take."""
        self._parameters = _measure(optimizers).parameters
        self._is_joining.set()
        self.expect(optimizers)
        with contextlib.closing(self._buffers):
            yield self._buffers

    def _prepare(self) -> None:
        sizes = self._read_sizes()
        early_buffers = self._step_buffers[::-1]
        is_early = bool(sizes) and self._has_spare_memory(sum(sizes) + sum(each.nbytes for each in early_buffers))
        stopping = self._replicas.threads.stopping
        with contextlib.ExitStack() as until_joining:
            if is_early:
                self._prepare_buffers(sizes)
                until_joining.enter_context(hidden_from_forks(early_buffers))
                prefault(early_buffers, stopping.is_set)
            while not self._is_joining.wait(DEFAULT_TICK_S):
                if stopping.is_set():
                    self._buffers.close()
                    return

        if not is_early:
            self._prepare_buffers(self._read_sizes())
        step_buffers, self._step_buffers = self._step_buffers, []
        prefault(step_buffers[::-1], stopping.is_set)

    def _prepare_buffers(self, sizes: Sequence[int]) -> None:
        try:
            self._buffers.prepare(sizes)
        except RuntimeError as error:
            log.debug("failed to prepare memory for the training state; healing will be slower: %s", error)

    def _has_spare_memory(self, num_bytes: int) -> bool:
        """Return whether all ranks can allocate this much, and leave the setup half of the free memory."""
        free_bytes = min([host_available_bytes(), *(group.free for group in cgroups.memory_groups())])
        return 2 * self._replicas.ranks.size * num_bytes <= free_bytes

    def _read_sizes(self) -> list[int]:
        """Return the sizes of the state's large tensors, or nothing if they are unknown."""
        try:
            with contextlib.closing(self._replicas.connector.open_store(_PREFIX)) as store:
                record = store.find(str(self._replicas.rank))
            sizes = None if record is None else msgspec.json.decode(record, type=_StateSizes)
        except (RuntimeError, msgspec.DecodeError) as error:
            log.debug("failed to read the size of the training state; healing will be slower: %s", error)
            return []
        if sizes is None or sizes.parameters != self._parameters:  # a lighthouse may have the record of another model
            return []
        return [*Counter(sizes.parameters).elements(), *Counter(sizes.optimizer_state).elements()]
