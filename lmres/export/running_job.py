"""Find and read the saved steps of a running job, in its vaults' memory and in its checkpoint directory.

Vaults reuse their buffers at each capture, so the newest step is held (see ``ReaderHolds``) from the listing until it
has been read. The hold lasts no longer, because the job can keep only one newer snapshot in the meantime. A step with a
complete checkpoint is read from the files, which does not affect the job.
"""

import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path

from lmres.errors import ConfigError, LmresError, VaultAway
from lmres.export.code_history import read_code_history
from lmres.export.directory import CheckpointDirectory
from lmres.export.steps import SavedStep
from lmres.gemini.client.source import StepHold, VaultSource
from lmres.gemini.files.layout import run_folder
from lmres.gemini.protocol.inventory import SnapshotInfo, SnapshotKey
from lmres.gemini.reading import StepSource
from lmres.gemini.vault.replication.locator import query_vaults
from lmres.link.version_history import VersionSpan
from lmres.observer.client import NoSuchRun, Observer, RunAddress
from lmres.observer.run import run_policy, run_state
from lmres.observer.vaults import RunVaults
from lmres.policy.messages import format_value
from lmres.rendezvous.protocol.planner.resume import Checkpointing


class RunningJob:
    """The ``StepCatalog`` of a running job. Call ``close`` to release the snapshots that it holds.

    Args:
        run: The address of the run.
        step: The only step that will be read, or None for any step.

    Attributes:
        notes: Remarks to show to the user when the command has finished.

    Raises:
        NoSuchRun: If the job does not exist or has ended.
        ConfigError: If the job takes no snapshots.
    """

    def __init__(self, run: RunAddress, step: int | None = None) -> None:
        self.where = f"the job {format_value(run.run_id)}"
        with Observer(run) as observer:
            view = observer.read().view
        if view.is_over:
            raise NoSuchRun(f"{self.where} is over ({run_state(view).reason}); pass DIRECTORY to read its checkpoints")
        if not Checkpointing.from_policy(run_policy(view.config)).enabled:
            raise ConfigError(
                f"{self.where} takes no snapshots: it has no policy, or its policy disables checkpoint.enabled"
            )

        self._vaults = RunVaults.from_view(run, view)
        self._step = step
        self._hold: StepHold | None = None
        self._held_since_s = 0.0
        self._directory: CheckpointDirectory | None = None
        self._checkpoints: dict[SnapshotKey, SavedStep] = {}
        self.notes: list[str] = []

    def steps(self) -> list[SavedStep]:
        with self._vaults.hold(self._step, in_memory=False) as hold:
            self._checkpoints = self._list_files(hold.directory)  # this may be slow, so it precedes the hold on memory
        steps = dict(self._checkpoints)
        for key, copies in self._list_memory().items():
            if key in steps and steps[key].is_complete:
                memory_copies = (replace(copy, has=()) for copy in copies)
                steps[key] = replace(steps[key], copies=(*steps[key].copies, *memory_copies))
            else:
                self._checkpoints.pop(key, None)
                steps[key] = SavedStep(run_id=self._vaults.name, key=key, copies=tuple(copies))
        return list(steps.values())

    @contextmanager
    def source(self, step: SavedStep) -> Iterator[StepSource]:
        vaults = self._vaults
        checkpoint = self._checkpoints.get(step.key)
        with ExitStack() as stack:
            if self._directory is not None and checkpoint is not None:
                self.close()
                hold = stack.enter_context(vaults.hold(step.key.step, in_memory=False))
                source: StepSource = stack.enter_context(self._directory.source(checkpoint))
            else:
                if self._hold and self._hold.key == step.key:
                    hold = self._hold
                else:
                    hold = self._hold_in_memory(step.key.step)
                stack.callback(self._release, step.key.step)
                source = stack.enter_context(self._memory_source(step.key))

            try:
                yield source
            except LmresError as error:
                if reason := hold.check_lost():
                    raise VaultAway(
                        f"step {step.key.step} became unavailable while it was being read; try again. Cause: {reason}"
                    ) from error
                raise

    def code_history(self, step: SavedStep) -> list[VersionSpan]:
        if self._directory is not None and step.key in self._checkpoints:
            return self._directory.code_history(self._checkpoints[step.key])
        with self._memory_source(step.key) as source:
            return read_code_history(source)

    def describe_part(self, step: SavedStep, copy: SnapshotInfo, part: str) -> str:
        if self._directory is not None and step.key in self._checkpoints:
            return self._directory.describe_part(step, copy, part)
        return f"the {part} part of rank {copy.rank} in memory"

    def contains(self, path: Path) -> bool:
        """Return whether a path is inside the job's checkpoint folders."""
        return self._directory is not None and self._directory.contains(path)

    def close(self) -> None:
        """Release the hold on the job's snapshots, if there is one."""
        if self._hold is not None:
            self._hold.close()
            self._hold = None

    def _memory_source(self, key: SnapshotKey) -> VaultSource:
        vaults = self._vaults
        return VaultSource(vaults.peers, vaults.name, key, secret=vaults.secret, preferred_nodes=vaults.nodes_of_rank)

    def _hold_in_memory(self, step: int | None) -> StepHold:
        """Hold a step (None for the safe step) in the vaults' memory, and then release the previous hold."""
        hold = self._vaults.hold(step)
        self.close()
        self._hold = hold
        self._held_since_s = time.monotonic()
        return hold

    def _release(self, step: int) -> None:
        """Release the hold, and add a note about how long it lasted."""
        self.close()
        self.notes.append(
            f"step {step} was held in the job's memory for {time.monotonic() - self._held_since_s:.1f} s;"
            " training continued, but may have skipped snapshots during that time"
        )

    def _list_memory(self) -> dict[SnapshotKey, list[SnapshotInfo]]:
        """Hold the requested step, and return one snapshot per rank for each key that the vaults retain."""
        vaults = self._vaults
        held_key = self._hold_in_memory(self._step).key
        responses = query_vaults(vaults.peers, None, run_id=vaults.name, secret=vaults.secret)
        problems = [response.problem for response in responses if response.problem]
        if problems:
            self.notes.append(problems[0])

        coordinator_keys = (response.kept for response in responses if response.peer.node_id == vaults.nodes[0])
        kept_keys = set(next(coordinator_keys, ()))
        copies = sorted((copy for response in responses for copy in response.copies), key=lambda copy: len(copy.has))
        copies_by_key: dict[SnapshotKey, dict[int, SnapshotInfo]] = {}
        for copy in copies:
            if copy.key == held_key or copy.key in kept_keys:
                copies_by_key.setdefault(copy.key, {})[copy.rank] = copy

        steps = {key: [by_rank[rank] for rank in sorted(by_rank)] for key, by_rank in copies_by_key.items()}
        # A key that is not held may have been overwritten between the responses of two vaults.
        return {
            key: snapshots
            for key, snapshots in steps.items()
            if key == held_key or len(snapshots) >= snapshots[0].world_size
        }

    def _list_files(self, directory: str | None) -> dict[SnapshotKey, SavedStep]:
        if directory is None:
            return {}
        folder = run_folder(directory, self._vaults.name)
        if isinstance(folder, Path) and not folder.is_dir():
            self.notes.append(f"only memory was searched: {folder} does not exist yet, or is on other hosts")
            return {}
        try:
            self._directory = CheckpointDirectory(str(folder))
            return {step.key: step for step in self._directory.steps() if step.run_id == self._vaults.name}
        except LmresError as error:
            self.notes.append(f"failed to list the job's checkpoints, so only memory was searched: {error}")
            return {}
