"""Let a resume work with a snapshot that its vault is still fetching.

The setup and the first warm-up iteration need only the snapshot's header, its object graphs and a few counters. These
come from the vault's preview. Any access to other tensors waits for the whole snapshot, so no code can see missing
data. The preview may not have passed a digest check, so it is compared with the snapshot as soon as that has arrived.

A rank must not wait for its snapshot while other ranks wait for it in a collective, which could time out. The resume
therefore calls ``await_on_all_ranks`` at a point that all ranks reach, before it needs the tensors.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import ClassVar

import torch

from lmres.adapters.capture.layout import HeaderEntry, LoadedSnapshot, parse_header, view_as_item
from lmres.adapters.schema.header import FORMAT
from lmres.adapters.schema.metadata import INITIAL_RNG
from lmres.adapters.snapshots.metadata import StateReader
from lmres.adapters.verification import ranks
from lmres.errors import CaptureError, StateError, VaultError
from lmres.gemini.client.mapped import RestoredSnapshot
from lmres.gemini.protocol.messages import PartRange

_PARSE_ERRORS = (CaptureError, AttributeError, KeyError, TypeError, ValueError)


class ArrivingState(StateReader):
    """A ``StateReader`` that waits for the snapshot's tensors only when they are accessed.

    Args:
        restored: The whole snapshot, or the vault's preview of it.
        mark_progress: Tells the agent that this worker is not hanging.
        fail: Called with the error, before it is raised, if the snapshot does not arrive after the constructor has
            returned. A resume terminates the process there.
        omitted_tensors: See ``StateReader``.

    Attributes:
        restored: The whole snapshot once it has arrived, and the preview until then.

    Raises:
        VaultError: If the preview is of no use, and the snapshot does not arrive or cannot be read (``StateError``).
    """

    early_blobs: ClassVar[Sequence[str]] = (INITIAL_RNG,)
    """The blobs that a resume needs before the program runs."""

    def __init__(
        self,
        restored: RestoredSnapshot,
        mark_progress: Callable[[], None],
        fail: Callable[[VaultError], None] = lambda _: None,
        omitted_tensors: Collection[str] = (),
    ) -> None:
        self.step = restored.step
        self.restored = restored
        self._mark_progress = mark_progress
        self._fail = fail
        self._omitted_tensors = omitted_tensors
        self._previewed: list[tuple[PartRange, bytes]] = []
        self._previewed_items: dict[str, torch.Tensor] = {}
        self._entries: dict[str, HeaderEntry] = {}
        self._header_bytes = 0
        if self.is_complete or not self._open_preview():
            vars(self).pop("item_names", None)
            self._previewed = []
            self._complete()

    @property
    def is_complete(self) -> bool:
        """Whether this reader has the whole snapshot."""
        return self.restored.await_remainder is None

    @property
    def is_in_transfer(self) -> bool:
        """Whether ``await_tensors`` would block."""
        return self.restored.preview is not None and self.restored.preview.is_loading()

    def _open_preview(self) -> bool:
        """Read the header and the early blobs from the preview. Return False if the whole snapshot is needed."""
        try:
            (prefix,) = self._read_preview([PartRange("own", 0, 8)])
            self._header_bytes = int.from_bytes(prefix, "little") + 8
            (header,) = self._read_preview([PartRange("own", 8, self._header_bytes - 8)])
            meta, self._entries = parse_header(header)
            self.loaded = LoadedSnapshot(meta=meta, tensors=_AwaitedTensors(self))
            if meta["format"] != FORMAT:  # an upgrade needs the tensors
                return False
            self._preview_items([self.item_names[name] for name in self.early_blobs])
        except (_NoPreview, *_PARSE_ERRORS):  # only the digest check can tell whether the snapshot is damaged
            return False
        return True

    def _read_preview(self, ranges: Sequence[PartRange]) -> list[bytes]:
        """Return byte ranges of the snapshot, and keep them for the comparison. Raises ``_NoPreview``."""
        preview = self.restored.preview
        found = None if preview is None else preview.read(ranges, self._on_wait)
        if found is None:
            raise _NoPreview
        self._previewed += zip(ranges, found, strict=True)
        return found

    def _preview_items(self, items: Sequence[str]) -> None:
        missing = [item for item in items if item not in self._previewed_items]
        ranges = [self._range_of(self._entries[item]) for item in missing]
        for item, data in zip(missing, self._read_preview(ranges), strict=True):
            self._previewed_items[item] = view_as_item(memoryview(data), self._entries[item])

    def _range_of(self, entry: HeaderEntry) -> PartRange:
        assert self.restored.preview is not None
        start = self._header_bytes + entry.begin
        own_length = self.restored.preview.own_length
        if start < own_length:
            return PartRange("own", start, entry.end - entry.begin)
        return PartRange("shared", start - own_length, entry.end - entry.begin)

    def small_tensors(self, items: Sequence[str]) -> list[torch.Tensor]:
        if not self.is_complete:
            try:
                self._preview_items(items)
            except _NoPreview:
                self.await_tensors()
            except VaultError as error:
                self._fail(error)
                raise
            else:
                return [self._previewed_items[item] for item in items]
        return super().small_tensors(items)

    def await_tensors(self) -> None:
        """Wait for the whole snapshot. Terminate the process if it was lost or differs from the preview."""
        if not self.is_complete:
            try:
                self._complete()
            except VaultError as error:  # keep the error's type, because the resume is not at fault
                self._fail(error)
                raise

    def await_on_all_ranks(self) -> None:
        """Wait until every rank has its snapshot. All ranks must call this, and only once."""
        self.await_tensors()
        ranks.wait_for_fetches(self._mark_progress)

    def _on_wait(self) -> None:
        self._mark_progress()
        ranks.announce_fetching()

    def _complete(self) -> None:
        restored: RestoredSnapshot | None = self.restored
        if self.restored.await_remainder is not None:
            restored = self.restored.await_remainder(self._on_wait)
        if restored is None or not all(restored.read(where) == data for where, data in self._previewed):
            raise VaultError(f"the snapshot of step {self.step} was replaced, damaged or lost during the resume")

        try:
            super().__init__(restored, self._omitted_tensors)
        except (CaptureError, KeyError) as error:
            raise StateError(f"the state of step {restored.step} cannot be read: {error}") from error
        self.restored = restored
        self._previewed = []
        self._previewed_items = {}


class _NoPreview(Exception):
    """The vault has not delivered the requested ranges in advance."""


class _AwaitedTensors(Mapping[str, torch.Tensor]):
    """The tensors of a snapshot that is still in transfer. Any access waits for the snapshot."""

    def __init__(self, snapshot: ArrivingState) -> None:
        self._snapshot = snapshot

    def _await(self) -> Mapping[str, torch.Tensor]:
        self._snapshot.await_tensors()
        return self._snapshot.loaded.tensors

    def __getitem__(self, item: str) -> torch.Tensor:
        return self._await()[item]

    def __iter__(self) -> Iterator[str]:
        return iter(self._await())

    def __len__(self) -> int:
        return len(self._await())
