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


def attach(text: str, state: str | None, session: WorkerSession, counter: StepCounter) -> None:
    """Take part in the training with the rank that torchrun has given. ``text``: the ``ReplicaSettings`` as JSON.
    ``state``: the encoded ``ResumeSettings``, None if no snapshots are kept."""
    settings = msgspec.json.decode(text, type=ReplicaSettings)
    policy = settings.policy
    set_up_log(policy.observe.log_level)
    rank, size, local_ranks = (int(os.environ[name]) for name in ("RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE"))
    ranks = local_ranks * policy.quorum.replica_nodes
    keys = Keys(run=settings.run)
    store = open_store(settings.store, client_id=uuid.uuid4().hex, role="observer")
    replicas = _join(settings, store, keys, rank, ranks, size // ranks)
    program = RunStore(store.clone(), f"{keys.quorum}program/")
    records = TrainingRecords(store, keys, replicas.rank)
    if records.has_begun() and records.route() is None and replicas.membership.is_deserted():
        records.note_begun(False)  # all have failed before their first step
    is_new = records.has_begun()
    groups = RunStore(store.clone(), f"{keys.quorum}groups/")
    desync = DesyncWatch(replicas, groups, functools.partial(end_worker, session, DESYNC_TYPE))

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
    at_boundary = []
    averaged = None
    before_giving: list[Callable[[int], None]] = [lambda _: engine.check_numbers()]
    if replicas.rules.trains_alone:
        is_diloco = policy.quorum.algorithm == "diloco"
        steps = LocalSteps(engine, replicas, is_diloco=is_diloco)
        at_boundary.append(steps.at_boundary)
        averaged = steps.averaged
        if is_diloco:
            engine.add_state(STATE, steps)
    elif not is_new:
        at_boundary.append(EqualityCheck(engine, replicas, program).at_boundary)
    if policy.detection.enabled and replicas.rules.size > 1:
        end = functools.partial(_end_as_wrong, session, replicas)
        search = CorruptionSearch(engine, replicas, program, policy, leave=end, averaged=averaged)
        at_boundary.append(search.at_boundary)
        before_giving.append(search.before_giving)
    if replicas.rules.size > 1:
        engine.keep_variables(RunStore(store.clone(), f"{keys.quorum}program/"), replicas.threads.start, rank, ranks)
    first_results = FirstResults(program, rank, ranks, is_new=is_new)
    HealSender(engine, replicas, records, first_results, at_boundary=at_boundary, before_giving=before_giving)
    receiver = HealReceiver(engine, replicas, records, first_results)
    if is_new:
        receiver.come_later()
    else:
        receiver.begin_together()
    ProgramGroup.serve_all(replicas, first_results, desync.before_unit)
    interpose.install(engine, program, rank, size)
    atexit.register(leave, replicas)


def _join(settings: ReplicaSettings, store: Store, keys: Keys, rank: int, ranks: int, slots: int) -> Replicas:
    """Return the place of the program's ``rank`` among ``slots`` replicas, each of which has so many ``ranks``."""
    start = f"{keys.starts(int(os.environ['LMRES_GENERATION']))}{rank // ranks}/"
    local_store = RunStore(store.clone(), start) if ranks > 1 else None
    quorum = settings.policy.quorum
    trains_alone = settings.policy.quorum.algorithm != "ddp"
    rules = ReplicaRules(
        size=slots,
        least=quorum.min_replicas,
        enters_every=quorum.sync_every if trains_alone else 1,
        trains_alone=trains_alone,
        nccl=NcclUse() if quorum.backend == "nccl" else None,
    )
    return join_replicas(
        RankPlace(slot=rank // ranks, rank=rank % ranks, ranks=ranks, local_store=local_store),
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
        if record.exc_info or not tell_agent(record.getMessage(), record.levelname.lower()):
            say(self.format(record))


def set_up_log(level: str) -> None:
    """Let ``lmres`` log by itself. A handler of the root logger would make the program's ``basicConfig`` do nothing."""
    log = logging.getLogger("lmres")
    handler = _SayingHandler()
    handler.setFormatter(logging.Formatter("[lmres %(asctime)s] %(message)s", "%H:%M:%S"))
    log.addHandler(handler)
    log.setLevel(level.upper())
    log.propagate = False
