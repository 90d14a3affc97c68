"""The entry point of quorum mode in a worker: assemble its components before the unchanged program starts."""

import atexit
import functools
import logging
import os
import uuid
from collections.abc import Callable

import msgspec
import torch

from lmres.adapters.bootstrap.crash import fail_worker
from lmres.adapters.runtime.agent_link import WorkerSession
from lmres.adapters.runtime.steps import StepCounter
from lmres.autoresume.replica.engine import ReplicaEngine
from lmres.autoresume.replica.variable_store import VariableStore
from lmres.policy.schema import Policy
from lmres.quorum.collectives import gloo
from lmres.quorum.collectives.connector import RESTART_EXIT_CODE
from lmres.quorum.collectives.desync import DesyncDetector
from lmres.quorum.collectives.device import NO_GRAPHS
from lmres.quorum.collectives.nccl import NcclAvailability
from lmres.quorum.collectives.program_group import ProgramGroup, SetupResultCache
from lmres.quorum.collectives.replicas import QuorumSession
from lmres.quorum.collectives.states import QuorumConfig
from lmres.quorum.collectives.torch_store import RunStore
from lmres.quorum.corruption.detector import LaneCorruptionDetector
from lmres.quorum.endpoint import RankPlacement, ReplicaSettings, create_quorum_session, leave_quorum
from lmres.quorum.healing.receiver import HealReceiver
from lmres.quorum.healing.records import TrainingRecords
from lmres.quorum.healing.sender import HealSender
from lmres.quorum.transparent import interpose
from lmres.quorum.transparent.equality import EqualityCheck
from lmres.quorum.transparent.evaluation_wait import EvaluationWait
from lmres.quorum.transparent.history import HistoryWriter
from lmres.quorum.transparent.local_steps import OUTER_STATE_KEY, ModelAverager
from lmres.quorum.transparent.on_missing import MissingReplicaPolicy
from lmres.quorum.transparent.peers import LanePeers
from lmres.quorum.versions import ReplicaVersion, VersionSwitch
from lmres.rendezvous.protocol.records import RunKeys
from lmres.scout.evidence import DESYNC_TYPE
from lmres.store.api import Store
from lmres.store.open import open_store
from lmres.system.log_output import log_via_agent, write_log_line

_StepHook = Callable[[int], None]


