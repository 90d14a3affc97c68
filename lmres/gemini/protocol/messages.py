"""The messages that a vault exchanges with its agent, its local workers, other vaults and readers.

``decode`` validates every field. A receiver rejects unexpected messages and closes the connection. Unknown fields are
ignored, because a newer version may send additional ones.
"""

from __future__ import annotations

import functools
import operator
from dataclasses import dataclass
from typing import Annotated, Any, Final, Literal, NamedTuple, TypeAlias

import msgspec

from lmres.errors import RecordError
from lmres.gemini.protocol.certify import ReplayResult
from lmres.gemini.protocol.coordinator import GroupSchedule, GroupVerdict, VaultReport
from lmres.gemini.protocol.first_placement import PlacementRequest
from lmres.gemini.protocol.interval import IntervalChoice
from lmres.gemini.protocol.inventory import SnapshotInfo, SnapshotKey, StepRanges, SuspectStepRange
from lmres.gemini.protocol.retention import Retention
from lmres.scout.corruption.program_changes import ProgramChanges

MAX_MESSAGE_BYTES: Final = 32 << 20
HOLD_TIMEOUT_S: Final = 30.0
Count: TypeAlias = Annotated[int, msgspec.Meta(ge=0)]
Number: TypeAlias = Annotated[float, msgspec.Meta(ge=0)]


@dataclass(frozen=True, slots=True, kw_only=True)
class PartAddresses:
    """The addresses at which a vault serves parts besides its main address, all with the same port.

    Attributes:
        copy_address: The address in the network that the user has chosen, if any.
        others: The addresses among which other vaults may choose the fastest.
    """

    copy_address: str | None = None
    others: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class VaultOptions:
    """The settings of a vault, which its agent sends when it connects.

    Attributes:
        linger_s: How long the vault keeps running without an agent.
        durable_directory: The checkpoint directory, or None.
        durable_every: The number of steps between two checkpoints, or None.
        durable_every_s: The time between two checkpoints, or None.
        retention: The rules for which checkpoints to keep.
        compare: Whether replicas are compared. With ``hold``, a key whose replicas differ does not become safe.
        anchors: Whether replay keeps its anchors in memory, which takes two more buffers per rank.
        anchors_in_files: Whether replay keeps its anchors as checkpoints instead.
        keeps_calm: Whether the two extra buffers hold snapshots from before a loss spike instead (see ``pre_spike``).
        secret_file: The file with the secret that other vaults must know. If None, any process may connect.
        ports: The range from which the vault takes its two ports, or (0, 0) for any ports.
        copy_address: The vault's address in a separate network for transferring parts, where it uses the same port.
        other_addresses: The host's further addresses, among which other vaults choose the fastest. Empty if the user
            has chosen a network.
        copy_bytes_per_s: The limit on the total rate at which the vault sends peer copies, or None.
        other_mode: The policy's other ``mode``, and the run's name for rank 0 in that mode and in this mode.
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
    other_addresses: tuple[str, ...] = ()
    copy_bytes_per_s: float | None = None
    other_mode: tuple[str, str, str] | None = None

    @property
    def part_addresses(self) -> PartAddresses:
        return PartAddresses(copy_address=self.copy_address, others=self.other_addresses)


@dataclass(frozen=True, slots=True, kw_only=True)
class VaultPeer:
    """The node id, address and control port of another vault."""

    node_id: str
    address: str
    port: Count


@dataclass(frozen=True, slots=True, kw_only=True)
class Assignment:
    """The role of a vault in one generation.

    Attributes:
        ranks: The local ranks, whose snapshots the vault holds.
        safe: The key that the generation restores, or None if it starts at step 0.
        peers: The vaults that hold peer copies of the local snapshots.
        placement: Set if the coordinator chooses the peers (see ``first_placement``). ``peers`` then applies only if
            the vault is frozen before that choice.
        candidates: The vaults from which the coordinator chooses.
        coordinator: The vault that decides which keys are safe, or None if this vault is the coordinator.
        members: The ids of all nodes in the group, if this vault is the coordinator.
        late: Whether this vault replaces a vault that died during the generation.
        is_resized: Whether ``safe`` was captured with a different world size.
        skipped: The steps whose optimizer updates are skipped, which the vault records for the next job.
    """

    generation: Count
    ranks: tuple[Count, ...]
    world_size: Count
    topology: str
    safe: tuple[Count, Count] | None = None
    peers: tuple[VaultPeer, ...] = ()
    placement: PlacementRequest | None = None
    candidates: tuple[VaultPeer, ...] = ()
    coordinator: VaultPeer | None = None
    members: tuple[str, ...] = ()
    late: bool = False
    is_resized: bool = False
    skipped: StepRanges = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class OldGroup:
    """The group that captured the key to restore, if its world size differs from the current one.

    Attributes:
        holders: For each slot of the old group, the nodes that hold its snapshots.
        vaults: The addresses of these nodes' vaults.
    """

    world_size: Annotated[int, msgspec.Meta(ge=1)]
    local_world_size: Annotated[int, msgspec.Meta(ge=1)]
    holders: dict[int, tuple[str, ...]]
    vaults: tuple[VaultPeer, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoreRequest:
    """Tells a vault which key to load for which ranks, and where to find the parts.

    Attributes:
        sources: The vaults that may hold parts of the snapshots.
        manifests: Descriptions of these ranks' snapshots from any vault, which supply the expected digests.
        on_demand: Whether to fetch a snapshot only when its worker asks, because the worker may already have it.
        abandoned: The keys that the run has rolled back (see ``vault.persisting``).
        world_size: The world size of the new group, or 0 if it is unchanged.
        old: If set, each rank gets the snapshot of its ``donor_rank``, and ``manifests`` describes the donors.
        backups: Old ranks that only one vault holds. This vault loads them too, if it has enough memory.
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
    """Base class of all messages.

    ``decode`` accepts the direct subclasses in this module. It tells them apart by their tag, which defaults to the
    class name.
    """


