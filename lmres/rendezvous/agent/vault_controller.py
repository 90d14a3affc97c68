"""Control this node's vault: start it, send it the commands of each plan, and collect its inventory.

The control thread only queues commands. A dedicated thread executes them in order, because each may block on the vault.
The vault identifies a generation by the plan's ``origin``, which also labels that generation's snapshots.

A dead vault is replaced while training continues (``vault_supervisor.py``). The new vault receives the same commands,
the workers reconnect to it, and the other nodes read its port from the store (``VaultController.update_plan``).
"""

import contextlib
import functools
import logging
import os
import queue
import shutil
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from msgspec.structs import asdict

from lmres.errors import LmresError, VaultError
from lmres.gemini import vault_events
from lmres.gemini.client.agent import SHUTDOWN_TIMEOUT_S, SOCKET_NAME, EventHandler, Vault
from lmres.gemini.files.layout import run_folder, step_folder
from lmres.gemini.protocol.interval import IntervalChoice, total_fraction
from lmres.gemini.protocol.inventory import (
    SnapshotInfo,
    SnapshotInventory,
    SnapshotKey,
    SuspectStepRange,
    encode_topology,
)
from lmres.gemini.protocol.limits import write_timeout_s
from lmres.gemini.protocol.link_summary import LinkSummary
from lmres.gemini.protocol.messages import Rescue, RestoreRequest, SaveSnapshots
from lmres.gemini.protocol.slowdown import SlowdownEstimate
from lmres.link.settings import ResumeSettings
from lmres.policy.schema import AUTO, policy_to_dict
from lmres.rendezvous.agent.context import AgentContext
from lmres.rendezvous.agent.run_notes import leave_beside_state
from lmres.rendezvous.agent.set_aside import SetAsideStates
from lmres.rendezvous.agent.vault_supervisor import (
    VaultSupervisor,
    durable_directory,
    keep_every,
    replay_interval_steps,
)
from lmres.rendezvous.protocol.control_cycle import SaveStep
from lmres.rendezvous.protocol.copy_holders import copies_in_group
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.records import SaveResult, VaultSummary
from lmres.rendezvous.protocol.vault_commands import VaultPlan, build_assignment, build_prepare, build_set_aside
from lmres.scout.failures import failure_traits
from lmres.system.atomic_files import write_atomically
from lmres.system.formatting import format_ranks

log = logging.getLogger("lmres")

TOKEN_NAME = "vault.token"
STATUS_INTERVAL_S = 5.0
UNFREEZE_DELAY_S = 2.0
CLOSE_TIMEOUT_S = 8.0
URGENT_CLOSE_TIMEOUT_S = 0.5
RESCUE_POLL_S = 0.05
STORE_OUTAGE = "the store is not responding"


@dataclass(slots=True)
class _FreezeState:
    """An active freeze: the vault must not change its snapshots, because a new plan may follow ``generation``."""

    generation: int
    list_all_ranks: bool
    unfreeze_requested_s: float | None = None
    """When the control cycles began to request an unfreeze, or None while the freeze is still needed."""


@dataclass(slots=True)
class _RescueState:
    """A request to persist the newest snapshots during a store outage."""

    has_fallbacks: bool
    is_for_outage: bool
    has_failed: bool = False


