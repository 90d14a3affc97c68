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

    def __init__(self, protocol: WireProtocol, secret: Secret | None, *, is_server: bool) -> None:
        self._protocol = protocol
        self._secret = secret
        self._is_server = is_server
        self._nonce = _ZEROS if secret is None else os.urandom(_FIELD_BYTES)
        self._hello = protocol.preamble + self._nonce
        self._output = b"" if is_server else self._hello
        self._received = b""
        # both are known after the other end's hello
        self._proof = b""
        self._expected_proof = b""
        self.missing_bytes = len(self._hello)
        """How many bytes can be read without reading past the handshake."""

    @property
    def is_done(self) -> bool:
        return not self.missing_bytes

    def take_output(self) -> bytes:
        output = self._output
        self._output = b""
        return output

    def feed(self, data: bytes) -> bytes:
        """Take what was read, and return the bytes that follow the handshake. Raises NotTrusted, and ConnectionError
        if ``data`` is empty, which is the end of the stream."""
        if not data:
            raise ConnectionError("the other end closed the connection during the handshake")

        while data and self.missing_bytes:
            chunk = data[: self.missing_bytes]
            data = data[self.missing_bytes :]
            self._received += chunk
            if not self._expected_proof:
                self._check_preamble()

            if len(chunk) < self.missing_bytes:
                self.missing_bytes -= len(chunk)
            elif self._expected_proof:
                self._read_proof()
            else:
                self._read_hello()
        return data

    def _read_hello(self) -> None:
        peer_nonce = self._received[-_FIELD_BYTES:]
        self._received = b""
        if self._is_server:
            self._output += self._hello

        has_secret = self._secret is not None
        peer_has_secret = peer_nonce != _ZEROS
        if has_secret != peer_has_secret:
            end_without_secret = "the other end" if has_secret else "this process"
            raise NotTrusted(f"only one end has a secret: {end_without_secret} was given no secret_file. {_ADVICE}")
        if self._secret is None:
            self.missing_bytes = 0
            return

        self.missing_bytes = _FIELD_BYTES
        preamble = self._protocol.preamble
        if self._is_server:
            self._proof = self._secret.digest(b"listens", preamble, self._nonce, peer_nonce)
            self._expected_proof = self._secret.digest(b"connects", preamble, self._nonce, peer_nonce)
        else:
            self._proof = self._secret.digest(b"connects", preamble, peer_nonce, self._nonce)
            self._expected_proof = self._secret.digest(b"listens", preamble, peer_nonce, self._nonce)
            self._output += self._proof

    def _check_preamble(self) -> None:
        """Refuse a foreign service at its first wrong byte, since it may send no more."""
        protocol = self._protocol
        magic = protocol.magic
        peer_preamble = self._received[: len(protocol.preamble)]
        if protocol.preamble.startswith(peer_preamble):
            return
        if peer_preamble.startswith(magic) and len(peer_preamble) < len(
            protocol.preamble
        ):  # the version is still incomplete
            return

        digits = peer_preamble.removeprefix(magic).removesuffix(b"\r\n\r\n")
        if not (len(digits) == 3 and digits.isdigit() and peer_preamble.startswith(magic)):
            verb = "sent" if self._is_server else "replied"
            raise ForeignService(f"the peer {verb} {self._received!r}, expected {protocol.preamble!r}")

        if self._is_server:
            self._output += protocol.preamble
        raise NotTrusted(
            f"the other end speaks version {int(digits)} of the {protocol.name} protocol, but this host speaks version "
            f"{protocol.version}: install the same version of lmres on every host"
        )

    def _read_proof(self) -> None:
        is_valid = hmac.compare_digest(self._received, self._expected_proof)
        if self._is_server:
            self._output += self._proof if is_valid else _ZEROS
        if not is_valid:
            raise NotTrusted(f"the other end has a different secret. {_ADVICE}")
        self.missing_bytes = 0


def perform_handshake(
    sock: socket.socket,
    protocol: WireProtocol,
    secret: Secret | None,
    *,
    is_server: bool = False,
    timeout_s: float = TIMEOUT_S,
) -> None:
    """Do the handshake on a blocking socket within ``timeout_s``, also if the bytes arrive one by one. Raises
    NotTrusted, TimeoutError, or another OSError."""
    previous_timeout = sock.gettimeout()
    deadline_s = time.monotonic() + timeout_s
    handshake = Handshake(protocol, secret, is_server=is_server)
    try:
        while True:
            if output := handshake.take_output():
                sock.sendall(output)
            if handshake.is_done:
                break

            remaining_s = deadline_s - time.monotonic()
            if remaining_s <= 0:
                raise TimeoutError
            sock.settimeout(remaining_s)
            handshake.feed(sock.recv(handshake.missing_bytes))
    except TimeoutError:
        raise TimeoutError(f"no handshake within {timeout_s:g} s") from None
    except NotTrusted:
        with contextlib.suppress(OSError):  # the refusal says more
            sock.sendall(handshake.take_output())
        raise
    sock.settimeout(previous_timeout)