class ClientRefused(VaultMessage):
    """A vault's last message to a client that it rejects or has stopped serving."""

    why: str


# -- from a worker


class WorkerHello(VaultMessage):
    """Opens a worker's connection. Carries the file descriptor of the step hashes, if an earlier vault sent one."""

    rank: Count
    generation: Count
    run_id: str


class Reserve(VaultMessage):
    """Requests snapshot buffers for a shared and a rank-local part of the given sizes.

    Attributes:
        layout: See ``Seal``. By setting it, the worker agrees to compute checksums, so that local replicas can store
            their shared part only once.
        replays: Whether the program has a module that can be replayed, or None if that is not known yet.
    """

    shared_bytes: Count
    own_bytes: Count
    layout: str = ""
    replays: bool | None = None


class Seal(VaultMessage):
    """Returns a granted buffer to the vault after the worker has written a snapshot into it.

    Attributes:
        finite: Whether the parameters are finite.
        all_finite: Whether the whole shared part is finite.
        layout: Identifies the tensors in the shared part. Only ranks with equal layouts can be replicas.
        topology: The shape of the group, or an empty string to use ``Assignment.topology``.
        blocking_ms: How long the capture blocked the program.
        checksum: The checksum of the shared part, if the grant requested one.
        number: The number of the grant, which the client fills in.
        is_calm: Whether no loss spike had begun at the time of the capture (see ``pre_spike``).
        step_before_spike: The last good step before the latest reported spike, or 0.
        changes: The program's actions that may legitimately make replicas differ.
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
    step_before_spike: Count = 0
    changes: ProgramChanges = ProgramChanges()


class Discard(VaultMessage):
    """Returns a granted buffer that the worker did not finish writing."""

    number: Count


class StepNotFinite(VaultMessage):
    """Reports that a step has no snapshot because its parameters are not finite.

    Attributes:
        trains_on: Whether the run continues without a rollback.
    """

    step: Count
    layout: str
    trains_on: bool = True


class Withdraw(VaultMessage):
    """Tells the vault that the snapshot of this step must not be used."""

    step: Count


class ReplayReport(VaultMessage):
    """Delivers the result of a replay, for the coordinator to compare."""

    result: ReplayResult


class IntervalRequest(VaultMessage, tag="Pace"):
    """Reports the intervals that the worker requests, and its ``IntervalTuner.overhead`` and ``startup_cost_s``."""

    choice: IntervalChoice = IntervalChoice()
    overhead: dict[str, float] = {}
    startup_cost_s: float | None = None


class AwaitSnapshot(VaultMessage, tag="Await"):
    """Requests the snapshot from which the worker resumes.

    Attributes:
        own_first: Whether the worker wants a preview while the snapshot loads, beginning with ``OwnPartFound``.
    """

    own_first: bool = False


class PartRange(NamedTuple):
    """A byte range of one part of a snapshot."""

    part: Literal["shared", "own"]
    start: Count
    length: Count


class ReadPreview(VaultMessage):
    """Requests byte ranges of the snapshot that is still loading. The response is ``PreviewRead``."""

    ranges: tuple[PartRange, ...]


class Flush(VaultMessage):
    """Requests a ``Flushed`` response for a forced snapshot that the worker has sealed and is waiting on."""

    step: Count


class ForceSnapshot(VaultMessage, tag="Force"):
    """Announces that all workers block at this step until it is captured, regardless of the schedule.

    The response is ``ForceAccepted``.
    """

    step: Count


class CaptureMissed(VaultMessage, tag="Missed"):
    """Reports that the worker has missed a capture, and will not seal any step before ``step``.

    Attributes:
        extra_step: The step that all ranks should capture instead, or 0 if the worker still has no buffer.
    """

    step: Count
    extra_step: Count = 0


class CaptureOverdue(VaultMessage, tag="Overdue"):
    """Reports that the worker has trained far longer than the snapshot interval since its last capture."""

    steps: Count
    work_s: Number


# -- to a worker


class WorkerWelcome(VaultMessage):
    """The response to ``WorkerHello``. Carries the file descriptor of the rank's step hashes."""

    pid: Count


