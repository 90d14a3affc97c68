"""The messages on a vault's sockets: with its agent, the workers of its host, and other vaults. Pure.

Each message is a class below. ``decode`` checks every field. A receiver refuses the messages that it does not expect,
and closes the connection. Unknown fields are ignored, since a newer version may send more.
"""

from __future__ import annotations

import functools
import operator
from dataclasses import dataclass
from typing import Annotated, Any, Final, Literal, TypeAlias

import msgspec

from lmres.errors import RecordError
from lmres.gemini.protocol.certify import ReplayResult
from lmres.gemini.protocol.coordinator import GroupSchedule, GroupVerdict, VaultReport
from lmres.gemini.protocol.interval import IntervalChoice
from lmres.gemini.protocol.inventory import SnapshotInfo, SnapshotKey, StepRanges, SuspectStepRange
from lmres.gemini.protocol.program_changes import ProgramChanges
from lmres.gemini.protocol.retention import Retention

MAX_MESSAGE_BYTES: Final = 32 << 20
HOLD_TIMEOUT_S: Final = 30.0
Count: TypeAlias = Annotated[int, msgspec.Meta(ge=0)]
Number: TypeAlias = Annotated[float, msgspec.Meta(ge=0)]


@dataclass(frozen=True, slots=True, kw_only=True)
class VaultOptions:
    """The vault's settings.

    - ``linger_s``: how long the vault stays without an agent.
    - ``durable_every``: steps between two keys that are written to files, None to write none by steps.
    - ``durable_every_s``: the same in seconds. ``retention``: which of them stay.
    - ``compare``: whether replicas are compared, and whether a key that differs is held back (``certify``).
    - ``anchors``: whether keys are kept for replay, for which each rank needs two more buffers.
    - ``anchors_in_files``: whether checkpoints are kept for replay instead.
    - ``keeps_calm``: these two buffers keep keys from before a spike of the loss instead (``calm``).
    - ``secret_file``: other vaults must know what it contains. None: every process may connect.
    - ``ports``: the range for its two ports, (0, 0) for any.
    - ``copy_address``: its address in the network for parts, if that is another one. The port is the same there.
    - ``copy_bytes_per_s``: the most that it sends to the holders of its copies together, None for no limit.
    """

    run_id: str
    node_id: str
    address: str
    memory_limit_fraction: float = 0.5
    linger_s: float = 60.0
    durable_directory: str | None = None
    durable_every: int | None = None
    durable_every_s: float | None = None
    retention: Retention = Retention()  # noqa: RUF009
    compare: Literal["off", "report", "hold"] = "off"
    anchors: bool = False
    anchors_in_files: bool = False
    keeps_calm: bool = False
    secret_file: str | None = None
    ports: tuple[int, int] = (0, 0)
    copy_address: str | None = None
    copy_bytes_per_s: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class VaultPeer:
    """Another vault and its address. ``port``: its control port."""

    node_id: str
    address: str
    port: Count