class VaultController:
    """The agent's asynchronous interface to its vault, which either accepts the snapshots of a plan or is frozen.

    No public method blocks, except the constructor and ``close``.

    Args:
        context: The agent's shared state.
        on_event: Receives the vault's events, in a background thread.
        check_oom_kill: Given a pid, describes the OOM kill of that process, or returns an empty string.
        get_step: Returns the newest step that a local worker has completed, or None if unknown.
    """

    def __init__(
        self,
        context: AgentContext,
        *,
        on_event: EventHandler,
        check_oom_kill: Callable[[int], str] = lambda _: "",
        get_step: Callable[[], int | None] = lambda: None,
    ) -> None:
        self._get_step = get_step
        self._context = context
        self._on_event = on_event
        self._states = SetAsideStates(context.run_id, context.launch, durable_directory(context.policy))
        self._states.find_earlier()
        self._is_ending = False  # Whether the run has ended, so that a state that is set aside is its last.
        self._last_words: list[str] = []  # Where that state is. ``close`` logs it, after the workers' last output.
        self._supervisor = VaultSupervisor(context, self._on_vault_event, check_oom_kill, self._states.directory)
        self._inventory: SnapshotInventory | None = None
        self._inventory_vault: Vault | None = None
        self._had_state = False  # Whether any vault of this agent has ever held a snapshot.
        self._last_problem = ""
        self.summary: VaultSummary | None = None
        """The vault's status for ``lmres status``, at most a few seconds old."""
        self._address = context.me.address
        self._token = ""
        self._group: int | None = None
        self._frozen: _FreezeState | None = None
        self._newest_generation = 0
        """The generation of the newest plan."""
        self._vault_plan: VaultPlan | None = None
        """The latest view of the plan whose snapshots the vault accepts."""
        self._plan_commands = _PlanCommands(context, self._supervisor)
        self._save_command: SaveStep | None = None
        self._rescue: _RescueState | None = None  # The rescue since the last completed control cycle, if any.
        self._rescued_folders: dict[Path, int] = {}
        """The step of each folder that a rescue has written outside the checkpoint directory."""
        self.save_result: SaveResult | None = None
        """The result of the latest ``save``, or None until it has finished."""
        self._commands: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="lmres-vault-orders", daemon=True)

    # -- called by the control loop ------------------------------------------------------------------------------------

    def start(self) -> None:
        self._thread.start()
        self._commands.put(self._start_vault)

    def bind_to_run(
        self, token: str, group: int | None = None, generation: int = 0, *, list_all_ranks: bool = True
    ) -> None:
        """Associate the vault with a run and replica group, then freeze it so that it reports its inventory.

        Does nothing if the association is unchanged. A vault that served another group is replaced. So is an adopted
        vault with a different run token, because its origins would refer to unrelated snapshots.

        Args:
            token: The run's ``RunConfig.token``.
            group: The replica group whose snapshots the vault holds, or None outside quorum mode.
            generation: The generation for which the inventory is reported.
            list_all_ranks: Whether to list the checkpoint files of all ranks, instead of only the local ranks.
        """
        if (self._token, self._group) == (token, group):
            return
        if self._group != group:
            self._frozen = None
            self._newest_generation = 0
            self._vault_plan = None
            self._inventory = None
        self._token = token
        self._group = group
        self._commands.put(lambda: self._bind_to_run(token, group))
        self.freeze(generation, list_all_ranks=list_all_ranks)

    def follow_address(self, address: str) -> None:
        """Replace the vault if the site check has changed this host's address, because no other host reaches it."""
        if address != self._address:
            self._address = address
            self._commands.put(self._supervisor.stop)
            self._commands.put(self._start_vault)

    @property
    def inventory(self) -> SnapshotInventory | None:
        """The inventory that the vault last reported, or None if no report is available."""
        inventory = self._inventory
        if inventory is None:
            return None
        return replace(inventory, incarnation=self._context.me.incarnation)

    def freeze(self, generation: int, *, list_all_ranks: bool = True) -> None:
        """Stop the vault from changing its snapshots, and request its inventory.

        Repeated calls for a generation send no new command, unless ``list_all_ranks`` changes to True.
        """
        frozen = self._frozen
        if frozen is None or generation != frozen.generation or (list_all_ranks and not frozen.list_all_ranks):
            frozen = _FreezeState(generation, list_all_ranks)
            self._frozen = frozen
            self._commands.put(functools.partial(self._freeze, frozen))
        frozen.unfreeze_requested_s = None

    def update_plan(self, vault_plan: VaultPlan) -> None:
        """Prepare the vault for a new plan, or update its peers. Called after each control cycle.

        For a new plan, the vault prefetches the snapshot to restore while the old workers stop, and a standby starts
        accepting peer copies. During training, the vault is given its new peers when standbys join or leave or other
        vaults are replaced. A frozen vault is not updated, because its reported inventory must remain valid.
        """
        generation = vault_plan.plan.generation
        self._rescue = None
        if generation > self._newest_generation:
            was_member = self._newest_generation > 0 or generation == 1
            self._newest_generation = generation
            self._is_ending = vault_plan.plan.action == "stop"
            if was_member and vault_plan.plan.set_aside is not None:
                self._commands.put(lambda: self._set_aside(vault_plan))
            if vault_plan.plan.action != "stop":
                self._commands.put(lambda: self._plan_commands.prepare(vault_plan))
                if vault_plan.slot is None:
                    self._activate_plan(vault_plan)

        previous_plan = self._vault_plan
        if previous_plan is None or previous_plan.plan.generation != generation:
            return  # The plan's workers have not started yet.
        self._vault_plan = vault_plan
        if (
            not self._is_frozen(generation)
            and vault_plan is not previous_plan
            and vault_plan.peer_addresses != previous_plan.peer_addresses
        ):
            self._commands.put(lambda: self._assign_if_running(vault_plan))

    def write_checkpoint(self, step: int) -> None:
        """Have the vaults write a checkpoint of their first safe step from ``step`` on. Only slot 0 has an effect."""
        self._commands.put(lambda: self._supervisor.ensure_running().write_checkpoint(step))

    def set_aside_at_end(self, vault_plan: VaultPlan) -> None:
        """Write the state of a program that has stopped itself, as ``Finished.files`` says. Repeats are ignored."""
        if not self._is_ending:
            self._is_ending = True
            self._commands.put(lambda: self._set_aside(vault_plan))

    def begin_generation(self, vault_plan: VaultPlan) -> None:
        """Make the vault accept snapshots from the plan's workers. Called just before the workers start."""
        self.update_plan(vault_plan)
        self._frozen = None
        self._inventory = None
        self._activate_plan(vault_plan)

    def _activate_plan(self, vault_plan: VaultPlan) -> None:
        self._vault_plan = vault_plan
        self._commands.put(lambda: self._assign(vault_plan))

    def unfreeze(self) -> None:
        """Let a frozen vault accept snapshots again, because no new plan was needed.

        Called after each control cycle. Takes effect only after ``UNFREEZE_DELAY_S`` without another ``freeze``.
        """
        vault_plan = self._vault_plan
        frozen = self._frozen
        if frozen is None:
            return
        if vault_plan is None or not frozen.generation == self._newest_generation == vault_plan.plan.generation:
            frozen.unfreeze_requested_s = None
        elif frozen.unfreeze_requested_s is None:
            frozen.unfreeze_requested_s = time.monotonic()
        elif time.monotonic() - frozen.unfreeze_requested_s >= UNFREEZE_DELAY_S:
            log.debug("no new plan was needed; the vault accepts snapshots again in generation %d", frozen.generation)
            self._frozen = None
            self._inventory = None
            self._activate_plan(vault_plan)

    def _is_frozen(self, generation: int) -> bool:
        frozen = self._frozen
        return frozen is not None and frozen.generation == generation

    @property
    def pid(self) -> int | None:
        """The pid of the vault, or None if no vault is running."""
        vault = self._supervisor.vault
        return vault.pid if vault is not None else None

    def reduce_memory_limit(self) -> None:
        """Lower the vault's memory limit after an OOM kill on this node."""
        self._commands.put(self._supervisor.reduce_memory_limit)

    def save(self, command: SaveStep) -> None:
        """Start saving a step's snapshots off this host, to files or peer vaults. Sets ``save_result`` when done."""
        if command != self._save_command:
            self._save_command = command
            self.save_result = None
            self._commands.put(lambda: self._save(command))

    def rescue(
        self,
        generation: int,
        suspect_ranges: tuple[SuspectStepRange, ...],
        *,
        list_all_ranks: bool,
        may_use_fallbacks: bool,
        cause: str = STORE_OUTAGE,
        finished_step: int | None = None,
    ) -> None:
        """Freeze the vault and persist its newest snapshots, once per store outage.

        A rescue that has failed without the fallback directories is repeated with them, because the outage may also
        have cut this host off from the checkpoint directory.

        Args:
            generation: The generation to freeze.
            suspect_ranges: The steps whose state may be corrupted.
            list_all_ranks: Whether the inventory lists the checkpoint files of all ranks.
            may_use_fallbacks: Whether ``lmres-set-aside`` may be used, instead of only the checkpoint directory.
            cause: Why no plan can save the state, for the log.
            finished_step: The last step, if the training has reached its end.
        """
        vault = self._supervisor.vault
        if vault is None or not (may_use_fallbacks or self._states.directory):
            return
        earlier = self._rescue
        if earlier is not None and not (earlier.has_failed and may_use_fallbacks and not earlier.has_fallbacks):
            return

        self._rescue = _RescueState(has_fallbacks=may_use_fallbacks, is_for_outage=cause == STORE_OUTAGE)
        directory, *fallbacks = self._candidates("last")
        if not may_use_fallbacks:
            fallbacks = []
        purpose = " as a precaution" if finished_step is None else ""
        log.warning("%s; saving the newest snapshot to %s%s", cause, directory, purpose)
        self.freeze(generation, list_all_ranks=list_all_ranks)
        command = Rescue(directory, suspect_ranges, tuple(fallbacks), finished_step)
        self._commands.put(lambda: vault.set_aside(command))

    def close(self, *, urgent: bool = False, is_finished: bool = False) -> None:
        """Shut the vault down, after it has written any snapshot that is being set aside.

        Args:
            urgent: Skip that wait and use short timeouts, because this agent is about to be killed.
            is_finished: Whether the training has reached its end, so that no job continues from a state in files.
        """
        self._commands.put(None)
        if self._thread.is_alive():
            self._thread.join(URGENT_CLOSE_TIMEOUT_S if urgent else CLOSE_TIMEOUT_S)
        if urgent:
            self._supervisor.stop(URGENT_CLOSE_TIMEOUT_S)
        else:
            self._wait_for_rescue()
            self._supervisor.stop(SHUTDOWN_TIMEOUT_S)
        with contextlib.suppress(OSError):  # A killed vault leaves its socket file behind.
            (self._context.state_dir / SOCKET_NAME).unlink()
        if is_finished:
            self._states.remove_obsolete(self._folder_prefix)
        else:
            for message in self._last_words:
                log.warning("%s", message)

    @property
    def _folder_prefix(self) -> str:
        return f"{self._token[:8] or 'run'}-"

    def _candidates(self, name: str) -> tuple[str, ...]:
        return self._states.candidates(self._folder_prefix + name)

    def _wait_for_rescue(self) -> None:
        start_s = time.monotonic()
        num_directories = len(self._candidates(""))
        while True:
            status = self._supervisor.query_status()
            if status is None or not status["is_rescuing"]:
                return
            if time.monotonic() - start_s > num_directories * write_timeout_s(status["memory_bytes"]):
                log.warning(
                    "timed out saving the newest snapshot to files before exit; that snapshot is lost."
                    " Check whether the storage is failing or very slow"
                )
                return
            time.sleep(RESCUE_POLL_S)

    # -- command thread ------------------------------------------------------------------------------------------------

    def _run(self) -> None:
        while True:
            timeout_s = STATUS_INTERVAL_S
            if self._supervisor.vault is None:
                restart_delay_s = self._supervisor.restart_delay_s
                if restart_delay_s > 0:
                    timeout_s = min(timeout_s, restart_delay_s)
            try:
                command = self._commands.get(timeout=timeout_s)
            except queue.Empty:
                command = self._poll_vault
            if command is None:
                return

            try:
                command()
            except LmresError as error:
                self._report_problem(str(error))
            except Exception as error:
                log.exception("a command to the vault failed unexpectedly; the agent keeps running")
                self._report_problem(repr(error))

    def _on_vault_event(self, event: vault_events.VaultEvent) -> None:
        """Handle a vault event, then forward it to ``on_event``. Runs in the vault client's thread."""
        match event:
            case vault_events.FirstSnapshotSafe():
                self._had_state = True
                # The protection summary is logged only once the status shows a safe step.
                self._commands.put(self._poll_vault)
            case vault_events.SnapshotRestored():
                self._had_state = True
            case vault_events.SaveFinished():
                command = self._save_command
                # Ignore the late result of an earlier command.
                if command is not None and (command.step, command.origin) == (event.step, event.origin):
                    self._report_saved(event.problem)
            case vault_events.VaultDied():
                self._report_saved("the snapshot process died and its snapshots are lost")
                self._commands.put(self._poll_vault)
            case vault_events.SetAsideFinished():
                self._report_set_aside(event)
            case vault_events.CheckpointsListed():
                self._commands.put(self._complete_inventory)
        self._on_event(event)

    def _start_vault(self) -> None:
        """Start a vault if the restart backoff has elapsed, and reapply the current freeze or plan."""
        if self._supervisor.restart_delay_s > 0 or (self._context.is_quorum_mode and self._supervisor.group is None):
            return
        vault_plan = self._vault_plan
        frozen = self._frozen
        if frozen is not None and (vault_plan is None or frozen.generation == vault_plan.plan.generation):
            self._freeze(frozen)  # A new plan is pending, so report that the snapshots are lost.
            return

        try:
            self._supervisor.ensure_running()
        except VaultError as error:
            self._supervisor.report_start_failure(error)
            return
        if vault_plan is not None:
            self._assign(vault_plan)

    def _bind_to_run(self, token: str, group: int | None) -> None:
        if self._supervisor.group != group:
            self._supervisor.switch_group(group)
            self._had_state = False
            self.summary = None
            self._plan_commands = _PlanCommands(self._context, self._supervisor)

        token_path = self._context.state_dir / TOKEN_NAME
        stored_token = token_path.read_text() if token_path.exists() else ""
        if self._supervisor.ensure_running().adopted and stored_token != token:
            self._supervisor.stop()
            self._supervisor.ensure_running()
        if stored_token == token:
            return

        try:
            write_atomically(token_path, token.encode())
        except OSError as error:
            log.warning(
                "failed to write %s (%s); if this agent is restarted, it discards the snapshots on this node",
                token_path,
                error,
            )

    def _freeze(self, frozen: _FreezeState) -> None:
        has_files = self._states.directory is not None
        lists_all = frozen.list_all_ranks
        inventory = replace(self._empty_inventory(frozen.generation), is_partial=has_files and not lists_all)
        try:
            vault = self._supervisor.ensure_running()
            snapshots = vault.freeze(frozen.generation, lists_all=lists_all)
            inventory = self._with_copies(inventory, vault, snapshots)
        except LmresError as error:
            self._report_problem(str(error))
            listing_error = ""
            if has_files:
                listing_error = f"no node can read the checkpoint files: {error}"
            inventory = replace(inventory, problem=str(error), unlisted=listing_error)

        self._inventory = inventory
        self._inventory_vault = self._supervisor.vault
        self._context.wake()

    def _complete_inventory(self) -> None:
        """Add a late listing of checkpoint files to the inventory, unless a plan was already made without it."""
        previous = self._inventory
        vault = self._supervisor.vault
        if previous is None or vault is None or not previous.unlisted:
            return
        if previous.generation < self._newest_generation or not self._is_frozen(previous.generation):
            return
        inventory = self._with_copies(previous, vault, vault.snapshots())
        if self._inventory is previous:
            self._inventory = inventory
            self._context.wake()

    def _with_copies(
        self, inventory: SnapshotInventory, vault: Vault, copies: tuple[SnapshotInfo, ...]
    ) -> SnapshotInventory:
        """Return the inventory, filled in with the vault's snapshots, address and listing status."""
        self._had_state = self._had_state or vault.last_inventory.ever
        return replace(
            inventory,
            address=vault.address,
            port=vault.port,
            copies=copies,
            problem=vault.last_inventory.problem,
            ever=self._had_state,
            unlisted=vault.last_inventory.unlisted,
            unreadable=vault.last_inventory.unreadable,
            is_damaged=vault.last_inventory.is_damaged,
            has_first_replica=vault.last_inventory.has_first_replica,
            skipped=vault.last_inventory.skipped,
        )

    def _set_aside(self, vault_plan: VaultPlan) -> None:
        """Tell the vault to persist this node's share of the state that the plan sets aside instead of restoring."""
        context = self._context
        directories = self._candidates(f"g{vault_plan.plan.generation}")
        local_world_size = context.local_world_size
        command = build_set_aside(
            vault_plan, context.me.node_id, local_world_size=local_world_size, directories=directories
        )
        if command is None:
            return

        try:
            self._supervisor.ensure_running().set_aside(command)
        except LmresError as error:
            failure = vault_events.SetAsideFinished(
                step=command.key.step,
                origin=command.key.origin,
                ranks=list(command.ranks),
                directory=directories[0],
                problem=str(error),
            )
            self._report_set_aside(failure)

    @property
    def directory(self) -> str | None:
        """The checkpoint directory, or else the folder from which this job continues."""
        return self._states.directory

    def _report_set_aside(self, event: vault_events.SetAsideFinished) -> None:
        context = self._context
        key = SnapshotKey(event.step, event.origin)
        directory = event.directory
        step_dir = step_folder(run_folder(directory, context.vault_name(self._supervisor.group)), key)
        context.events.emit("checkpoint_set_aside", self._newest_generation, folder=str(step_dir), **asdict(event))

        rescue = self._rescue
        if rescue is not None and event.problem:
            rescue.has_failed = True
        elif rescue is not None and isinstance(step_dir, Path) and directory != self._states.directory:
            self._rescued_folders[step_dir] = key.step

        subject = f"the state of step {key.step} ({format_ranks(event.ranks)})"
        if event.problem:
            log.error("%s could not be set aside in files: %s", subject, event.problem)
            return
        if directory == durable_directory(context.policy):
            log.warning("%s is set aside in %s", subject, step_dir)
            return

        is_last = self._is_ending or rescue is not None or self._save_command is not None
        message = f"{subject} is set aside in {directory} ({self._states.advice(directory, is_noted=is_last)})"
        if is_last:
            leave_beside_state(context, event.ranks, step_dir.parent)
            self._states.record_written(directory, has_lost_store=rescue is not None and rescue.is_for_outage)
        if is_last and rescue is None:  # During an outage, the job may be killed before this agent closes.
            self._last_words.append(message)
        else:
            log.warning("%s", message)

    def _save(self, command: SaveStep) -> None:
        try:
            vault = self._supervisor.vault
            if vault is None:
                raise VaultError("the snapshot process is gone and its snapshots are lost")
            key = SnapshotKey(command.step, command.origin)
            fallbacks: tuple[str, ...] = ()
            if command.is_final:
                fallbacks = self._candidates("final")[1:]
            vault.save(
                SaveSnapshots(key, command.ranks, command.sharing, command.shared_by, command.is_finished, fallbacks)
            )
        except LmresError as error:
            self._report_saved(str(error))

    def _report_saved(self, problem: str) -> None:
        command = self._save_command
        me = self._context.me
        if command is not None and self.save_result is None:
            self.save_result = SaveResult(
                generation=0,
                node_id=me.node_id,
                incarnation=me.incarnation,
                step=command.step,
                origin=command.origin,
                problem=problem,
            )
            self._context.wake()

    def _assign_if_running(self, vault_plan: VaultPlan) -> None:
        if self._supervisor.vault is not None:
            self._assign(vault_plan)

    def _assign(self, vault_plan: VaultPlan, *, may_retry: bool = True) -> None:
        """Tell the vault to accept the plan's snapshots, and to replicate them to the peers that the plan allows."""
        try:
            vault = self._supervisor.ensure_running()
            if self._inventory_vault is not vault and (self._inventory is None or self._inventory.generation == 0):
                # This empty inventory only advertises the address at which the vault accepts peer copies.
                self._inventory = replace(self._empty_inventory(0), address=vault.address, port=vault.port)
                self._inventory_vault = vault
                self._context.wake()
            self._plan_commands.assign(vault, vault_plan)
        except VaultError:
            if self._supervisor.vault is not None or not may_retry:
                raise
            self._assign(vault_plan, may_retry=False)  # The vault has just died, so retry with a new vault.

    def _empty_inventory(self, generation: int) -> SnapshotInventory:
        me = self._context.me
        return SnapshotInventory(
            node_id=me.node_id,
            incarnation=me.incarnation,
            generation=generation,
            ever=self._had_state,
            group=self._supervisor.group,
        )

    def _poll_vault(self) -> None:
        """Refresh ``summary``, or start a vault if none is running."""
        if self._supervisor.vault is None:
            self.summary = None
            self._start_vault()
            return
        step = self._get_step()
        status = self._supervisor.query_status()
        if status is None:
            return  # ``query_status`` has killed the vault, so a ``VaultDied`` event follows.
        self.summary = self._summarize(status, step)
        if self._rescue is None:
            self._remove_rescued_folders(self.summary.safe_step or 0)

    def _remove_rescued_folders(self, safe_step: int) -> None:
        """Delete what a rescue has written outside the checkpoint directory, once the run has a newer safe step."""
        for folder, step in list(self._rescued_folders.items()):
            if step < safe_step:
                del self._rescued_folders[folder]
                log.info("removing %s, because training has continued beyond that step", folder)
                # Other nodes may be removing the same folder.
                remove = functools.partial(shutil.rmtree, folder, ignore_errors=True)
                threading.Thread(target=remove, name="lmres-remove", daemon=True).start()

    def _summarize(self, status: dict[str, Any], worker_step: int | None) -> VaultSummary:
        copies = status["copies"]
        durable = status["durable"]
        local_ranks = status["ranks"].values()
        budget = status.get("budget") or {}
        peer_problems = (peer["problem"] for peer in copies["peers"].values() if peer["problem"])
        choices = (IntervalChoice(**rank["choice"]) for rank in local_ranks)
        startup_costs_s = (rank["startup_cost_s"] for rank in local_ranks if rank["startup_cost_s"] is not None)

        safe_step = _step_of_key(status["safe"])
        lag = status.get("lag") or {}
        lag_steps = None
        if lag and safe_step is not None:
            lag_steps = max(lag["lag_steps"], (worker_step or 0) - safe_step)

        return VaultSummary(
            memory_bytes=status["memory_bytes"],
            memory_limit_bytes=status["memory_limit_bytes"],
            safe_step=safe_step,
            copies=copies["held"],
            copies_wanted=copies["wanted"],
            durable_step=_step_of_key(durable.get("newest")),
            verified_step=_step_of_key(status.get("verified")),
            replayed_share=status.get("replayed_share") if replay_interval_steps(self._context.policy) else None,
            certified_step=_step_of_key(status["anchor"]),
            certified_age_s=status.get("anchor_age_s"),
            interval_steps=max((rank["interval"] for rank in local_ranks), default=0),
            interval_choice=max(choices, key=lambda choice: choice.steps, default=None),
            overhead=max((rank["overhead"] for rank in local_ranks), key=total_fraction, default={}),
            startup_cost_s=max(startup_costs_s, default=None),
            bytes_per_s=status["bytes_per_s"],
            least_copy_s=status["least_copy_s"],
            link=LinkSummary(**status["link"]) if status.get("link") else None,
            detour=self._supervisor.copy_network_warning,
            written_step=_step_of_key(durable.get("complete")),
            write_s=durable.get("write_s"),
            is_write_failing=bool(durable.get("problem")),
            state_bytes=budget.get("state_bytes", 0),
            copies_bytes=budget.get("copies_bytes", 0),
            buffers=budget.get("buffers"),
            lacks=budget.get("lacks", ""),
            shortage=budget.get("reason", ""),
            safe_after_s=lag.get("safe_after_s"),
            lag_s=lag.get("lag_s"),
            lag_steps=lag_steps,
            problem=str(durable.get("problem") or "; ".join(peer_problems)),
        )

    def _report_problem(self, reason: str) -> None:
        if reason != self._last_problem:
            self._last_problem = reason
            self._on_event(vault_events.OperationFailed(reason=reason))


