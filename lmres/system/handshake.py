"""The beginning of a connection to the store, a vault or an agent: both ends name their protocol, and prove that they
know the run's secret.

::

    the end that connects                       the end that listens
    preamble, nonce C                       ──▶
                                            ◀── preamble, nonce L
    proof("connects", L, C)                 ──▶                             only with a secret
                                            ◀── proof("listens", L, C)

Rules:

1. The preamble has the same form in every version. It ends with an empty line, so a text service such as HTTP answers
   at once, and the error can show its answer.
2. An end without a secret sends zeros as its nonce. Either both ends have one, or neither.
3. The end that listens answers before it refuses another version or secret, so that both ends can name the reason. To
   a wrong proof it answers with zeros, and to a foreign service with nothing.
4. A proof is a keyed digest (HMAC-SHA256, RFC 2104) of both nonces and the preamble, so a recorded one has no effect.
   What follows on the connection is neither signed nor encrypted.

``Handshake`` does no I/O and knows no time: whoever drives it sets the deadline.
"""

import contextlib
import hmac
import os
import socket
import time
from dataclasses import dataclass

from lmres.errors import NotTrusted
from lmres.system.auth import Secret

TIMEOUT_S = 3.0
_FIELD_BYTES = 32  # of a nonce, and of a proof
_ZEROS = bytes(_FIELD_BYTES)
_ADVICE = "Give every agent the same secret_file"


@dataclass(frozen=True, slots=True)
class WireProtocol:
    """What a connection speaks after the handshake. Raise ``version`` when an older peer would misread its bytes."""

    name: str
    version: int

    @property
    def magic(self) -> bytes:
        return f"LMRES-{self.name.upper()} ".encode()

    @property
    def preamble(self) -> bytes:
        return self.magic + b"%03d\r\n\r\n" % self.version


STORE = WireProtocol("store", 2)
PEERS = WireProtocol("peers", 2)
VAULT = WireProtocol("vault", 3)
PARTS = WireProtocol("parts", 2)


class ForeignService(NotTrusted):
    """The other end does not speak this protocol, in any version that has a preamble."""


class Handshake:
    """One end. Send ``take_output()`` at first and after each ``feed``, also one that raises, until ``is_done``."""

    def __init__(self, protocol: WireProtocol, secret: Secret | None, *, listens: bool) -> None:
        self._protocol = protocol
        self._secret = secret
        self._listens = listens
        self._nonce = _ZEROS if secret is None else os.urandom(_FIELD_BYTES)
        self._hello = protocol.preamble + self._nonce
        self._output = b"" if listens else self._hello
        self._received = b""
        self._proof = self._expected = b""  # known after the other end's hello
        self.missing = len(self._hello)
        """How many bytes can be read without reading past the handshake."""

    @property
    def is_done(self) -> bool:
        return not self.missing

    def take_output(self) -> bytes:
        output, self._output = self._output, b""
        return output

    def feed(self, data: bytes) -> bytes:
        """Take what was read, and return the bytes that follow the handshake. Raises NotTrusted, and ConnectionError
        if ``data`` is empty, which is the end of the stream."""
        if not data:
            raise ConnectionError("the other end closed the connection during the handshake")
        while data and self.missing:
            piece = data[: self.missing]
            data = data[self.missing :]
            self._received += piece
            if not self._expected:
                self._check_preamble()
            if len(piece) < self.missing:
                self.missing -= len(piece)
            elif self._expected:
                self._read_proof()
            else:
                self._read_hello()
        return data

    def _read_hello(self) -> None:
        theirs = self._received[-_FIELD_BYTES:]
        self._received = b""
        if self._listens:
            self._output += self._hello
        if (self._secret is None) != (theirs == _ZEROS):
            who = "this process" if self._secret is None else "the other end"
            raise NotTrusted(f"only one end has a secret: {who} was given no secret_file. {_ADVICE}")
        self.missing = 0 if self._secret is None else _FIELD_BYTES
        if self._secret is not None:
            nonces = (self._nonce, theirs) if self._listens else (theirs, self._nonce)
            connects, listens = (
                self._secret.digest(end, self._protocol.preamble, *nonces) for end in (b"connects", b"listens")
            )
            self._proof, self._expected = (listens, connects) if self._listens else (connects, listens)
            if not self._listens:
                self._output += self._proof

    def _check_preamble(self) -> None:
        """Refuse a foreign service at its first wrong byte, since it may send no more."""
        protocol = self._protocol
        magic = self._protocol.magic
        found = self._received[: len(protocol.preamble)]
        if protocol.preamble.startswith(found) or (found.startswith(magic) and len(found) < len(protocol.preamble)):
            return
        digits = found.removeprefix(magic).removesuffix(b"\r\n\r\n")
        if not (len(digits) == 3 and digits.isdigit() and found.startswith(magic)):
            raise ForeignService(
                f"it {'sends' if self._listens else 'answers'} {self._received!r}, expected {protocol.preamble!r}"
            )
        if self._listens:
            self._output += protocol.preamble
        raise NotTrusted(
            f"the other end speaks version {int(digits)} of the {protocol.name} protocol, but this host speaks version "
            f"{protocol.version}: install the same version of lmres on every host"
        )

    def _read_proof(self) -> None:
        is_right = hmac.compare_digest(self._received, self._expected)
        if self._listens:
            self._output += self._proof if is_right else _ZEROS
        if not is_right:
            raise NotTrusted(f"the other end has another secret. {_ADVICE}")
        self.missing = 0


def shake_hands(
    sock: socket.socket,
    protocol: WireProtocol,
    secret: Secret | None,
    *,
    listens: bool = False,
    timeout_s: float = TIMEOUT_S,
) -> None:
    """Do the handshake on a blocking socket within ``timeout_s``, also if the bytes arrive one by one. Raises
    NotTrusted, TimeoutError, or another OSError."""
    before = sock.gettimeout()
    end_s = time.monotonic() + timeout_s
    handshake = Handshake(protocol, secret, listens=listens)
    try:
        while True:
            if output := handshake.take_output():
                sock.sendall(output)
            if handshake.is_done:
                break
            if (left_s := end_s - time.monotonic()) <= 0:
                raise TimeoutError
            sock.settimeout(left_s)
            handshake.feed(sock.recv(handshake.missing))
    except TimeoutError:
        raise TimeoutError(f"no handshake within {timeout_s:g} s") from None
    except NotTrusted:
        with contextlib.suppress(OSError):  # the refusal says more
            sock.sendall(handshake.take_output())
        raise
    sock.settimeout(before)
