"""Send a Python object with tensors, such as a training state, from one member of a process group to another.

Tensors are not pickled. Their bytes are sent as one sequence of chunks (``chunks.py``). The rest of the object is
pickled, and loaded by ``unpickling``, which runs no code chosen by the data. A transfer may take any time, and fails
only if no byte moves.
"""

from __future__ import annotations

import bisect
import contextlib
import ctypes
import hmac
import io
import itertools
import math
import mmap
import pickle
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Protocol, TypeAlias

import torch
import torch.distributed as dist

from lmres.adapters.capture.tensors import as_byte_tensor, as_bytes, plain_tensor_ops
from lmres.errors import NotTrusted
from lmres.quorum.collectives import unpickling
from lmres.quorum.collectives.buffers import ReceiveBuffers
from lmres.quorum.collectives.chunks import SMALL_TENSOR_BYTES, chunk_bytes, group_into_chunks, on_host
from lmres.quorum.collectives.direct_link import DirectLinks
from lmres.quorum.collectives.gloo import GlooGroup, GroupBroken
from lmres.quorum.collectives.progress import TransferLog
from lmres.system.auth import Secret
from lmres.system.time_limit import TimeLimit

ALIGNMENT = 64
STALL_TIMEOUT_S = 30.0
"""How long a transfer may move no byte. Nothing limits its total time."""
START_TIMEOUT_S = 1800.0
"""How long a receiver waits for a transfer to start. The sender may have to collect its state first."""
_PLAIN_TENSOR_TYPES = (torch.Tensor, torch.nn.Parameter)

_TensorLayout: TypeAlias = tuple[int, Sequence[int], torch.dtype]
"""A tensor's byte offset in the transferred data, its shape and its dtype."""


class ByteLink(Protocol):
    """A point-to-point channel: a ``GlooGroup``, or any object that runs ``send`` and ``recv`` in the same way."""

    def start(self, collective: str, *args: Any) -> dist.Work: ...
    def wait(self, works: Sequence[dist.Work], limit: TimeLimit) -> None: ...


class Stalled(GroupBroken):
    """A transfer made no progress although the peer is alive, for example on a link that drops only large packets."""


@dataclass(frozen=True, slots=True, eq=False)
class ConcatenatedTensors:
    """Tensors that the receiver gets as a single ``uint8`` tensor of their concatenated bytes."""

    tensors: Sequence[torch.Tensor]


@dataclass(frozen=True, slots=True, eq=False)
class PackedObject:
    """A serialized object that is ready for ``send``.

    Attributes:
        body: The pickle of the object, in which each tensor is an index into ``layouts``.
        layouts: The offset, shape and dtype of each tensor.
        pieces: The bytes of the tensors, with padding between them. They share the tensors' memory where possible.
    """

    body: bytes
    layouts: Sequence[_TensorLayout]
    pieces: Sequence[torch.Tensor]


class _TensorPickler(pickle.Pickler):
    """A pickler that replaces each tensor with an index, and collects the tensor's bytes separately."""

    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file, pickle.HIGHEST_PROTOCOL)
        self.pieces: list[torch.Tensor] = []
        self.layouts: list[_TensorLayout] = []
        self.size = 0
        self._index_by_id: dict[int, int] = {}
        self._alive: list[object] = []  # a tensor that __getstate__ creates would otherwise leave its id to the next

    def persistent_id(self, obj: object) -> int | None:
        if isinstance(obj, ConcatenatedTensors):
            tensors = obj.tensors
            shape = (sum(tensor.nbytes for tensor in tensors),)
            dtype = torch.uint8
        elif isinstance(obj, torch.Tensor) and type(obj) in _PLAIN_TENSOR_TYPES and not obj.is_sparse:
            tensors = [obj]
            shape = tuple(obj.shape)
            dtype = obj.dtype
        else:  # torch pickles a sparse tensor as two dense ones
            return None

        if id(obj) not in self._index_by_id:
            self._index_by_id[id(obj)] = len(self.layouts)
            self._alive.append(obj)
            self.layouts.append((self.size, shape, dtype))
            for tensor in tensors:
                data = tensor.detach()
                if tensor.is_cuda and not tensor.is_contiguous():  # the GPU may have no room for a contiguous copy
                    data = data.cpu()
                self._append(as_byte_tensor(data))
            padding = -self.size % ALIGNMENT
            self._append(torch.zeros(padding, dtype=torch.uint8, device="cpu"))
        return self._index_by_id[id(obj)]

    def reducer_override(self, obj: object) -> Any:
        """Rebuild a wrapper such as a DTensor on the CPU, where its inner tensors arrive.

        If the wrapper still named a GPU, ``Tensor.to`` and so ``Optimizer.load_state_dict`` would not move its data.
        """
        if not isinstance(obj, torch.Tensor) or not obj.is_cuda:
            return NotImplemented
        match obj.__reduce_ex__(pickle.HIGHEST_PROTOCOL):
            case rebuild, (torch._utils._rebuild_wrapper_subclass as rebuild_wrapper, subclass, args, state):
                cpu_args = tuple(torch.device("cpu") if isinstance(arg, torch.device) else arg for arg in args)
                return rebuild, (rebuild_wrapper, subclass, cpu_args, state)
        return NotImplemented

    def _append(self, piece: torch.Tensor) -> None:
        if piece.numel():
            self.pieces.append(piece)
            self.size += piece.numel()


