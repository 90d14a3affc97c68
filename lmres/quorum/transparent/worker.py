"""Make an unchanged worker one of the replicas, before its program begins."""

from __future__ import annotations

import atexit
import functools
import logging
import os
import uuid
from collections.abc import Callable
from dataclasses import replace

import msgspec

from lmres.adapters.bootstrap.assemble import Attachment, build
from lmres.adapters.bootstrap.crash import end_worker
from lmres.adapters.bootstrap.protect import open_vault
from lmres.adapters.resume.resumer import Failure, Resumer
from lmres.adapters.runtime.agent_link import WorkerSession
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.runtime.steps import StepCounter
from lmres.adapters.snapshots.captured import Captured
from lmres.adapters.snapshots.own_checkpoint import step_of_optimizers
from lmres.errors import LmresError, StateError
from lmres.gemini.client.mapped import Restored
from lmres.gemini.client.worker import NoVault, WorkerVault
from lmres.gemini.protocol.pace import FIRST_OF_REPLICA
from lmres.link.settings import ResumeSettings
from lmres.quorum.collectives import gloo
from lmres.quorum.collectives.connector import NOT_FIT
from lmres.quorum.collectives.desync import DesyncWatch
from lmres.quorum.collectives.first_results import FirstResults
from lmres.quorum.collectives.nccl import NcclUse
from lmres.quorum.collectives.program_group import ProgramGroup
from lmres.quorum.collectives.replicas import Replicas
from lmres.quorum.collectives.torch_store import RunStore
from lmres.quorum.corruption.search import CorruptionSearch, SearchSettings
from lmres.quorum.endpoint import RankPlace, join_replicas, leave
from lmres.quorum.healing.newcomer import Newcomer
from lmres.quorum.healing.own_variables import OwnVariables
from lmres.quorum.healing.precopy import PreCopyReceiver
from lmres.quorum.healing.receiver import HealReceiver
from lmres.quorum.healing.records import Begun, SharedRoute
from lmres.quorum.healing.sender import give
from lmres.quorum.kept_state import RARELY
from lmres.quorum.membership.membership import Membership
from lmres.quorum.transparent import interpose
from lmres.quorum.transparent.equality import EqualityCheck
from lmres.quorum.transparent.local_steps import STATE, Algorithm, LocalSteps
from lmres.rendezvous.protocol.records import Keys
from lmres.scout.evidence import DESYNC_TYPE
from lmres.store.address import StoreAddress
from lmres.store.open import open_store
from lmres.system.log_output import say, tell_agent

WITHOUT_VAULT = ResumeSettings(
    vault="",
    run_id="",
    generation=1,
    resume="auto",
    resume_step=0,
    interval_steps=1 << 40,
    overhead_budget=0.01,
    topology="",
)
"""For a program whose states are not kept."""


class ReplicaSettings(msgspec.Struct, frozen=True, kw_only=True):
    """What the agent tells its workers. ``run``: its id as a key. ``nodes``: those of a replica. ``address``: this
    host's, for the other replicas. ``ports``: the range for a port there. ``least``: without so many replicas training
    waits. ``sync_every``: the steps between two averages. ``timeout_s``: how long one may be silent. ``adapter``: the
    user's own one for a framework. ``search``: None if corruption is not looked for."""

    run: str
    nodes: int
    store: StoreAddress
    address: str
    ports: tuple[int, int]
    least: int
    algorithm: Algorithm
    sync_every: int
    backend: str
    timeout_s: float
    adapter: str | None
    log_level: str
    search: SearchSettings | None

    def encode(self) -> str:
        """Return the value of ``REPLICA_VARIABLE``, which also names the function that attaches the worker."""
        return f"{attach.__module__}:{attach.__name__} {msgspec.json.encode(self).decode()}"


