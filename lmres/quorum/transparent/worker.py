"""Make an unchanged worker one of the replicas, before its program begins."""

import atexit
import functools
import logging
import os
import uuid
from collections.abc import Callable

import msgspec

from lmres.adapters.bootstrap.crash import end_worker
from lmres.adapters.replica.engine import ReplicaEngine
from lmres.adapters.runtime.agent_link import WorkerSession
from lmres.adapters.runtime.steps import StepCounter
from lmres.policy.schema import Policy
from lmres.quorum.collectives import gloo
from lmres.quorum.collectives.connector import NOT_FIT
from lmres.quorum.collectives.desync import DesyncWatch
from lmres.quorum.collectives.nccl import NcclUse
from lmres.quorum.collectives.program_group import FirstResults, ProgramGroup
from lmres.quorum.collectives.replicas import Replicas
from lmres.quorum.collectives.states import ReplicaRules
from lmres.quorum.collectives.torch_store import RunStore
from lmres.quorum.corruption.search import CorruptionSearch
from lmres.quorum.endpoint import RankPlace, ReplicaSettings, join_replicas, leave
from lmres.quorum.healing.receiver import HealReceiver
from lmres.quorum.healing.sender import HealSender, TrainingRecords
from lmres.quorum.transparent import interpose
from lmres.quorum.transparent.equality import EqualityCheck
from lmres.quorum.transparent.local_steps import STATE, LocalSteps
from lmres.rendezvous.protocol.records import Keys
from lmres.scout.evidence import DESYNC_TYPE
from lmres.store.api import Store
from lmres.store.open import open_store
from lmres.system.log_output import say, tell_agent

_StepHook = Callable[[int], None]