class _ReceiveMemory:
    """The memory that receives the tensor data of a transfer, addressed by offsets in that data.

    It is divided into segments wherever a chunk ends outside a tensor. A program that keeps only some tensors, as
    ``Optimizer.load_state_dict`` does, thus frees the memory of the other tensors.

    Args:
        chunk_offsets: The offset of each chunk, followed by the total size.
        layouts: The tensors in the data.
        buffer: See ``receive``.
    """

    def __init__(
        self,
        chunk_offsets: Sequence[int],
        layouts: Sequence[_TensorLayout],
        buffer: torch.Tensor | ReceiveBuffers | None,
    ) -> None:
        if isinstance(buffer, torch.Tensor) and buffer.numel() >= chunk_offsets[-1]:
            self._starts = [0]
            self._segments = [buffer]
            return

        cuts = set(chunk_offsets)
        for offset, shape, dtype in layouts:
            first = bisect.bisect_right(chunk_offsets, offset)
            last = bisect.bisect_left(chunk_offsets, offset + math.prod(shape) * dtype.itemsize)
            cuts.difference_update(chunk_offsets[first:last])
        self._starts = sorted(cuts)
        # A segment may begin with padding. Its unused first bytes preserve the alignment of its tensors.
        sizes = [start % ALIGNMENT + end - start for start, end in itertools.pairwise(self._starts)]
        buffers = buffer if isinstance(buffer, ReceiveBuffers) else ReceiveBuffers()
        self._segments = buffers.take([*sizes, 0])  # an empty tensor may begin at the end of the data

    def view(self, offset: int, nbytes: int) -> torch.Tensor:
        """Return the bytes of one chunk or of one tensor."""
        index = bisect.bisect_right(self._starts, offset) - 1
        start = self._starts[index]
        return self._segments[index].narrow(0, start % ALIGNMENT + offset - start, nbytes)


def _digest(secret: Secret | None, header: bytes) -> bytes:
    """Return the signature of a header, or no bytes if the run has no secret."""
    if secret is None:
        return b""
    return secret.digest(b"parcel", header)


def allocate_prefaulted(size: int) -> torch.Tensor:
    """Allocate ``size`` bytes and touch every page, because page faults would take longer than filling the buffer."""
    memory = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE)
    with contextlib.suppress(OSError):  # a sandbox may lack this advice
        memory.madvise(mmap.MADV_DONTDUMP)
    with contextlib.suppress(OSError):  # not every kernel supports huge pages
        memory.madvise(mmap.MADV_HUGEPAGE)  # faster to fill and to free
    tensor = torch.frombuffer(memory, dtype=torch.uint8)
    ctypes.memset(tensor.data_ptr(), 0, size)  # ``populate`` would block memory allocations in other threads
    return tensor