def attach(text: str, state: str | None, session: WorkerSession, counter: StepCounter) -> None:  # noqa: PLR0915
    """Take part in the training with the rank that torchrun has given. ``text``: the ``ReplicaSettings`` as JSON.
    ``state``: the encoded ``ResumeSettings``, None if no states are kept."""
    settings = msgspec.json.decode(text, type=ReplicaSettings)
    set_up_log(settings.log_level)
    rank, size, local_ranks = (int(os.environ[name]) for name in ("RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE"))
    ranks, keys = local_ranks * settings.nodes, Keys(run=settings.run)
    store = open_store(settings.store, client_id=uuid.uuid4().hex, role="observer")
    start = f"{keys.starts(int(os.environ['LMRES_GENERATION']))}{rank // ranks}/"
    place = RankPlace(
        slot=rank // ranks,
        rank=rank % ranks,
        ranks=ranks,
        local_store=RunStore(store.clone(), start) if ranks > 1 else None,
    )
    membership, replicas = join_replicas(
        place,
        store,
        keys,
        settings.address,
        size=size // ranks,
        timeout_s=settings.timeout_s,
        takes_over=True,
        ports=settings.ports,
        secret_file=settings.store.secret_file,
    )
    program = RunStore(store.clone(), f"{keys.quorum}program/")
    begun = Begun(store.clone(), keys)
    route = SharedRoute(RunStore(store.clone(), f"{keys.quorum}program/"), place.rank)
    if begun and route.read() is None and membership.is_deserted():  # all have failed before their first step
        begun.note(has_begun=False)
    is_new = bool(begun)
    _watch_waits(replicas, RunStore(store.clone(), f"{keys.quorum}groups/"), session)
    reporter = Reporter(session)
    resume, vault, stored = _open_vault(state, place.rank, session, reporter)
    resume = replace(resume, adapter=settings.adapter)
    counter.follow(0)

    def on_step(step: int) -> None:
        if step == 1 and not engine.resume_step:  # no replica had a state: the agent reports the lost steps
            has_loaded = attachment.saves.before_load is not None
            with engine.ours:
                made = step_of_optimizers(engine.objects, engine.objects.roots) if has_loaded else None
            reporter.began((made or 1) - 1, loaded=has_loaded and made != 1)
        counter.reached(step)

    def on_failure(error: Exception) -> None:
        end_worker(session, f"lmres.errors.{type(error).__name__}", str(error))

    # A state is given at the head of the loop, also if the program could start its loop at a step by itself.
    attachment = build(replace(resume, resume="auto"), vault, None, reporter, on_step, on_failure=on_failure)
    session.attachment, engine = attachment, attachment.engine
    attachment.end.has_vault = not isinstance(vault, NoVault)
    replicas.first_results = FirstResults(program, rank, ranks, is_new=is_new)
    before: list[Callable[[int], None]] = []
    averaged = None
    if settings.algorithm != "ddp":
        steps = LocalSteps(engine, replicas, settings.algorithm, settings.sync_every)
        before, averaged = [*before, steps.at_boundary], steps.averaged
        if settings.algorithm == "diloco":
            attachment.checkpointer.states[STATE] = steps
    elif not is_new:
        before.append(EqualityCheck(engine, replicas, program).at_boundary)
    if settings.search is not None and replicas.size > 1:
        end = functools.partial(_end_as_wrong, session, membership)
        search = CorruptionSearch(
            engine, attachment.checkpointer, replicas, program, reporter, settings.search, leave=end, averaged=averaged
        )
        before.append(search.at_boundary)
    variables = None
    if replicas.size > 1:
        own = RunStore(store.clone(), f"{keys.quorum}program/")
        variables = OwnVariables(engine, attachment.contents, own, replicas.threads, rank, ranks)
        variables.follow(attachment.saves)
    give(engine, replicas, attachment.checkpointer.snapshot, route, *before, variables=variables)
    receiver = HealReceiver(replicas, membership, begun, PreCopyReceiver(engine, replicas), stored)
    parts = attachment, replicas, receiver, route, resume, reporter
    lead(*parts, stored=stored, is_new=is_new, fail=on_failure, variables=variables)
    replicas.least = settings.least
    replicas.nccl = NcclUse() if settings.backend == "nccl" else None
    ProgramGroup.replicas = replicas
    interpose.install(engine, program, rank, size)
    atexit.register(leave, replicas, membership)