class BufferMemory(VaultMessage):
    """Assigns new memory to a buffer. Carries the file descriptors of the shared and the rank-local part.

    A part of 0 bytes has no memory and no file descriptor.
    """

    buffer: Count
    shared_bytes: Count
    own_bytes: Count


class GrantBuffer(VaultMessage):
    """Allows the worker to write its next snapshot into a buffer.

    Attributes:
        buffer: The index of the buffer.
        number: Identifies this grant in ``Seal`` and ``Discard``.
        stores_shared: False if a replica on the same host stores the shared part instead.
        wants_checksum: Whether ``Seal`` must include a checksum of the shared part.
    """

    buffer: Count
    number: Count
    stores_shared: bool = True
    wants_checksum: bool = False


class SnapshotSafe(VaultMessage):
    """Tells the worker of a new safe step, so that it can choose its snapshot interval.

    Attributes:
        transfer_s: How long the snapshot took to become safe, without its wait for earlier snapshots.
        slow_link_s: How long this vault's peer copies would take on the store's network. It is 0 if the vault has no
            faster network, or if the user has chosen one.
    """

    step: Count = 0
    transfer_s: Number = 0.0
    slow_link_s: Number = 0.0


class ReplicationTimeout(VaultMessage, tag="RoundLimit"):
    """Tells the worker the current ``limits.replication_timeout_s``, in ``round_s``.

    The timeout is not part of ``GrantBuffer``, because the worker needs it while waiting for a grant.
    """

    round_s: Number


class Flushed(VaultMessage):
    """The response to ``Flush``: the step's digests are computed, and its replication has finished or timed out."""

    step: Count