def _transfer(
    group: ByteLink,
    direction: str,
    peer: int,
    tensor: torch.Tensor,
    stall_timeout_s: float,
    on_progress: Callable[[int], None] = lambda _: None,
) -> torch.Tensor:
    """Send or receive one tensor, and return it.

    Args:
        group: The group that connects both members. Only a ``GlooGroup`` shows the progress within a tensor.
        direction: Either ``send`` or ``recv``.
        peer: The other member's rank in ``group``.
        tensor: The data, or the memory for it.
        stall_timeout_s: How long no byte may move.
        on_progress: Called with the approximate number of bytes that have been transferred.

    Raises:
        Stalled: The timeout has expired. The group is aborted.
        GroupBroken: The transfer was interrupted.
    """
    limit = TimeLimit(stall_timeout_s)
    try:
        if isinstance(group, GlooGroup):
            initial_bytes = group.transferred_bytes()
            last_bytes = initial_bytes

            def on_poll() -> None:
                nonlocal last_bytes
                if (current_bytes := group.transferred_bytes()) > last_bytes:
                    last_bytes = current_bytes
                    limit.restart()
                    on_progress(min(tensor.nbytes, current_bytes - initial_bytes))

            group.wait([group.start(direction, [tensor], peer, 0)], limit, on_poll)
        else:
            group.wait([group.start(direction, [tensor], peer, 0)], limit)
    except GroupBroken as error:
        if not limit.is_expired():
            raise
        raise Stalled(f"the state transfer made no progress for {stall_timeout_s:g} s") from error
    on_progress(tensor.nbytes)
    return tensor


def _log_from(offset: int, transfer_log: TransferLog) -> Callable[[int], None]:
    """Return a progress callback for the chunk that begins at ``offset``."""
    return lambda done_bytes: transfer_log.update(offset + done_bytes)


def pack(payload: object) -> PackedObject:
    """Serialize an object for ``send``. Its tensors must not change until it has been sent."""
    file = io.BytesIO()
    pickler = _TensorPickler(file)
    with plain_tensor_ops():
        pickler.dump(payload)
    return PackedObject(file.getvalue(), pickler.layouts, pickler.pieces)


def _as_view(chunk: torch.Tensor) -> memoryview:
    """Return the memory of a contiguous byte tensor on the CPU. The view keeps the tensor alive."""
    memory = (ctypes.c_char * chunk.numel()).from_address(chunk.data_ptr())
    memory.owner = chunk
    return memoryview(memory).cast("B")


def send(
    group: ByteLink,
    receiver: int,
    payload: object,
    secret: Secret | None = None,
    *,
    log_label: str = "",
    direct: DirectLinks | None = None,
) -> None:
    """Send an object to another member, and wait for the acknowledgement.

    Args:
        group: The group that connects both members.
        receiver: The receiver's rank in ``group``.
        payload: A picklable object, or the result of ``pack``.
        secret: The run's secret, which signs the pickled header.
        log_label: The name of the object in the log lines about the progress. If empty, nothing is logged.
        direct: Offers the receiver a faster link than ``group``, which must then be a ``GlooGroup``.

    Raises:
        GroupBroken: The transfer was interrupted.
        Stalled: No byte moved for ``STALL_TIMEOUT_S``. The group is aborted.
    """
    packed = payload if isinstance(payload, PackedObject) else pack(payload)

    def send_tensor(tensor: torch.Tensor) -> None:
        _transfer(group, "send", receiver, tensor, STALL_TIMEOUT_S)

    def receive_number() -> int:
        return int(_transfer(group, "recv", receiver, torch.zeros(1, dtype=torch.int64, device="cpu"), STALL_TIMEOUT_S))

    with plain_tensor_ops(), contextlib.ExitStack() as stack:
        chunks = group_into_chunks(packed.pieces)
        sizes = list(map(chunk_bytes, chunks))
        offsets = list(itertools.accumulate(sizes, initial=0))
        server = None
        if direct is not None and isinstance(group, GlooGroup):
            server = stack.enter_context(direct.serve(group, offsets[-1]))
        offers = () if server is None else (server.offer,)
        header = pickle.dumps((packed.body, packed.layouts, sizes, *offers))
        header = _digest(secret, header) + header
        send_tensor(torch.tensor([len(header)], device="cpu"))
        send_tensor(torch.frombuffer(bytearray(header), dtype=torch.uint8))

        transfer_log = TransferLog(log_label, offsets[-1], is_sender=True)
        direct_chunks = 0
        if server is not None:
            is_connected = receive_number()
            if is_connected:
                server.send(map(_as_view, on_host(chunks)), transfer_log.update)
            direct_chunks = receive_number()
        for offset, data in zip(offsets[direct_chunks:], on_host(chunks[direct_chunks:]), strict=False):
            _transfer(group, "send", receiver, data, STALL_TIMEOUT_S, _log_from(offset, transfer_log))

        ack = torch.zeros(1, device="cpu")  # the data of a completed send may still be in transit
        _transfer(group, "recv", receiver, ack, STALL_TIMEOUT_S)
        transfer_log.finish()