def lead(
    attachment: Attachment,
    replicas: Replicas,
    receiver: HealReceiver,
    route: SharedRoute,
    settings: ResumeSettings,
    report: Reporter,
    *,
    stored: Restored | None,
    is_new: bool,
    fail: Callable[[Failure], None],
    variables: OwnVariables | None = None,
) -> None:
    """Choose how the program gets to the step of the others. ``is_new``: they have begun without this replica."""
    engine, attachment.proof.is_alone = attachment.engine, True
    received = None if is_new else receiver.begin_together()
    state = received.as_restored() if received is not None else stored
    if is_new or (received is not None and Captured(state).has_graph):
        attachment.resumer = Newcomer(
            attachment,
            replicas,
            receiver,
            route,
            report,
            stored=stored,
            received=received,
            fail=fail,
            variables=variables,
        )
    elif state is not None:  # as after a restart
        engine.aim_at(state.step)
        is_sought = bool(Captured(state).route.running)
        attachment.resumer = Resumer(
            *(engine, attachment.contents, attachment.saves, attachment.proof, attachment.hashes),
            replace(settings, resume="auto" if is_sought else settings.resume, distrusts_log=True),
            state,
            report,
            on_arrival=attachment.checkpointer.reserve_like,
            fail=fail,
        )
    engine.lead_with(attachment.resumer)


def _end_as_wrong(session: WorkerSession, membership: Membership) -> None:
    """Let the others go on at once, and wait for the plan like a crashed worker. The agent knows the cause."""
    session.crashing = True
    membership.leave(has_finished=False)
    session.hold()
    os._exit(NOT_FIT)


def _watch_waits(replicas: Replicas, store: RunStore, session: WorkerSession) -> None:
    desync = DesyncWatch(replicas, store, lambda why: end_worker(session, DESYNC_TYPE, why))

    def on_wait() -> None:
        session.mark_progress()
        desync.look()

    gloo.on_wait, ProgramGroup.before_unit = on_wait, desync.before_unit


class _SayingHandler(logging.Handler):
    """Writes with ``say``, because the program may replace the standard error."""

    def emit(self, record: logging.LogRecord) -> None:
        if record.exc_info or not tell_agent(record.getMessage(), record.levelname.lower()):
            say(self.format(record))


def set_up_log(level: str) -> None:
    """Leave the root logger to the program: its ``basicConfig`` does nothing if there is a handler already."""
    log, handler = logging.getLogger("lmres"), _SayingHandler()
    handler.setFormatter(logging.Formatter("[lmres %(asctime)s] %(message)s", "%H:%M:%S"))
    log.addHandler(handler)
    log.setLevel(level.upper())
    log.propagate = False


def _open_vault(
    state: str | None, rank: int, session: WorkerSession, reporter: Reporter
) -> tuple[ResumeSettings, WorkerVault, Restored | None]:
    """Return the settings for this program, the memory for its states, and the newest state there.
    ``rank``: the place of this process within its replica. Ends this process if that state is damaged."""
    if state is not None:
        settings = ResumeSettings.decode(state)
        try:
            vault, stored = open_vault(settings, rank, reporter)
            settings = replace(
                settings,
                exact_only=False,  # no replica trains the batches of one that is away
                steps_made=0,
                overhead_budget=settings.overhead_budget / RARELY,
                first_interval_steps=FIRST_OF_REPLICA,
            )
            return settings, vault, stored
        except StateError as error:  # the next plan uses an older state
            end_worker(session, "lmres.errors.StateError", str(error))
        except LmresError as error:
            reporter.off(str(error))
    return WITHOUT_VAULT, NoVault(), None