class ForceAccepted(VaultMessage):
    """The response to ``ForceSnapshot``: the group will keep a snapshot of this step.

    Attributes:
        is_sealed: Whether the vault already has this rank's snapshot of the step.
    """

    step: Count
    is_sealed: bool


class Loading(VaultMessage):
    """Tells a waiting worker that the vault is still making progress on loading its snapshot."""


class Schedule(VaultMessage):
    """Tells the worker which steps to capture from now on."""

    steps: GroupSchedule


class SnapshotFound(VaultMessage):
    """Delivers the snapshot to resume from. Carries the file descriptors of the shared and the rank-local part.

    Attributes:
        old: Set if the world size has changed. The snapshot is then that of the worker's ``donor_rank``, and the worker
            reads the other old ranks itself.
        options: The vault's settings, which the worker needs for those reads.
    """

    key: SnapshotKey
    source: str
    shared_length: Count
    own_length: Count
    fetch_ms: Number
    old: OldGroup | None = None
    options: VaultOptions | None = None


class OwnPartFound(VaultMessage):
    """Delivers the beginning of the rank-local part, as a file descriptor, while the snapshot still loads.

    Attributes:
        bytes: The total size of both parts.
        sent_length: The number of delivered bytes. Their digest was checked only if they are the whole part.
        source: Where these bytes came from.
    """

    key: SnapshotKey
    bytes: Count
    own_length: Count
    sent_length: Count
    source: str


class PreviewRead(VaultMessage):
    """Delivers the requested ranges back to back, as a file descriptor. No descriptor means that no source has them."""

    ranges: tuple[PartRange, ...]


class SnapshotNotFound(VaultMessage):
    """Reports that there is no snapshot to resume from. ``why`` is empty if the generation starts at step 0."""

    why: str = ""


# -- from the agent; every request gets a response


class AgentHello(VaultMessage):
    """Opens the agent's connection, and configures the vault."""

    options: VaultOptions


class Assign(VaultMessage):
    """Gives the vault its role in a generation."""

    assignment: Assignment


class Load(VaultMessage):
    """Tells the vault to load the snapshots that its workers will restore."""

    prepare: RestoreRequest


class FreezeSnapshots(VaultMessage):
    """Freezes the vault. The result is a ``FrozenInventory``.

    Attributes:
        lists_all: Whether to scan the checkpoint files of all ranks, instead of only those of the local ranks.
    """

    generation: Count
    lists_all: bool = True


class SaveSnapshots(VaultMessage):
    """Tells the vault to save the snapshots of a key before its node exits.

    Attributes:
        sharing: The ranks whose shared part another rank writes.
        shared_by: The ``inventory.writer_hints`` for these ranks.
        is_finished: Whether to mark the checkpoint as the last step of the training. False marks it as an earlier
            step of a training that has ended.
        fallback_directories: Where to set the snapshots aside, in order, if writing the checkpoint fails.
    """

    key: SnapshotKey
    ranks: tuple[Count, ...]
    sharing: tuple[Count, ...] = ()
    shared_by: tuple[Count, ...] = ()
    is_finished: bool | None = None
    fallback_directories: tuple[str, ...] = ()


class GetSnapshots(VaultMessage):
    """Requests an updated ``FrozenInventory`` after a ``CheckpointsListed`` event. Has no side effects."""


