"""Restore the newest checkpoint in the directory of ``lmres.enable`` that every rank has saved, read and verified.

Rank 0 scans the directory, and the ranks agree through ``torch.distributed``. Unreadable files are never treated as
missing: the program fails to start instead. A checkpoint from a different world size is resharded.
"""

import contextlib
import itertools
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

from lmres.adapters.capture.layout import LoadedSnapshot, read
from lmres.adapters.capture.reshard import Resharding
from lmres.enabled import waits
from lmres.enabled.collectives import RankCollectives
from lmres.enabled.waits import log_once
from lmres.errors import CaptureError, ConfigError, DurableError, LmresError, ReshardRefused, StateError
from lmres.gemini.files import layout
from lmres.gemini.files.damage import Damage, DamagedFile, describe_damage, describe_skipped_steps
from lmres.gemini.files.storage import open_storage
from lmres.gemini.files.storage_path import StoragePath
from lmres.gemini.protocol.inventory import (
    SnapshotInfo,
    SnapshotKey,
    complete_checkpoints,
    donor_rank,
)
from lmres.gemini.reading import CheckpointSource
from lmres.system.formatting import join_truncated

RUN_ID = layout.ENABLE_RUN_ID
_START_OVER_HINT = "or use another directory to start from scratch"


class RankCheckpoint(NamedTuple):
    """The checkpoint data that this rank restores.

    Attributes:
        loaded: The tensors and metadata. If the world size has changed, they are based on a donor rank's checkpoint.
        resharding: The conversion from the saved world size, or None if the world size is unchanged.
    """

    loaded: LoadedSnapshot
    resharding: Resharding | None


def complete_keys(checkpoints: Sequence[SnapshotInfo]) -> list[SnapshotKey]:
    """Return the keys of the checkpoints that all ranks have saved, newest first."""
    return sorted(complete_checkpoints(checkpoints), reverse=True)


def read_record(directory: StoragePath) -> bytes:
    """Return the stored record of the program's own checkpoints, or nothing."""
    path = layout.run_folder(directory, RUN_ID) / layout.SAVES_NAME
    try:
        return waits.run_with_timeout(directory, lambda: open_storage(path).read_small(path))
    except FileNotFoundError:
        return b""