def _step_of_key(key: Sequence[int] | None) -> int | None:
    if key is None:
        return None
    step, *_ = key
    return step


class _PlanCommands:
    """Sends each plan's commands to the vault, and resends them to a replacement vault."""

    def __init__(self, context: AgentContext, supervisor: VaultSupervisor) -> None:
        self._context = context
        self._supervisor = supervisor
        self._prepare_command: RestoreRequest | None = None
        self._prepared: tuple[int, Vault | None] = (0, None)
        self._assigned_generation = 0
        self._first_vault: Vault | None = None  # The first vault that served ``_assigned_generation``.

    def prepare(self, vault_plan: VaultPlan, *, on_demand: bool = False) -> None:
        """Tell the vault to prepare the snapshot that the plan restores, if any."""
        local_world_size = self._context.local_world_size
        replicas = self._context.policy.checkpoint.replicas
        command = build_prepare(vault_plan, local_world_size=local_world_size, replicas=replicas)
        if command is None:
            return
        if self._prepare_command is not None and self._prepare_command.generation == command.generation:
            # Reuse the first command's snapshot metadata, because agents withdraw their inventories when workers start.
            command = replace(
                command,
                manifests=self._prepare_command.manifests,
                old=self._prepare_command.old,
                backups=self._prepare_command.backups,
            )
        self._prepare_command = command
        vault = self._supervisor.ensure_running()
        vault.prepare(replace(command, on_demand=on_demand))
        self._prepared = (vault_plan.plan.generation, vault)

    def assign(self, vault: Vault, vault_plan: VaultPlan) -> None:
        """Tell the vault to accept the plan's snapshots, resending ``prepare`` first if necessary."""
        generation = vault_plan.plan.generation
        if self._prepared != (generation, vault):  # The vault was replaced, or never received the command.
            self.prepare(vault_plan, on_demand=True)
        if self._assigned_generation != generation:
            self._assigned_generation = generation
            self._first_vault = vault

        group_count = self._context.world_nodes(vault_plan.plan) // len(vault_plan.plan.active)
        command = build_assignment(
            vault_plan,
            self._context.me.node_id,
            local_world_size=self._context.local_world_size,
            replicas=copies_in_group(self._context.policy.checkpoint.replicas, group_count),
        )
        vault.assign(replace(command, late=self._first_vault is not vault))


