"""The handshake and the frames, without sockets."""

import io

import pytest

from lmres.errors import NotTrusted, RecordError
from lmres.system.auth import Secret
from lmres.system.framing import FrameReader, frame
from lmres.system.handshake import STORE, VAULT, ForeignService, Handshake, WireProtocol

SECRET = Secret(b"of this run")


def meet(client: Handshake, server: Handshake, piece: int = 1000) -> tuple[dict[Handshake, NotTrusted], bytes]:
    """Return the refusals of both ends, and what the client has sent."""
    refusals: dict[Handshake, NotTrusted] = {}
    sent = b""
    for source, sink in [(client, server), (server, client)] * 2:
        data = source.take_output()
        sent += data if source is client else b""
        try:
            for start in range(0, len(data), piece) if sink not in refusals else ():
                assert sink.feed(data[start : start + piece]) == b""
        except NotTrusted as error:
            refusals[sink] = error
    return refusals, sent


@pytest.mark.parametrize("piece", [1, 7, 1000])
@pytest.mark.parametrize("secret", [None, SECRET])
def test_equal_ends_agree_however_the_bytes_arrive(secret: Secret | None, piece: int) -> None:
    ends = Handshake(VAULT, secret, is_server=False), Handshake(VAULT, secret, is_server=True)
    assert not meet(*ends, piece)[0]
    assert all(end.is_done for end in ends)


@pytest.mark.parametrize(
    ("protocol", "theirs", "ours", "word"),
    [
        (VAULT, Secret(b"of another run"), SECRET, "different secret"),
        (VAULT, None, SECRET, "no secret_file"),
        (VAULT, SECRET, None, "no secret_file"),
        (WireProtocol("vault", 2), None, None, "version 2"),  # its copies have a third part
        (WireProtocol("vault", 7), None, None, "version 7"),
    ],
)
def test_both_ends_name_the_reason(
    protocol: WireProtocol, theirs: Secret | None, ours: Secret | None, word: str
) -> None:
    ends = Handshake(protocol, theirs, is_server=False), Handshake(VAULT, ours, is_server=True)
    refusals, _ = meet(*ends)
    assert all(word in str(refusals[end]) and not end.is_done for end in ends)


@pytest.mark.parametrize("data", [b"G", STORE.preamble, b"LMRES-VAULT abc\r\n\r\n", b"LMRES-VAULT 002    "])
def test_a_foreign_service_gets_no_answer(data: bytes) -> None:
    server = Handshake(VAULT, SECRET, is_server=True)
    with pytest.raises(ForeignService):
        server.feed(data)
    assert server.take_output() == b""


def test_a_recorded_proof_has_no_effect() -> None:
    refusals, recorded = meet(Handshake(VAULT, SECRET, is_server=False), Handshake(VAULT, SECRET, is_server=True))
    assert not refusals
    with pytest.raises(NotTrusted, match="different secret"):
        Handshake(VAULT, SECRET, is_server=True).feed(recorded)


def test_a_proof_for_another_protocol_has_no_effect() -> None:
    client, server = Handshake(STORE, SECRET, is_server=False), Handshake(VAULT, SECRET, is_server=True)
    server.feed(client.take_output().replace(STORE.preamble, VAULT.preamble))
    client.feed(server.take_output().replace(VAULT.preamble, STORE.preamble))
    with pytest.raises(NotTrusted, match="different secret"):
        server.feed(client.take_output())


def test_bytes_after_the_handshake_are_returned() -> None:
    hello = Handshake(VAULT, None, is_server=False).take_output()
    assert Handshake(VAULT, None, is_server=True).feed(hello + b"more") == b"more"


def test_a_reader_takes_no_byte_after_its_frame() -> None:
    stream = io.BytesIO(frame(b"body", b"h") + frame(b"", b"i") + b"rest")
    reader = FrameReader(4, head_bytes=1)
    assert [reader.read(stream.read) for _ in range(2)] == [b"hbody", b"i"]
    assert stream.read() == b"rest"
    with pytest.raises(ConnectionError):
        reader.read(stream.read)


def test_a_frame_over_the_limit_is_refused_by_its_length() -> None:
    reader = FrameReader(4)
    reader.feed(frame(b"large")[:4])
    with pytest.raises(RecordError, match="5 bytes"):
        reader.next()
