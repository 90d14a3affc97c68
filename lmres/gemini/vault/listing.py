"""Know what the directory has (``KnownFiles``), and read it without ever waiting for it (``Listing``).

1. One thread reads at a time. It may take any time, or never return.
2. Until the directory is read, ``Listing.found`` says so.
3. After an error the directory is read again, until it works. Each later result that differs is announced.
"""

from collections.abc import Collection, Sequence
from dataclasses import replace
from functools import partial

from lmres.gemini import vault_events
from lmres.gemini.files import layout
from lmres.gemini.protocol.inventory import Copy, Key, Stretches
from lmres.gemini.protocol.messages import Assignment
from lmres.gemini.vault.progress import SnapshotProgress
from lmres.gemini.vault.services import Services

_AGAIN_S = 1.0


class KnownFiles:
    """The steps in the run's directory: those of the last listing, and what this vault has written or removed since.

    - ``durable``: the keys of this run that all ranks of this vault have in files.
    - ``aside``: the keys that were set aside when the directory was last read. ``certified``: verified by replay.
    - ``complete``: the newest key that all vaults have written, as a coordinator has said in any generation.
    - ``listed``: for each key, a snapshot that the last listing has found.
    - ``assignment``, ``history``: of this generation.
    """

    def __init__(self) -> None:
        self.durable: set[Key] = set()
        self.aside: set[Key] = set()
        self.certified: set[Key] = set()
        self.complete: Key | None = None
        self.assignment: Assignment | None = None
        self.history = 0
        self._histories: dict[Key, dict[int, int]] = {}  # for each rank that has files
        self.listed: dict[Key, Copy] = {}
        self._changed: set[Key] = set()  # written or removed since the last listing began

    @property
    def skipped(self) -> Stretches:
        if self.assignment is None:
            return ()
        return self.assignment.skipped

    def ranks(self, key: Key) -> frozenset[int]:
        """Return the ranks whose snapshots of this key are in files."""
        return frozenset(self._histories.get(key, ()))

    def assign(self, assignment: Assignment, history: int) -> None:
        self.assignment = assignment
        self.history = history
        self._find_durable()

    def listing_begins(self) -> None:
        self._changed = set()

    def note_listed(self, files: Sequence[Copy]) -> None:
        """Take the result of a listing. What this vault has changed meanwhile is newer."""
        self._histories = {key: ranks for key, ranks in self._histories.items() if key in self._changed}
        self.aside = {copy.key for copy in files if copy.is_aside}
        self.certified |= {copy.key for copy in files if copy.is_certified}
        self.listed = {copy.key: copy for copy in files}
        for copy in files:
            if copy.key in self._histories or copy.key not in self._changed:
                self._histories.setdefault(copy.key, {})[copy.rank] = copy.root
        self._find_durable()

    def note_written(self, copies: Collection[Copy]) -> None:
        for copy in copies:
            self._histories.setdefault(copy.key, {})[copy.rank] = copy.root
            self._changed.add(copy.key)
        self._find_durable()

    def note_removed(self, keys: set[Key]) -> None:
        self._histories = {key: ranks for key, ranks in self._histories.items() if key not in keys}
        self.durable -= keys
        self.certified -= keys
        self._changed |= keys

    def note_complete(self, key: Key | None) -> None:
        if key is not None:
            self.complete = key

    def _find_durable(self) -> None:
        """Keys of another history and those that were rolled back do not count, or they would displace this run's.

        A key of another number of ranks needs the files of all of these, since no vault speaks for some.
        """
        assignment = self.assignment
        self.durable = set()
        if assignment is None or not assignment.ranks:
            return

        for key, lineages in self._histories.items():
            listed = self.listed.get(key)
            ranks: Sequence[int] = assignment.ranks
            if listed is not None and listed.world_size not in (0, assignment.world_size):
                ranks = range(listed.world_size)
            is_continued = key.origin == assignment.generation or (
                assignment.safe is not None and key <= assignment.safe
            )
            is_abandoned = listed is not None and listed.is_banned and key != assignment.safe
            if is_continued and not is_abandoned and all(lineages.get(rank) == self.history for rank in ranks):
                self.durable.add(key)


class Listing:
    """Reads the directory in a thread, and tells ``files`` and ``progress`` of each result.

    ``found``: the newest result. ``ranks``: those whose files are read, None for all.
    """

    def __init__(self, services: Services, files: KnownFiles, progress: SnapshotProgress) -> None:
        self._services = services
        self._files = files
        self._progress = progress
        self.found = layout.Scanned()
        self.ranks: frozenset[int] | None = None
        self.is_reading = False
        self._is_outdated = False

    def refresh(self) -> None:
        """Start to read the directory. The event ``CheckpointsListed`` follows."""
        directory = self._services.options.durable_directory
        if directory is not None:
            self.found = replace(self.found, unlisted=f"listing {directory} has not finished yet")
            self._read(directory)

    def restrict(self, ranks: frozenset[int] | None, *, has_written: bool) -> None:
        """Read the files of these ranks from now on. ``has_written``: a reading that has begun may miss new files."""
        if has_written or ranks != self.ranks:
            self._is_outdated = True
        self.ranks = ranks

    def _read(self, directory: str) -> None:
        if not self.is_reading:
            self.is_reading = True
            self._is_outdated = False
            self._files.listing_begins()
            scan = partial(layout.scan, directory, self._services.options.run_id, self.ranks)
            self._services.scanning.run(scan, partial(self._done, directory))

    def _done(self, directory: str, found: layout.Scanned | None, error: Exception | None) -> None:
        self.is_reading = False
        if self._is_outdated:
            self._read(directory)
            return

        if found is None:
            found = layout.Scanned(unlisted=f"{directory} cannot be read: {error!r}")
        previous_scan = self.found
        self.found = found

        if found.copies:
            self._progress.ever = True
        if not found.unlisted:
            self._files.note_listed(found.copies)
            self._services.changed()
        if found != previous_scan:
            self._services.emit(vault_events.CheckpointsListed(damage=list(found.damage)))
        if found.unlisted:
            self._services.loop.after(_AGAIN_S, partial(self._retry, directory, found))

    def _retry(self, directory: str, failed_scan: layout.Scanned) -> None:
        if self.found is failed_scan:
            self._read(directory)