def attach(text: str, state: str | None, session: WorkerSession, counter: StepCounter) -> None:
    """Take part in the training with the rank that torchrun has given. ``text``: the ``ReplicaSettings`` as JSON.
    ``state``: the encoded ``ResumeSettings``, None if no snapshots are kept."""
    settings = msgspec.json.decode(text, type=ReplicaSettings)
    policy = settings.policy
    set_up_log(policy.observe.log_level)

    rank = int(os.environ["RANK"])
    world_size = int(os.environ["WORLD_SIZE"])
    ranks_per_replica = int(os.environ["LOCAL_WORLD_SIZE"]) * policy.quorum.replica_nodes
    keys = Keys(run=settings.run)
    store = open_store(settings.store, client_id=uuid.uuid4().hex, role="observer")
    replicas = _join(settings, store, keys, rank, ranks_per_replica, world_size // ranks_per_replica)

    program_store = RunStore(store.clone(), f"{keys.quorum}program/")
    records = TrainingRecords(store, keys, replicas.rank)
    if records.has_begun() and records.route() is None and replicas.membership.is_deserted():
        records.note_begun(False)  # all have failed before their first step
    is_joining = records.has_begun()

    group_store = RunStore(store.clone(), f"{keys.quorum}groups/")
    desync = DesyncWatch(replicas, group_store, functools.partial(end_worker, session, DESYNC_TYPE))

    def on_wait() -> None:
        session.mark_progress()
        desync.look()

    gloo.set_wait_callback(on_wait)
    engine = ReplicaEngine(
        state,
        replicas.rank,
        policy.adapter,
        session,
        counter,
        before_bad_end=functools.partial(_begin_again, replicas, records),
    )
    boundary_hooks, donation_hooks = _create_hooks(
        engine, replicas, program_store, policy, session, is_joining=is_joining
    )
    if replicas.rules.size > 1:
        variable_store = RunStore(store.clone(), f"{keys.quorum}program/")
        engine.keep_variables(variable_store, replicas.threads.start, rank, ranks_per_replica)

    setup_results = FirstResults(program_store, rank, ranks_per_replica, is_new=is_joining)
    HealSender(engine, replicas, records, setup_results, at_boundary=boundary_hooks, before_giving=donation_hooks)
    receiver = HealReceiver(engine, replicas, records, setup_results)
    if is_joining:
        receiver.come_later()
    else:
        receiver.begin_together()

    ProgramGroup.serve_all(replicas, setup_results, desync.before_unit)
    interpose.install(engine, program_store, rank, world_size)
    atexit.register(leave, replicas)


def _create_hooks(
    engine: ReplicaEngine,
    replicas: Replicas,
    program_store: RunStore,
    policy: Policy,
    session: WorkerSession,
    *,
    is_joining: bool,
) -> tuple[list[_StepHook], list[_StepHook]]:
    """Return the hooks that run at each step boundary, and those that run before this replica donates its state."""
    boundary_hooks: list[_StepHook] = []
    donation_hooks: list[_StepHook] = [lambda _: engine.check_numbers()]

    averaged_models = None
    if replicas.rules.trains_alone:
        is_diloco = policy.quorum.algorithm == "diloco"
        averager = LocalSteps(engine, replicas, is_diloco=is_diloco)
        boundary_hooks.append(averager.at_boundary)
        averaged_models = averager.averaged
        if is_diloco:
            engine.add_state(STATE, averager)
    elif not is_joining:
        boundary_hooks.append(EqualityCheck(engine, replicas, program_store).at_boundary)

    if policy.detection.enabled and replicas.rules.size > 1:
        exit_worker = functools.partial(_end_as_wrong, session, replicas)
        detector = CorruptionSearch(
            engine, replicas, program_store, policy, leave=exit_worker, averaged=averaged_models
        )
        boundary_hooks.append(detector.at_boundary)
        donation_hooks.append(detector.before_giving)
    return boundary_hooks, donation_hooks


def _join(settings: ReplicaSettings, store: Store, keys: Keys, rank: int, ranks: int, slots: int) -> Replicas:
    """Return the place of the program's ``rank`` among ``slots`` replicas, each of which has so many ``ranks``."""
    slot, rank_in_replica = divmod(rank, ranks)
    generation = int(os.environ["LMRES_GENERATION"])
    local_store = None
    if ranks > 1:
        local_store = RunStore(store.clone(), f"{keys.starts(generation)}{slot}/")

    quorum = settings.policy.quorum
    uses_local_steps = quorum.algorithm != "ddp"
    rules = ReplicaRules(
        size=slots,
        least=quorum.min_replicas,
        enters_every=quorum.sync_every if uses_local_steps else 1,
        trains_alone=uses_local_steps,
        nccl=NcclUse() if quorum.backend == "nccl" else None,
    )
    return join_replicas(
        RankPlace(slot=slot, rank=rank_in_replica, ranks=ranks, local_store=local_store),
        store,
        keys,
        settings.address,
        rules,
        timeout_s=settings.policy.heartbeat.timeout_s,
        takes_over=True,
        ports=settings.ports,
        secret_file=settings.store.secret_file,
    )


def _begin_again(replicas: Replicas, records: TrainingRecords) -> None:
    """NaN has reached all replicas. If none is missing, none may go on from its stored state without the others."""
    if len(replicas.slots) == replicas.rules.size and not replicas.rules.trains_alone:
        records.note_begun(False)


def _end_as_wrong(session: WorkerSession, replicas: Replicas) -> None:
    """Let the others go on at once, and wait for the plan like a crashed worker. The agent knows the cause."""
    session.note_crash()
    replicas.membership.leave(has_finished=False)
    session.hold()
    os._exit(NOT_FIT)


class _SayingHandler(logging.Handler):
    """Writes with ``say``, because the program may replace the standard error."""

    def emit(self, record: logging.LogRecord) -> None:
        was_forwarded = False
        if not record.exc_info:
            was_forwarded = tell_agent(record.getMessage(), record.levelname.lower())
        if not was_forwarded:
            say(self.format(record))


def set_up_log(level: str) -> None:
    """Let ``lmres`` log by itself. A handler of the root logger would make the program's ``basicConfig`` do nothing."""
    log = logging.getLogger("lmres")
    handler = _SayingHandler()
    handler.setFormatter(logging.Formatter("[lmres %(asctime)s] %(message)s", "%H:%M:%S"))
    log.addHandler(handler)
    log.setLevel(level.upper())
    log.propagate = False
