"""The messages of a vault, and how they are read from a socket."""

import os
import socket
import struct
from collections.abc import Iterator

import msgspec
import pytest

from lmres.errors import RecordError
from lmres.gemini.protocol import messages
from lmres.gemini.protocol.certify import ReplayResult, StateDigest
from lmres.gemini.protocol.coordinator import GroupVerdict, VaultReport
from lmres.gemini.protocol.inventory import SnapshotKey
from lmres.gemini.protocol.messages import Assignment, RestoreRequest
from lmres.gemini.wire.channel import MessageReader, pack
from tests.support.samples import copy_of

COPY = copy_of(1, 5, origin=2, has=("own",), trust="unverified")
KEY = SnapshotKey(5, 2)
REPORT = VaultReport(
    node_id="b",
    complete=frozenset({KEY}),
    prints={KEY: {1: StateDigest(layout="l", digest="d")}},
    replays=((1, ReplayResult(step=5, part=0, parts=2, what="linear", digest="d")),),
    safe=KEY,
)
MESSAGES = [
    messages.Request(1, messages.Assign(Assignment(generation=3, ranks=(0, 1), world_size=4, topology="t", safe=KEY))),
    messages.Request(2, messages.Load(RestoreRequest(generation=3, step=5, origin=2, ranks=(1,), manifests=(COPY,)))),
    messages.CommandResponse(2, messages.FrozenInventory(copies=(COPY,), ever=True, problem="")),
    messages.Report(3, REPORT),
    messages.Verdict(3, GroupVerdict(number=4, safe=KEY, kept=(KEY,), anchor=KEY)),
    messages.AwaitSnapshot(),
]


@pytest.mark.parametrize("message", MESSAGES, ids=lambda message: type(message).__name__)
def test_messages_come_back_as_they_were(message: messages.VaultMessage) -> None:
    assert messages.decode(messages.encode(message)) == message


@pytest.mark.parametrize("value", [True, -1, 1.5, "1", None, [1]])
def test_a_count_is_a_whole_number(value: object) -> None:
    body = msgspec.msgpack.encode({"type": "Withdraw", "step": value})
    with pytest.raises(RecordError, match="step"):
        messages.decode(body)


@pytest.mark.parametrize("field", ["rank", "shared", "has", "place", "finite"])
@pytest.mark.parametrize("value", [None, -1, "x", [1], {"digest": "zz"}])
def test_a_copy_that_is_wrong_in_any_field_is_refused(field: str, value: object) -> None:
    manifest = messages.Manifest(generation=1, copy=COPY, parts_address="a", parts_port=1)
    body = msgspec.to_builtins(manifest)
    body["copy"][field] = value
    with pytest.raises(RecordError):
        messages.decode(msgspec.msgpack.encode(body))


@pytest.mark.parametrize("body", [b"", b"\xff", b"\x93", b"{}", b"\x80", b"\x91" * 100_000, b"\x81\xa4type\xa1x"])
def test_other_bytes_are_refused(body: bytes) -> None:
    with pytest.raises(RecordError):
        messages.decode(body)


def test_unknown_fields_are_ignored() -> None:
    assert messages.decode(msgspec.msgpack.encode({"type": "Await", "more": 1})) == messages.AwaitSnapshot()


@pytest.fixture
def ends() -> Iterator[tuple[socket.socket, socket.socket]]:
    here, there = socket.socketpair()
    with here, there:
        yield here, there


def test_messages_are_complete_however_the_bytes_arrive(ends: tuple[socket.socket, socket.socket]) -> None:
    here, there = ends
    reader, found = MessageReader(there), []
    data = b"".join(pack(message) for message in MESSAGES)
    for start in range(0, len(data), 7):
        here.sendall(data[start : start + 7])
        reader.receive()
        while (received := reader.next()) is not None:
            found.append(received)
    assert found == [(message, []) for message in MESSAGES]


def test_descriptors_arrive_with_their_message(ends: tuple[socket.socket, socket.socket]) -> None:
    here, there = ends
    here.sendall(pack(messages.AwaitSnapshot()))
    socket.send_fds(here, [pack(messages.Withdraw(1), 2)], [here.fileno(), there.fileno()])
    reader = MessageReader(there)
    assert reader.read() == (messages.AwaitSnapshot(), [])
    received = reader.read()
    assert received is not None
    assert received[0] == messages.Withdraw(1)
    assert len(received[1]) == 2
    for fd in received[1]:
        os.close(fd)


def test_a_message_with_missing_descriptors_or_over_the_limit_is_refused(
    ends: tuple[socket.socket, socket.socket],
) -> None:
    here, there = ends
    here.sendall(pack(messages.AwaitSnapshot(), 1))
    with pytest.raises(RecordError, match="1 file descriptors"):
        MessageReader(there).read()
    here.sendall(struct.pack("!IB", messages.MAX_MESSAGE_BYTES + 1, 0))
    with pytest.raises(RecordError, match="at most"):
        MessageReader(there).read()