class SetAside(VaultMessage):
    """Tells the vault to write the snapshots of a key to the first of ``directories`` that works.

    Attributes:
        sharing: The ranks whose shared part another rank writes.
        for_good: Whether the checkpoint is exempt from pruning.
        within_s: The timeout for each directory.
        is_abandoned: Whether the run rolls this key back, so that the next job must not prefer it either.
        shared_by: The ``inventory.writer_hints`` for the ranks in ``sharing``.
        is_rescue: Whether the write is part of a ``Rescue``.
        is_finished: Whether the key is the final state of a training that has reached its end.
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
    is_finished: bool = False


class Rescue(VaultMessage):
    """Tells a frozen vault to persist its newest snapshots without a plan.

    Attributes:
        doubts: The suspect steps. Checkpoints in these ranges are marked as abandoned.
        fallback_directories: The directories to try, in order, if writing to ``directory`` fails.
        finished_step: The last step, if the training has reached its end.
    """

    directory: str
    doubts: tuple[SuspectStepRange, ...] = ()
    fallback_directories: tuple[str, ...] = ()
    finished_step: int | None = None


class WriteCheckpoint(VaultMessage):
    """Makes the coordinator schedule a checkpoint of its first safe step from ``step`` on. Other vaults ignore it."""

    step: Count


class SetMemoryLimit(VaultMessage, tag="Limit"):
    """Changes the fraction of the available memory that the vault may use."""

    fraction: Number


class GetStatus(VaultMessage):
    """Requests the vault's ``Status``."""

    pass


class EndVault(VaultMessage):
    """Tells the vault process to exit."""

    pass


VaultCommand: TypeAlias = (
    Assign
    | Load
    | FreezeSnapshots
    | GetSnapshots
    | SaveSnapshots
    | WriteCheckpoint
    | SetAside
    | Rescue
    | SetMemoryLimit
    | GetStatus
    | EndVault
)


class Request(VaultMessage):
    """Wraps a command from the agent. The vault replies with a ``CommandResponse`` that has the same ``id``."""

    id: Count
    order: VaultCommand


# -- to the agent


class AgentWelcome(VaultMessage):
    """The response to ``AgentHello``, with the vault's process id and the address at which peers reach it."""

    pid: Count
    address: str
    port: Count


class FrozenInventory(VaultMessage, tag="Frozen"):
    """The snapshots and checkpoints that a frozen vault can restore. See ``SnapshotInventory`` for the fields."""

    copies: tuple[SnapshotInfo, ...]
    ever: bool
    problem: str
    unlisted: str = ""
    unreadable: str = ""
    skipped: StepRanges = ()
    is_damaged: bool = False
    has_first_replica: bool = False


class Status(VaultMessage):
    """The result of ``GetStatus``."""

    fields: dict[str, Any]


CommandResult: TypeAlias = FrozenInventory | Status | ClientRefused | None


class CommandResponse(VaultMessage, tag="Answer"):
    """The response to the ``Request`` with the same ``id``."""

    id: Count
    result: CommandResult = None


class Event(VaultMessage):
    """The serialized form of a ``vault_events.VaultEvent``."""

    kind: str
    fields: dict[str, object]


# -- between vaults: from the side that opened the connection


class VaultHello(VaultMessage):
    """Opens a connection to a vault. ``node_id`` is empty if the sender is a reader (``client.source``)."""

    run_id: str
    node_id: str


class Ping(VaultMessage):
    """A keepalive message, which the receiving vault echoes."""


class Manifest(VaultMessage):
    """Announces to a peer that a snapshot was sealed, or has turned out to be non-finite.

    Attributes:
        copy: The description of the snapshot.
        parts_address: The address from which the peer can fetch the parts.
        parts_port: The port for fetching parts.
        own_bytes: The size up to which the rank-local part can grow without a new allocation.
        further: The sender's further addresses for fetching parts.
    """

    generation: Count
    copy: SnapshotInfo
    parts_address: str
    parts_port: Count
    own_bytes: Count = 0
    further: PartAddresses = PartAddresses()


class Report(VaultMessage):
    """Delivers a vault's report to the coordinator."""

    generation: Count
    report: VaultReport


class FindParts(VaultMessage, tag="WhoHas"):
    """Asks which of these parts the vault holds. The response is ``PartHolders``."""

    digests: list[str]


# -- between vaults: from the side that accepted the connection


class VaultWelcome(VaultMessage):
    """The response to ``VaultHello``, which tells the client where to fetch parts."""

    node_id: str
    parts_port: Count
    further: PartAddresses = PartAddresses()


class CopyHeld(VaultMessage):
    """Confirms that the vault now holds a peer copy of an announced snapshot."""

    rank: Count
    key: SnapshotKey