def worker_settings(
    context: AgentContext, plan: Plan, directory: str | None, slowdown: SlowdownEstimate | None, *, required_step: int
) -> ResumeSettings:
    """Build the snapshot and resume settings that the plan's workers receive through their environment.

    Args:
        context: The agent's shared state.
        plan: The plan that starts the workers.
        directory: Where the vault finds the checkpoints.
        slowdown: The cost of a capture, if earlier workers have measured it.
        required_step: The step that the resumed program must reach, or 0.
    """
    checkpoint = context.policy.checkpoint
    durable = context.policy.checkpoint.durable
    interval = checkpoint.interval_steps
    folder = run_folder(directory, context.vault_name(plan.group)) if directory else None
    is_state_invalid = failure_traits(plan.failure_class).invalidates_state and not plan.rehearsal

    exception = None
    setup_failed = False
    mismatch_step = None
    failed_step = 0
    if plan.cause is not None:
        exception = plan.cause.exception
        setup_failed = plan.cause.in_set_up
        if exception is not None and not exception.type_name.startswith("lmres.") and plan.cause.step is not None:
            failed_step = plan.cause.step + 1
        if plan.failure_class == "silent_corruption" and not context.is_quorum_mode:
            mismatch_step = plan.cause.step

    finite_checks_since = 0
    finite_checks_until = 0
    if plan.troubles:
        last_fault = plan.troubles[-1]
        finite_checks_since = last_fault.since
        finite_checks_until = last_fault.step

    failure_ages_s = []
    if checkpoint.overhead_budget == AUTO and not context.is_quorum_mode:  # a replica heals without a snapshot
        failure_ages_s = [(plan.run_ms - at_ms) / 1000 for at_ms in plan.failed_at_ms or ()]

    return ResumeSettings(
        vault=str(context.state_dir / SOCKET_NAME),
        run_id=context.vault_name(plan.group),
        generation=plan.origin,
        resume=context.policy.workers.resume,
        resume_step=plan.recovery_step,
        interval_steps=interval if isinstance(interval, int) else 0,
        overhead_budget=checkpoint.budget,
        max_interval_s=checkpoint.max_interval_s,
        files_s=durable.interval_s if durable.directory else None,
        files_steps=durable.interval_steps if durable.directory else None,
        run_folder=str(folder or ""),
        launch_folder=os.path.realpath("/proc/self/cwd"),
        run_s=plan.run_ms / 1000,
        run_failures=plan.run_failures or 0,
        failure_ages_s=failure_ages_s,
        slowdown_s=slowdown or (),
        is_of_replica=context.is_quorum_mode,
        topology=encode_topology(nodes=len(plan.active), local_world_size=context.local_world_size),
        replay_every=replay_interval_steps(context.policy),
        keep_every=keep_every(context.policy),
        steps_made=plan.fallback.steps_made,
        reached_step=plan.steps_made,
        required_step=required_step,
        hands_off=plan.fallback.stays_unprotected,
        withheld_steps=plan.fallback.withheld_steps or (),
        retries_nonfinite=plan.suspected_node is not None,
        adapter=context.policy.adapter,
        accept=context.policy.recovery.accept,
        ignore=context.policy.recovery.ignore,
        direct=plan.fallback.direct,
        distrusts_log=is_state_invalid or plan.repeats_abandoned_steps,
        hides_own_checkpoints=plan.fallback.hides_checkpoints,
        had_internal_error=plan.fallback.had_internal_error,
        has_set_up_failed=setup_failed,
        failed_step=failed_step,
        is_rehearsal=bool(plan.rehearsal),
        is_new_job=plan.is_new_job,
        is_finished=bool(plan.is_finished),
        check_identity=context.check_identity,
        job_began_s=context.start_time_s,
        failures=plan.fallback.failures,
        is_managed=context.is_quorum_mode and context.policy.quorum.world == "dynamic",
        on_nonfinite=context.policy.reactions.on_nonfinite,
        on_spike=context.policy.reactions.on_spike,
        nonfinite_timeout_s=context.policy.recovery.nonfinite_timeout_s,
        program_causes_nonfinite=any(fault.is_left_to_program for fault in plan.troubles),
        careful_since=finite_checks_since,
        careful_until=finite_checks_until,
        skipped=[(first, last) for first, last in plan.skipped if last >= plan.recovery_step],
        detection=policy_to_dict(context.policy)["detection"],
        differed_at_step=mismatch_step,
        code_version=plan.code_version.number,
        trial_until_step=plan.trial.until_step if plan.trial is not None else 0,
        may_lose_state=plan.trial is not None and bool(plan.trial.allow_state_loss),
        must_repeat_results=plan.trial is not None and plan.trial.same,
        follows_rejected_update=plan.rejected_code is not None,
        repeats_rejected_steps=plan.repeats_rejected_steps,
    )