def attach(settings_json: str, resume_settings: str | None, session: WorkerSession, counter: StepCounter) -> None:
    """Attach this worker to the quorum with the rank that torchrun assigned, and patch torch's process groups.

    Args:
        settings_json: The ``ReplicaSettings``, as JSON.
        resume_settings: The encoded ``ResumeSettings``, or None if no snapshots are kept.
        session: The worker's connection to its agent.
        counter: Publishes the number of completed steps.
    """
    settings = msgspec.json.decode(settings_json, type=ReplicaSettings)
    policy = settings.policy
    configure_logging(policy.observe.log_level)

    rank = int(os.environ["RANK"])
    world_size = int(os.environ["WORLD_SIZE"])
    ranks_per_replica = int(os.environ["LOCAL_WORLD_SIZE"]) * policy.quorum.replica_nodes
    keys = RunKeys(run=settings.run)
    store = open_store(settings.store, client_id=uuid.uuid4().hex, role="observer")
    replicas = _connect_replicas(settings, store, keys, rank, ranks_per_replica, world_size // ranks_per_replica)
    if replicas.config.num_slots > 1:
        replicas.set_reconciled_callback(HistoryWriter(replicas, store, keys).on_reconciled)

    version = ReplicaVersion.from_env()
    program_store = RunStore(store.clone(), version.program_prefix(keys))
    records = TrainingRecords(store, keys, replicas.rank)
    if records.has_started() and records.read_call_path() is None and replicas.membership.has_no_live_peers():
        records.set_started(False)  # all replicas failed before their first step
    is_joining = records.has_started()

    group_store = RunStore(store.clone(), f"{keys.quorum}groups/")
    desync = DesyncDetector(replicas, group_store, functools.partial(fail_worker, session, DESYNC_TYPE))

    def on_wait() -> None:
        session.mark_progress()
        desync.poll()

    gloo.set_wait_callback(on_wait)
    engine = ReplicaEngine(
        resume_settings,
        replicas.rank,
        policy.adapter,
        session,
        counter,
        before_fault_exit=functools.partial(_on_numerical_fault, replicas, records),
    )
    boundary_hooks, donation_hooks = _create_hooks(
        engine, replicas, program_store, policy, session, is_joining=is_joining
    )
    if version.trial_until_step:
        boundary_hooks.append(functools.partial(_end_trial_if_due, engine, VersionSwitch(replicas, store, keys)))
    if is_joining and version.from_step and not replicas.membership.has_no_live_peers():
        engine.ignore_snapshot_until(version.from_step)
    wait = None
    if replicas.config.num_slots > 1:
        prefix = version.program_prefix(keys)
        variables = VariableStore(RunStore(store.clone(), prefix), replicas.threads.start, rank, world_size)
        boundary_hooks.append(_track_variables(engine, replicas, variables))
        if policy.quorum.on_missing == "wait":
            wait = EvaluationWait(engine, replicas, records, program_store)

    setup_results = SetupResultCache(program_store, rank, ranks_per_replica, is_joining=is_joining)
    HealSender(
        engine,
        replicas,
        records,
        setup_results,
        boundary_hooks=boundary_hooks,
        donation_hooks=donation_hooks,
        wait_if_due=None if wait is None else wait.wait_if_due,
    )
    receiver = HealReceiver(engine, replicas, records, setup_results)
    if is_joining:
        receiver.join_running_quorum()
    else:
        receiver.join_initial_quorum()

    estimate_policy = MissingReplicaPolicy(engine, session, replicas=replicas.config.num_slots, wait=wait)
    ProgramGroup.set_defaults(replicas, setup_results, desync.before_unit, estimate_policy)
    interpose.install(engine, program_store, rank, world_size)
    if rank == 0 and not is_joining:
        torch.cuda._lazy_call(lambda: write_log_line(f"lmres: {NO_GRAPHS}", level="info"))
    atexit.register(leave_quorum, replicas)


def _track_variables(engine: ReplicaEngine, replicas: QuorumSession, store: VariableStore) -> _StepHook:
    """Let the engine compare its variables with those of the other replicas. Return the hook that this needs."""
    peers = LanePeers(replicas, on_change=engine.reset_loss_level)
    engine.track_local_variables(store, peers)
    return peers.on_step_boundary


def _create_hooks(
    engine: ReplicaEngine,
    replicas: QuorumSession,
    program_store: RunStore,
    policy: Policy,
    session: WorkerSession,
    *,
    is_joining: bool,
) -> tuple[list[_StepHook], list[_StepHook]]:
    """Create the hooks for model averaging and for the equality, numerics and corruption checks.

    Args:
        engine: Tracks the program.
        replicas: This process's quorum session.
        program_store: The store that the programs of all replicas share.
        policy: Selects the algorithm and the checks.
        session: The worker's connection to its agent.
        is_joining: Whether this replica joins a running quorum. If so, it skips the equality check.

    Returns:
        The hooks that run at each step boundary, and the hooks that run before this replica donates its state.
    """
    boundary_hooks: list[_StepHook] = []
    donation_hooks: list[_StepHook] = [lambda _: engine.check_numerics()]

    averaged_models = None
    if replicas.config.uses_local_steps:
        is_diloco = policy.quorum.algorithm == "diloco"
        averager = ModelAverager(engine, replicas, is_diloco=is_diloco)
        boundary_hooks.append(averager.on_step_boundary)
        engine.set_loop_exit_callback(averager.on_loop_exit)
        ProgramGroup.on_exchange = averager.on_exchange
        averaged_models = averager.averaged_models
        if is_diloco:
            engine.add_state(OUTER_STATE_KEY, averager)
    if not is_joining:
        boundary_hooks.append(EqualityCheck(engine, replicas, program_store).on_step_boundary)

    if policy.detection.enabled and replicas.config.num_slots > 1:
        exit_worker = functools.partial(_exit_corrupted, session, replicas)
        detector = LaneCorruptionDetector(
            engine, replicas, program_store, policy, leave=exit_worker, averaged_models=averaged_models
        )
        boundary_hooks.append(detector.on_step_boundary)
        donation_hooks.append(detector.before_donation)
    return boundary_hooks, donation_hooks


def _connect_replicas(
    settings: ReplicaSettings, store: Store, keys: RunKeys, rank: int, ranks_per_replica: int, num_slots: int
) -> QuorumSession:
    """Create this worker's quorum session, without joining the quorum yet.

    Args:
        settings: The settings from the agent.
        store: The run's store.
        keys: The layout of the run's keys.
        rank: The global rank of this process.
        ranks_per_replica: The number of ranks in each replica.
        num_slots: The number of replicas in a complete quorum.
    """
    slot, rank_in_replica = divmod(rank, ranks_per_replica)
    generation = int(os.environ["LMRES_GENERATION"])
    local_store = None
    if ranks_per_replica > 1:
        local_store = RunStore(store.clone(), f"{keys.replica_start_prefix(generation)}{slot}/")

    quorum = settings.policy.quorum
    uses_local_steps = quorum.algorithm != "ddp"
    config = QuorumConfig(
        num_slots=num_slots,
        has_fixed_size=True,
        min_replicas=quorum.min_replicas,
        sync_every=quorum.sync_every if uses_local_steps else 1,
        uses_local_steps=uses_local_steps,
        nccl=NcclAvailability() if quorum.backend == "nccl" else None,
    )
    return create_quorum_session(
        RankPlacement(slot=slot, rank=rank_in_replica, num_ranks=ranks_per_replica, local_store=local_store),
        store,
        keys,
        settings.address,
        config,
        timeout_s=settings.policy.heartbeat.full_timeout_s,
        takes_over=True,
        ports=settings.ports,
        secret_file=settings.store.secret_file,
    )


def _end_trial_if_due(engine: ReplicaEngine, switch: VersionSwitch, step: int) -> None:
    if switch.is_trial_end(step):
        engine.check_numerics()
        switch.end_trial()


def _on_numerical_fault(replicas: QuorumSession, records: TrainingRecords) -> None:
    """Make all replicas restart together after a numerical fault, if the quorum is complete.

    Averaged gradients spread a NaN to every replica, so none of them may resume from its snapshot alone.
    """
    if len(replicas.slots) == replicas.config.num_slots and not replicas.config.uses_local_steps:
        records.set_started(False)


def _exit_corrupted(session: WorkerSession, replicas: QuorumSession) -> None:
    """Leave the quorum after a corruption check failed, wait for the plan like a crashed worker, and exit.

    Leaving first lets the other replicas continue immediately. The agent already knows the cause.
    """
    session.mark_crashing()
    replicas.membership.leave(has_finished=False)
    session.wait_for_release()
    os._exit(RESTART_EXIT_CODE)


class _WorkerLogHandler(logging.Handler):
    """Logs through the agent or with ``write_log_line``, because the program may replace ``sys.stderr``."""

    def emit(self, record: logging.LogRecord) -> None:
        was_forwarded = False
        if not record.exc_info:
            was_forwarded = log_via_agent(record.getMessage(), record.levelname.lower())
        if not was_forwarded:
            write_log_line(self.format(record))


def configure_logging(level: str) -> None:
    """Give the ``lmres`` logger its own handler. A root handler would disable the program's ``basicConfig``."""
    log = logging.getLogger("lmres")
    handler = _WorkerLogHandler()
    handler.setFormatter(logging.Formatter("[lmres %(asctime)s] %(message)s", "%H:%M:%S"))
    log.addHandler(handler)
    log.setLevel(level.upper())
    log.propagate = False