class CopyNotHeld(VaultMessage):
    """Reports that the vault holds no peer copy of an announced snapshot.

    Attributes:
        final: Whether the vault will never hold this snapshot.
        full: Whether the vault has no memory for peer copies.
    """

    rank: Count
    key: SnapshotKey
    why: str
    final: bool = False
    full: bool = False


class Verdict(VaultMessage):
    """Delivers the coordinator's decision to a vault."""

    generation: Count
    verdict: GroupVerdict


class PartHolders(VaultMessage, tag="Holders"):
    """The response to ``FindParts``: for each digest that the vault holds, the ranks that have this part."""

    ranks: dict[str, tuple[int, ...]]


# -- between a reader (``client.source``) and a vault


class ListSnapshots(VaultMessage, tag="WhichSnapshots"):
    """Requests the descriptions of the snapshots in memory, for one key or (None) for all keys.

    Attributes:
        in_files: Whether to list the snapshots in the host's checkpoint directory instead.
    """

    key: SnapshotKey | None = None
    in_files: bool = False


class Snapshots(VaultMessage):
    """The response to ``ListSnapshots``.

    Attributes:
        kept: The keys that all vaults of the group retain in memory, as far as this vault knows.
    """

    copies: tuple[SnapshotInfo, ...]
    kept: tuple[SnapshotKey, ...] = ()


class HoldStep(VaultMessage):
    """Asks the coordinator to retain a step until this connection closes.

    The coordinator closes the connection if no ``Ping`` arrives for ``HOLD_TIMEOUT_S``, or if it must revoke the hold
    (see ``ReaderHolds``).

    Attributes:
        step: The step to retain, or None for the current safe step.
        in_memory: Whether to retain the snapshots in memory as well as the checkpoint.
    """

    step: Count | None = None
    in_memory: bool = True


class StepHeld(VaultMessage):
    """The response to ``HoldStep``.

    Attributes:
        key: The key that stays in memory, or None if the group does not keep the step in memory.
        directory: The checkpoint directory, or None.
    """

    key: SnapshotKey | None
    directory: str | None


# -- on a dedicated connection for part transfers (``vault.replication.transfer``)


@dataclass(frozen=True, slots=True)
class CheckpointFile:
    """Identifies the data file of one rank in a host's checkpoint directory."""

    key: SnapshotKey
    rank: Count


class GetPart(VaultMessage):
    """Requests a byte range of the part with the given digest.

    Attributes:
        is_copy: Whether the bytes are for a peer copy, so that the transfer may be rate-limited.
        file: The checkpoint file that contains the part, or None to read the part from memory.
    """

    run_id: str
    digest: str
    start: Count
    length: Count
    is_copy: bool = False
    file: CheckpointFile | None = None


class MeasureLink(VaultMessage):
    """Requests a stream for measuring the link (see ``link_choice``). The response is ``Ping``, and then the stream.

    Attributes:
        address: The main address of the vault that the client means. A further address may lead to another vault.
    """

    run_id: str
    address: str


class PartFollows(VaultMessage):
    """The response to ``GetPart`` that precedes the requested bytes. ``part_length`` is the whole part's size."""

    part_length: Count


class NoPart(VaultMessage):
    """The response to ``GetPart`` if the vault does not hold the part."""


_DECODER: Final = msgspec.msgpack.Decoder(functools.reduce(operator.or_, VaultMessage.__subclasses__()))


def encode(message: VaultMessage) -> bytes:
    return msgspec.msgpack.encode(message)


def decode(data: bytes | bytearray | memoryview) -> VaultMessage:
    """Deserialize and validate a message.

    Raises:
        RecordError: If the bytes are not exactly one valid message.
    """
    try:
        message: VaultMessage = _DECODER.decode(data)
    except (msgspec.DecodeError, ValueError, OverflowError, RecursionError) as error:
        raise RecordError(f"{bytes(data[:40])!r} is not a valid message: {error!s:.300}") from error
    return message
