"""Know what the directory has (``CheckpointCatalog``), and read it without ever waiting for it (``CheckpointScanner``).

1. One thread reads at a time. It may take any time, or never return.
2. Until the directory is read, ``CheckpointScanner.last_scan`` says so.
3. After an error the directory is read again, until it works. Each later result that differs is announced.
"""

from collections.abc import Collection, Sequence
from dataclasses import replace
from functools import partial

from lmres.gemini import vault_events
from lmres.gemini.files import layout
from lmres.gemini.protocol.inventory import SnapshotInfo, SnapshotKey, StepRanges
from lmres.gemini.protocol.messages import Assignment
from lmres.gemini.vault.progress import SnapshotProgress
from lmres.gemini.vault.services import VaultServices

_RETRY_INTERVAL_S = 1.0


class CheckpointCatalog:
    """The steps in the run's directory: those of the last listing, and what this vault has written or removed since.

    - ``durable``: the keys of this run that all ranks of this vault have in files.
    - ``aside``: the keys that were set aside when the directory was last read. ``certified``: verified by replay.
    - ``complete``: the newest key that all vaults have written, as a coordinator has said in any generation.
    - ``listed``: for each key, a snapshot that the last listing has found.
    - ``assignment``, ``history``: of this generation.
    """

    def __init__(self) -> None:
        self.persisted: set[SnapshotKey] = set()
        self.set_aside: set[SnapshotKey] = set()
        self.certified: set[SnapshotKey] = set()
        self.newest_complete: SnapshotKey | None = None
        self.assignment: Assignment | None = None
        self.lineage = 0
        self._lineages: dict[SnapshotKey, dict[int, int]] = {}  # for each rank that has files
        self.listed: dict[SnapshotKey, SnapshotInfo] = {}
        self._changed_during_scan: set[SnapshotKey] = set()  # written or removed since the last listing began

    @property
    def skipped(self) -> StepRanges:
        if self.assignment is None:
            return ()
        return self.assignment.skipped

    def persisted_ranks(self, key: SnapshotKey) -> frozenset[int]:
        """Return the ranks whose snapshots of this key are in files."""
        return frozenset(self._lineages.get(key, ()))

    def assign(self, assignment: Assignment, lineage: int) -> None:
        self.assignment = assignment
        self.lineage = lineage
        self._update_persisted()

    def on_scan_started(self) -> None:
        self._changed_during_scan = set()

    def record_scan(self, snapshots: Sequence[SnapshotInfo]) -> None:
        """Take the result of a listing. What this vault has changed meanwhile is newer."""
        self._lineages = {key: ranks for key, ranks in self._lineages.items() if key in self._changed_during_scan}
        self.set_aside = {copy.key for copy in snapshots if copy.is_aside}
        self.certified |= {copy.key for copy in snapshots if copy.is_certified}
        self.listed = {copy.key: copy for copy in snapshots}
        for copy in snapshots:
            if copy.key in self._lineages or copy.key not in self._changed_during_scan:
                self._lineages.setdefault(copy.key, {})[copy.rank] = copy.lineage
        self._update_persisted()

    def record_written(self, copies: Collection[SnapshotInfo]) -> None:
        for copy in copies:
            self._lineages.setdefault(copy.key, {})[copy.rank] = copy.lineage
            self._changed_during_scan.add(copy.key)
        self._update_persisted()

    def record_removed(self, keys: set[SnapshotKey]) -> None:
        self._lineages = {key: ranks for key, ranks in self._lineages.items() if key not in keys}
        self.persisted -= keys
        self.certified -= keys
        self._changed_during_scan |= keys

    def record_complete(self, key: SnapshotKey | None) -> None:
        if key is not None:
            self.newest_complete = key

    def _update_persisted(self) -> None:
        """Keys of another history and those that were rolled back do not count, or they would displace this run's.

        A key of another number of ranks needs the files of all of these, since no vault speaks for some.
        """
        assignment = self.assignment
        self.persisted = set()
        if assignment is None or not assignment.ranks:
            return

        for key, lineages in self._lineages.items():
            listed = self.listed.get(key)
            ranks: Sequence[int] = assignment.ranks
            if listed is not None and listed.world_size not in (0, assignment.world_size):
                ranks = range(listed.world_size)
            is_continued = key.origin == assignment.generation or (
                assignment.safe is not None and key <= assignment.safe
            )
            is_abandoned = listed is not None and listed.is_banned and key != assignment.safe
            if is_continued and not is_abandoned and all(lineages.get(rank) == self.lineage for rank in ranks):
                self.persisted.add(key)


class CheckpointScanner:
    """Reads the directory in a thread, and tells ``files`` and ``progress`` of each result.

    ``found``: the newest result. ``ranks``: those whose files are read, None for all.
    """

    def __init__(self, services: VaultServices, catalog: CheckpointCatalog, progress: SnapshotProgress) -> None:
        self._services = services
        self._catalog = catalog
        self._progress = progress
        self.last_scan = layout.ScanResult()
        self.ranks: frozenset[int] | None = None
        self.is_scanning = False
        self._is_outdated = False

    def refresh(self) -> None:
        """Start to read the directory. The event ``CheckpointsListed`` follows."""
        directory = self._services.options.durable_directory
        if directory is not None:
            self.last_scan = replace(self.last_scan, unlisted=f"listing {directory} has not finished yet")
            self._start_scan(directory)

    def set_ranks(self, ranks: frozenset[int] | None, *, has_written: bool) -> None:
        """Read the files of these ranks from now on. ``has_written``: a reading that has begun may miss new files."""
        if has_written or ranks != self.ranks:
            self._is_outdated = True
        self.ranks = ranks

    def _start_scan(self, directory: str) -> None:
        if not self.is_scanning:
            self.is_scanning = True
            self._is_outdated = False
            self._catalog.on_scan_started()
            scan = partial(layout.scan, directory, self._services.options.run_id, self.ranks)
            self._services.scan_executor.run(scan, partial(self._on_scan_done, directory))

    def _on_scan_done(self, directory: str, scan: layout.ScanResult | None, error: Exception | None) -> None:
        self.is_scanning = False
        if self._is_outdated:
            self._start_scan(directory)
            return

        if scan is None:
            scan = layout.ScanResult(unlisted=f"{directory} cannot be read: {error!r}")
        previous_scan = self.last_scan
        self.last_scan = scan

        if scan.copies:
            self._progress.ever_had_state = True
        if not scan.unlisted:
            self._catalog.record_scan(scan.copies)
            self._services.notify_changed()
        if scan != previous_scan:
            self._services.emit(vault_events.CheckpointsListed(damage=list(scan.damage)))
        if scan.unlisted:
            self._services.loop.call_later(_RETRY_INTERVAL_S, partial(self._retry, directory, scan))

    def _retry(self, directory: str, failed_scan: layout.ScanResult) -> None:
        if self.last_scan is failed_scan:
            self._start_scan(directory)