@dataclass(frozen=True, slots=True, kw_only=True)
class Assignment:
    """The task of a vault in one generation.

    - ``ranks``: the ranks whose snapshots it keeps.
    - ``peers``: vaults that hold copies of these snapshots.
    - ``coordinator``: the vault that decides which key is safe. If it is this one: None, and ``members`` are all nodes.
    - ``safe``: the key that the generation begins from, None for step 0.
    - ``late``: this vault replaces one that died in this generation.
    - ``is_resized``: ``safe`` was captured by another number of ranks.
    - ``skipped``: the stretches of steps whose updates are left out, for the next job.
    """

    generation: Count
    ranks: tuple[Count, ...]
    world_size: Count
    topology: str
    safe: tuple[Count, Count] | None = None
    peers: tuple[VaultPeer, ...] = ()
    coordinator: VaultPeer | None = None
    members: tuple[str, ...] = ()
    late: bool = False
    is_resized: bool = False
    skipped: StepRanges = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class OldGroup:
    """The group that has captured a key, if it had another number of ranks.

    ``holders``: for each of its slots, the nodes that have its snapshots. ``vaults``: where these nodes are.
    """

    world_size: Annotated[int, msgspec.Meta(ge=1)]
    local_world_size: Annotated[int, msgspec.Meta(ge=1)]
    holders: dict[int, tuple[str, ...]]
    vaults: tuple[VaultPeer, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoreRequest:
    """Which snapshots to load, and for which ranks.

    - ``sources``: vaults that may have parts of them.
    - ``manifests``: copies of these ranks on any vault, from which the digests are known.
    - ``on_demand``: fetch a rank's snapshot only when its worker asks for it, since the worker may have it already.
    - ``abandoned``: the states that the run has gone back from (``vault.persisting``).
    - ``world_size``: of the new group, 0 if it stays.
    - ``old``: if set, each rank gets the snapshot of its donor, and ``manifests`` are those of the donors.
    - ``backups``: old ranks that only one vault has. This one loads them too, if it has the memory.
    """

    generation: Count
    step: Count
    origin: Count
    ranks: tuple[Count, ...]
    sources: tuple[VaultPeer, ...] = ()
    manifests: tuple[SnapshotInfo, ...] = ()
    on_demand: bool = False
    abandoned: tuple[SuspectStepRange, ...] = ()
    world_size: Count = 0
    old: OldGroup | None = None
    backups: tuple[Count, ...] = ()

    @property
    def key(self) -> SnapshotKey:
        return SnapshotKey(self.step, self.origin)


class VaultMessage(msgspec.Struct, tag=True):
    """Each direct subclass in this module is a message. Its tag, by default its name, is sent with the fields."""


class ClientRefused(VaultMessage):
    """The last message of a vault to a client that it does not serve, or no longer."""

    why: str


# -- from a worker


class WorkerHello(VaultMessage):
    """Sent with the descriptor of the rank's step hashes, if an earlier vault has sent it."""

    rank: Count
    generation: Count
    run_id: str


class Reserve(VaultMessage):
    """See ``WorkerVault.reserve``."""

    shared_bytes: Count
    own_bytes: Count
    layout: str = ""
    replays: bool | None = None


class Seal(VaultMessage):
    """The granted buffer is written. The client fills in the ``number`` of the grant.

    ``finite``: the parameters are. ``all_finite``: the whole shared part is. ``layout``: only ranks with the same text
    can be replicas. ``topology``: empty for that of the assignment. ``blocking_ms``: how long the program has waited
    for the capture. ``checksum``: of the shared part, if the grant wants it. ``is_calm``: see ``calm``.
    ``changes``: see ``StateDigest``.
    """

    step: Count
    shared_length: Count
    own_length: Count
    finite: bool = True
    all_finite: bool = True
    layout: str = ""
    topology: str = ""
    blocking_ms: Number = 0.0
    checksum: str = ""
    number: Count = 0
    is_calm: bool = True
    changes: ProgramChanges = ProgramChanges()


class Discard(VaultMessage):
    """The granted buffer was not completely written."""

    number: Count


class StepNotFinite(VaultMessage):
    """This step has no snapshot, because its parameters are not finite. ``trains_on``: the run will not go back."""

    step: Count
    layout: str
    trains_on: bool = True


class Withdraw(VaultMessage):
    """The snapshot of this step must not be used."""

    step: Count


class ReplayReport(VaultMessage):
    result: ReplayResult


class IntervalRequest(VaultMessage, tag="Pace"):
    """The intervals that the worker asks for, and the cost of protection."""

    choice: IntervalChoice = IntervalChoice()
    overhead: dict[str, float] = {}


class AwaitSnapshot(VaultMessage, tag="Await"):
    """The worker waits for the snapshot to continue from. ``own_first``: it has a use for ``OwnPartFound``."""

    own_first: bool = False


class Flush(VaultMessage):
    """The worker asks for ``Flushed``, since it waits at this forced step and has sealed it."""

    step: Count


class ForceSnapshot(VaultMessage, tag="Force"):
    """Every worker waits at this step until it is captured, whatever was agreed. The answer is ``ForceAccepted``."""

    step: Count


class CaptureMissed(VaultMessage, tag="Missed"):
    """The worker has missed a capture, and will seal no step before ``step``.

    ``extra_step``: it has memory again, and asks that all ranks capture this step instead; 0 if it has none yet.
    """

    step: Count
    extra_step: Count = 0


class CaptureOverdue(VaultMessage, tag="Overdue"):
    """The worker has made far more work since its last capture than the interval."""

    steps: Count
    work_s: Number


# -- to a worker


class WorkerWelcome(VaultMessage):
    """Sent with the descriptor of the rank's step hashes."""

    pid: Count


class BufferMemory(VaultMessage):
    """The memory of a buffer from now on. Sent with the descriptors of the shared and the own part.

    A part of 0 bytes has no memory and no descriptor.
    """

    buffer: Count
    shared_bytes: Count
    own_bytes: Count


class GrantBuffer(VaultMessage):
    """See ``mapped.Grant``. ``safe_after_s``: how long the newest safe step took to become so."""

    buffer: Count
    number: Count
    stores_shared: bool = True
    wants_checksum: bool = False
    safe_after_s: Number = 0.0


class ReplicationTimeout(VaultMessage, tag="RoundLimit"):
    """See ``limits.replication_timeout_s``. It does not come with a grant, since a worker needs it while it waits for one."""

    round_s: Number


class Flushed(VaultMessage):
    """The digests of this step are computed, and other vaults hold its copies or have had their time for that."""

    step: Count


class ForceAccepted(VaultMessage):
    """The group keeps a snapshot of this step. ``is_sealed``: the vault has that of this rank already."""

    step: Count
    is_sealed: bool


class Loading(VaultMessage):
    """The snapshot to continue from is not there yet, but the vault makes progress with it."""


class Schedule(VaultMessage):
    """The steps that the worker captures from now on."""

    steps: GroupSchedule


class SnapshotFound(VaultMessage):
    """The snapshot to continue from, sent with the descriptors of the shared and the own part.

    ``old``: it is the donor's. The worker reads the other old ranks itself, with the vault's ``options``.
    """

    key: SnapshotKey
    source: str
    shared_length: Count
    own_length: Count
    fetch_ms: Number
    old: OldGroup | None = None
    options: VaultOptions | None = None


class OwnPartFound(VaultMessage):
    """The snapshot is not there yet. Sent with the descriptor of a checked copy of its own part."""

    key: SnapshotKey
    bytes: Count
    own_length: Count


class SnapshotNotFound(VaultMessage):
    """There is no snapshot to continue from. ``why``: empty if the generation starts from step 0."""

    why: str = ""


# -- from the agent: requests, each with an answer


class AgentHello(VaultMessage):
    options: VaultOptions


class Assign(VaultMessage):
    assignment: Assignment


class Load(VaultMessage):
    prepare: RestoreRequest


class FreezeSnapshots(VaultMessage):
    generation: Count
    lists_all: bool = True


class SaveSnapshots(VaultMessage):
    """``sharing``, ``shared_by``: see ``SetAside``. ``is_finished``: mark the files as the end of the training."""

    key: SnapshotKey
    ranks: tuple[Count, ...]
    sharing: tuple[Count, ...] = ()
    shared_by: tuple[Count, ...] = ()
    is_finished: bool = False


class GetSnapshots(VaultMessage):
    """Asks for the answer to ``FreezeSnapshots`` again, after the event ``CheckpointsListed``. It changes nothing."""


class SetAside(VaultMessage):
    """Write these snapshots to the first of the ``directories`` that takes them.

    ``sharing``: ranks whose shared part is written by another rank. ``shared_by``: their ``inventory.writer_hints``.
    ``for_good``: the files are never pruned. ``within_s``: the time for each directory. ``is_abandoned``: the run goes
    back, and the next job must too. ``is_rescue``: it is a part of a ``Rescue``.
    """

    key: SnapshotKey
    ranks: tuple[Count, ...]
    sharing: tuple[Count, ...]
    directories: Annotated[tuple[str, ...], msgspec.Meta(min_length=1)]
    for_good: bool
    within_s: Number
    is_abandoned: bool = False
    shared_by: tuple[Count, ...] = ()
    is_rescue: bool = False


class Rescue(VaultMessage):
    """Write the newest steps of a frozen vault without a plan. Those that ``doubts`` cover count as abandoned."""

    directory: str
    doubts: tuple[SuspectStepRange, ...] = ()


class SetMemoryLimit(VaultMessage, tag="Limit"):
    fraction: Number


class GetStatus(VaultMessage):
    pass


class EndVault(VaultMessage):
    pass


VaultCommand: TypeAlias = (
    Assign
    | Load
    | FreezeSnapshots
    | GetSnapshots
    | SaveSnapshots
    | SetAside
    | Rescue
    | SetMemoryLimit
    | GetStatus
    | EndVault
)


class Request(VaultMessage):
    id: Count
    order: VaultCommand


# -- to the agent


class AgentWelcome(VaultMessage):
    pid: Count
    address: str
    port: Count


class FrozenInventory(VaultMessage, tag="Frozen"):
    """All snapshots that the vault can give. The other fields: see ``inventory.SnapshotInventory``."""

    copies: tuple[SnapshotInfo, ...]
    ever: bool
    problem: str
    unlisted: str = ""
    unreadable: str = ""
    skipped: StepRanges = ()


class Status(VaultMessage):
    fields: dict[str, Any]


CommandResult: TypeAlias = FrozenInventory | Status | ClientRefused | None


class CommandResponse(VaultMessage, tag="Answer"):
    id: Count
    result: CommandResult = None


class Event(VaultMessage):
    """The serialized form of a ``vault_events.VaultEvent``."""

    kind: str
    fields: dict[str, object]


# -- from a vault that connects to another one


class VaultHello(VaultMessage):
    """``node_id``: empty if a reader connects (``client.source``), which is not a vault."""

    run_id: str
    node_id: str


class Ping(VaultMessage):
    """The other vault sends it back."""


class Manifest(VaultMessage):
    """A snapshot was sealed, or was found not to be finite. Its parts can be fetched from this address.

    ``own_bytes``: the size up to which the own part of this rank may grow without new memory. ``copy_address``: see
    ``VaultOptions``.
    """

    generation: Count
    copy: SnapshotInfo
    parts_address: str
    parts_port: Count
    own_bytes: Count = 0
    copy_address: str | None = None


class Report(VaultMessage):
    generation: Count
    report: VaultReport


class FindParts(VaultMessage, tag="WhoHas"):
    digests: list[str]


# -- from a vault that another one has connected to


class VaultWelcome(VaultMessage):
    node_id: str
    parts_port: Count
    copy_address: str | None = None


class CopyHeld(VaultMessage):
    """The announced snapshot is held here now."""

    rank: Count
    key: SnapshotKey


class CopyNotHeld(VaultMessage):
    """The announced snapshot is not held here. ``final``: it never will be. ``full``: there is no memory for copies."""

    rank: Count
    key: SnapshotKey
    why: str
    final: bool = False
    full: bool = False


class Verdict(VaultMessage):
    generation: Count
    verdict: GroupVerdict


class PartHolders(VaultMessage, tag="Holders"):
    """For each digest that is known here: the ranks whose snapshots contain the part."""

    ranks: dict[str, tuple[int, ...]]


# -- between a reader (``client.source``) and a vault


class ListSnapshots(VaultMessage, tag="WhichSnapshots"):
    """Asks for the snapshots in memory: those of one key, or all."""

    key: SnapshotKey | None = None


class Snapshots(VaultMessage):
    """``kept``: the keys that all vaults of the group keep in memory, as far as this one knows."""

    copies: tuple[SnapshotInfo, ...]
    kept: tuple[SnapshotKey, ...] = ()


class HoldStep(VaultMessage):
    """Asks the coordinator to keep a step (None: the safe one) in files and ``in_memory``, until this connection ends.

    The coordinator ends the connection if no ``Ping`` comes for ``HOLD_TIMEOUT_S``, and when the hold must give way
    (``ReaderHolds``).
    """

    step: Count | None = None
    in_memory: bool = True


class StepHeld(VaultMessage):
    """``key``: what stays in memory; None if the group does not keep this step there. ``directory``: for files."""

    key: SnapshotKey | None
    directory: str | None


# -- over a connection of its own (``vault.replication.transfer``)


class GetPart(VaultMessage):
    """``is_copy``: the bytes are for a copy, whose rate may be limited."""

    run_id: str
    digest: str
    start: Count
    length: Count
    is_copy: bool = False


class PartFollows(VaultMessage):
    """The wanted bytes follow this message. ``part_length``: the length of the whole part."""

    part_length: Count


class NoPart(VaultMessage):
    """This vault does not have the part."""


_DECODER: Final = msgspec.msgpack.Decoder(functools.reduce(operator.or_, VaultMessage.__subclasses__()))


def encode(message: VaultMessage) -> bytes:
    return msgspec.msgpack.encode(message)


def decode(data: bytes | bytearray | memoryview) -> VaultMessage:
    """Return the checked message. Raises RecordError if the bytes are not one complete message."""
    try:
        message: VaultMessage = _DECODER.decode(data)
    except (msgspec.DecodeError, ValueError, OverflowError, RecursionError) as error:
        raise RecordError(f"{bytes(data[:40])!r} is not a valid message: {error!s:.300}") from error
    return message