class CheckpointReader:
    """Reads one checkpoint. All ranks must use it together.

    Args:
        directory: The folder or URL that all ranks share.
        ranks: The collectives through which the ranks agree.
        get_buffers: Returns memory for the parts "shared" and "own", given their lengths.

    Attributes:
        last_origin: The number of starts that have left checkpoints of ``lmres.enable``.
        newest_own: The restored checkpoint, or the newest one of ``lmres.enable`` if that is of a run with an agent.
    """

    def __init__(
        self, directory: StoragePath, ranks: RankCollectives, get_buffers: Callable[[int, int], dict[str, memoryview]]
    ) -> None:
        self.last_origin = 0
        self.newest_own: SnapshotInfo | None = None
        self._directory = directory
        self._ranks = ranks
        self._get_buffers = get_buffers
        self._scans: dict[str, layout.ScanResult] = {}

    def load(
        self,
        apply: Callable[[RankCheckpoint], None],
        *,
        with_other_runs: bool,
        is_wanted: Callable[[int], bool] = lambda step: True,
    ) -> int:
        """Restore the newest checkpoint that all ranks can read, and return its step, or 0 if there is none.

        Args:
            apply: Loads this rank's checkpoint into the program's objects.
            with_other_runs: Whether the checkpoints that an agent has written count too.
            is_wanted: Returns on rank 0 whether a step is worth restoring.

        Raises:
            ConfigError: Files cannot be read, several runs come into question, or no checkpoint can be restored.
        """
        ranks = self._ranks
        self._scans = ranks.from_rank0(lambda: self._scan(with_other_runs=with_other_runs))
        for scan in self._scans.values():
            if scan.unlisted:
                raise ConfigError(f"{scan.unlisted}. It may hold a checkpoint: restart the program once it is readable")
            if scan.unreadable:
                raise ConfigError(f"{scan.unreadable}, {_START_OVER_HINT}")
        own = self._scans[RUN_ID]
        self.last_origin = max((copy.origin for copy in own.copies), default=0)
        self.newest_own = next(iter(self._usable(RUN_ID)), None)

        candidates = self._candidates()
        wanted = ranks.from_rank0(lambda: [is_wanted(copy.step) for _, copy in candidates])
        failures: list[Damage] = []
        step = 0
        for run_id, copy in itertools.compress(candidates, wanted):
            if (damage := self._restore(run_id, copy, apply)) is None:
                step = copy.step
                self.newest_own = copy if run_id == RUN_ID else self.newest_own
                break
            failures.append(damage)
        if failures and not step:
            raise ConfigError(f"{describe_damage(failures, 'No older step can be restored')}, {_START_OVER_HINT}")
        if own.damaged and not candidates:
            raise ConfigError(f"No step can be restored: {own.damaged}, {_START_OVER_HINT}")
        if ranks.rank == 0 and (step or with_other_runs):
            for line in describe_skipped_steps([*failures, *own.damage], step):
                log_once(line)
        return step

    def _usable(self, run_id: str) -> list[SnapshotInfo]:
        """Return this rank's donor in each complete step of a run, in the order in which that run would try them."""
        copies = self._scans[run_id].copies
        donors = {copy.key: copy for copy in copies if copy.rank == donor_rank(self._ranks.rank, copy.world_size or 1)}
        if run_id == RUN_ID:
            return [donors[key] for key in complete_keys(copies)]
        return [donors[key] for key, step in complete_checkpoints(copies).items() if step.finite and not step.is_banned]

    def _candidates(self) -> list[tuple[str, SnapshotInfo]]:
        own = self._usable(RUN_ID)
        own_step = own[0].step if own else 0
        others = {run_id: self._usable(run_id) for run_id in self._scans if run_id != RUN_ID}
        ahead = sorted(run_id for run_id, usable in others.items() if usable and usable[0].step > own_step)
        if len(ahead) > 1:
            raise ConfigError(
                f"{self._directory} has the checkpoints of several runs: {join_truncated(map(repr, ahead))}. Copy the"
                f" folder of the one to continue into a directory of its own, {_START_OVER_HINT}"
            )
        later = [(run_id, copy) for run_id in ahead for copy in others[run_id] if copy.step > own_step]
        return [*later, *((RUN_ID, copy) for copy in own)]

    def _restore(self, run_id: str, checkpoint: SnapshotInfo, apply: Callable[[RankCheckpoint], None]) -> Damage | None:
        """Read and apply one checkpoint, in lockstep with the other ranks.

        Returns:
            None on success, or the damage that any rank found.

        Raises:
            ConfigError: The restore failed although the checkpoint may be intact.
        """
        loaded: list[RankCheckpoint] = []
        stages: list[Callable[[], None]] = [
            lambda: loaded.append(self._read(run_id, checkpoint)),
            lambda: apply(loaded[0]),
        ]
        for stage in stages:  # no rank changes its model before all have read
            local_damage = None
            refusal = ""
            try:
                stage()
            except ReshardRefused as error:
                refusal = str(error)
            except LmresError as error:
                folder = layout.step_folder(layout.run_folder(self._directory, run_id), checkpoint.key)
                problem = f"(step {checkpoint.step} of rank {checkpoint.rank}) cannot be restored: {error}"
                local_damage = Damage(file=str(folder), problem=problem, step=checkpoint.step)
                if isinstance(error, DamagedFile):
                    local_damage = error.damage
                # Fall back to an older step only if the files are known to be corrupt.
                if not isinstance(error, (DurableError, StateError)) or isinstance(error.__cause__, OSError):
                    if loaded and isinstance(error, CaptureError):
                        remedy = "Run the program that wrote it"
                    else:
                        remedy = "Make it readable, use the lmres version that wrote it"
                    refusal = f"{local_damage}. No other step is tried. {remedy}, {_START_OVER_HINT}"

            self._ranks.raise_if_any(refusal)
            if damage := next(filter(None, self._ranks.all_gather(local_damage)), None):
                return damage
        return None

    def _scan(self, *, with_other_runs: bool) -> dict[str, layout.ScanResult]:
        """List the checkpoints in the directory by run, retrying for up to ``STORAGE_TIMEOUT_S``."""
        deadline_s = time.monotonic() + waits.STORAGE_TIMEOUT_S
        silence = f"{self._directory} did not respond within {waits.STORAGE_TIMEOUT_S:g} s"
        scans = {RUN_ID: layout.ScanResult(unlisted=silence)}

        def scan_until_listed() -> None:
            nonlocal scans
            while True:
                try:
                    others = layout.list_runs(self._directory) if with_other_runs else []
                    scans = {run_id: layout.scan(self._directory, run_id) for run_id in {RUN_ID, *others}}
                except OSError as error:
                    scans = {RUN_ID: layout.ScanResult(unlisted=f"{self._directory} cannot be listed: {error}")}
                if not any(scan.unlisted for scan in scans.values()) or time.monotonic() >= deadline_s:
                    return
                time.sleep(waits.RETRY_INTERVAL_S)

        with contextlib.suppress(TimeoutError):  # reported through ``unlisted``
            waits.run_with_timeout(self._directory, scan_until_listed)
        return scans

    def _read(self, run_id: str, checkpoint: SnapshotInfo) -> RankCheckpoint:
        """Read a rank's checkpoint into the buffers, and reshard it if the world size has changed."""
        copies = self._scans[run_id].copies
        parts = self._get_buffers(checkpoint.shared.length, checkpoint.own.length)
        replicas = (
            each for each in (checkpoint, *copies) if (each.key, each.shared) == (checkpoint.key, checkpoint.shared)
        )
        shared_holder = next(replica for replica in replicas if "shared" in replica.has)
        layout.read_part(self._directory, run_id, shared_holder, "shared", parts["shared"])
        layout.read_part(self._directory, run_id, checkpoint, "own", parts["own"])

        loaded = read(parts["own"][: checkpoint.own.length], parts["shared"][: checkpoint.shared.length])
        if checkpoint.world_size == self._ranks.world_size:
            return RankCheckpoint(loaded, None)
        source = CheckpointSource(self._directory, run_id, checkpoint.key, known_snapshots=copies)
        resharding = Resharding(source, loaded, self._ranks.rank, self._ranks.world_size)
        return RankCheckpoint(resharding.loaded, resharding)