def receive(
    group: ByteLink,
    sender: int,
    secret: Secret | None = None,
    buffer: torch.Tensor | ReceiveBuffers | None = None,
    *,
    timeout_s: float = START_TIMEOUT_S,
    log_label: str = "",
    on_begin: Callable[[], None] = lambda: None,
    direct: DirectLinks | None = None,
) -> Any:
    """Receive an object that another member sends with ``send``.

    Args:
        group: The group that connects both members.
        sender: The sender's rank in ``group``.
        secret: The run's secret. The sender must prove that it knows the secret, because gloo accepts any connection.
        buffer: Preallocated memory. A single byte tensor receives all tensors, if it is large enough. Otherwise each
            large tensor gets its own buffer.
        timeout_s: Timeout for the start of the transfer. It also caps the time for which no byte may move.
        log_label: The name of the object in the log lines about the progress. If empty, nothing is logged.
        on_begin: Called after the header is verified, before the tensor data is received.
        direct: Accepts the sender's offer of a faster link than ``group``. Required if the sender has ``direct``.

    Returns:
        The object, with its tensors on the CPU. It is built only after all its data has arrived.

    Raises:
        GroupBroken: The transfer was interrupted.
        Stalled: The transfer did not start, or made no progress.
        NotLoadable: Unpickling the object would run code.
        NotTrusted: The sender does not know the secret.
    """
    # Wait longer than the sender, so that the sender times out first and identifies the unreachable receiver.
    stall_timeout_s = min(timeout_s, 2 * STALL_TIMEOUT_S)

    def transfer(direction: str, tensor: torch.Tensor, limit_s: float = stall_timeout_s) -> torch.Tensor:
        return _transfer(group, direction, sender, tensor, limit_s)

    def send_number(number: int) -> None:
        transfer("send", torch.tensor([number], dtype=torch.int64, device="cpu"))

    header_length = int(transfer("recv", torch.zeros(1, dtype=torch.int64, device="cpu"), timeout_s))
    header = as_bytes(transfer("recv", torch.empty(header_length, dtype=torch.uint8, device="cpu")))
    digest_length = len(_digest(secret, b""))
    digest = header[:digest_length]
    header = header[digest_length:]
    if not hmac.compare_digest(digest, _digest(secret, header)):
        raise NotTrusted(
            "rejected a state from a process that does not know the secret of this run; check that all replicas use"
            " the same secret_file"
        )
    body, layouts, chunk_sizes, *offers = unpickling.loads(header)

    chunk_offsets = list(itertools.accumulate(chunk_sizes, initial=0))
    memory = _ReceiveMemory(chunk_offsets, layouts, buffer)
    on_begin()
    transfer_log = TransferLog(log_label, chunk_offsets[-1], is_sender=False)
    chunks = [memory.view(start, end - start) for start, end in itertools.pairwise(chunk_offsets)]
    direct_chunks = 0
    if offers:
        assert direct is not None and isinstance(group, GlooGroup)
        direct_chunks = direct.receive(group, offers[0], list(map(_as_view, chunks)), send_number, transfer_log.update)
        send_number(direct_chunks)
    for offset, chunk in zip(chunk_offsets[direct_chunks:], chunks[direct_chunks:], strict=False):
        _transfer(group, "recv", sender, chunk, stall_timeout_s, _log_from(offset, transfer_log))
    transfer("send", torch.zeros(1, device="cpu"))  # the acknowledgement
    link = ""
    if direct is not None and offers:
        direct.warn_once()
        if direct_chunks == len(chunks):
            link = direct.describe(offers[0])
    transfer_log.finish(link)

    tensors = []
    for offset, shape, dtype in layouts:
        nbytes = math.prod(shape) * dtype.itemsize
        tensor = memory.view(offset, nbytes).view(dtype).view(shape)
        # Programs keep small tensors, and a view would keep the whole buffer alive.
        if tensor.nbytes < SMALL_TENSOR_BYTES:
            tensor = tensor.clone()
        tensors.append(tensor)
    return unpickling.loads(body, tensors)
