"""The handshake that opens a connection to the store, a vault or an agent.

Both ends announce their protocol and version, and prove that they know the run's secret::

    client                                      server

    preamble, nonce C                       ──▶
                                            ◀── preamble, nonce L
    proof("connects", L, C)                 ──▶                             only with a secret
                                            ◀── proof("listens", L, C)

Rules:

1. The preamble has the same format in every version. It ends with an empty line, so a text service such as HTTP replies
   immediately, and the error message can quote that reply.
2. An end without a secret sends an all-zero nonce. Either both ends must have a secret, or neither.
3. The server replies before it rejects a different version or secret, so that both ends can report the reason. It
   answers a wrong proof with zeros, and does not answer an unrelated protocol at all.
4. A proof is an HMAC-SHA256 (RFC 2104) of both nonces and the preamble, so it cannot be replayed. Both ends
   also derive a session key from the nonces, with which the store encrypts its traffic.
5. A server may accept several secrets. The client proves first, so the server answers with the one that fits.
"""

import contextlib
import hmac
import os
import socket
import time
from collections.abc import Sequence
from dataclasses import dataclass

from lmres.errors import NotTrusted
from lmres.system.auth import Secret

TIMEOUT_S = 3.0
_FIELD_BYTES = 32  # size of a nonce or a proof
_ZEROS = bytes(_FIELD_BYTES)
_ADVICE = "Give every agent and command the same secret_file"


@dataclass(frozen=True, slots=True)
class WireProtocol:
    """The name and version of the protocol that a connection uses after the handshake.

    Increment ``version`` whenever an older peer would misinterpret the messages.
    """

    name: str
    version: int

    @property
    def magic(self) -> bytes:
        return f"LMRES-{self.name.upper()} ".encode()

    @property
    def preamble(self) -> bytes:
        return self.magic + b"%03d\r\n\r\n" % self.version


STORE = WireProtocol("store", 4)
PEERS = WireProtocol("peers", 2)
VAULT = WireProtocol("vault", 3)
PARTS = WireProtocol("parts", 2)
HEALING = WireProtocol("healing", 1)


class ForeignService(NotTrusted):
    """The peer did not send this protocol's preamble, so it is another service."""


class SecretMismatch(NotTrusted):
    """The peer speaks this protocol, but the two ends do not have the same secret."""


class Handshake:
    """The state machine for one end of a handshake. The caller performs all I/O and enforces the deadline.

    Send the result of ``take_output()`` at the start and after each ``feed()``, even one that raises. Repeat until
    ``is_done`` is true.

    Args:
        protocol: The protocol that both ends must use.
        secret: The run's secret, or None for an unauthenticated connection.
        is_server: Whether this end accepted the connection.
        other_secrets: Further secrets that a server accepts.

    Attributes:
        secret: After the handshake, the secret that both ends have proven.
    """

    def __init__(
        self, protocol: WireProtocol, secret: Secret | None, *, is_server: bool, other_secrets: Sequence[Secret] = ()
    ) -> None:
        self._protocol = protocol
        self.secret = secret
        self._other_secrets = other_secrets
        self._is_server = is_server
        self._nonce = _ZEROS if secret is None else os.urandom(_FIELD_BYTES)
        self._hello = protocol.preamble + self._nonce
        self._output = b"" if is_server else self._hello
        self._received = b""
        self._peer_nonce = b""
        self.missing_bytes = len(self._hello)
        """The number of bytes that can be received without reading past the handshake."""

    @property
    def is_done(self) -> bool:
        return not self.missing_bytes

    def session_key(self) -> Secret | None:
        """After the handshake, return a key that only the two ends of this connection have, if they have a secret."""
        return None if self.secret is None else Secret(self._proof(self.secret, b"session"))

    def take_output(self) -> bytes:
        """Return the bytes that must be sent to the peer, and clear the output buffer."""
        output = self._output
        self._output = b""
        return output

    def feed(self, data: bytes) -> bytes:
        """Process received bytes, and return any that follow the end of the handshake.

        Raises:
            NotTrusted: If the peer has a different protocol, version or secret.
            ConnectionError: If ``data`` is empty, which indicates the end of the stream.
        """
        if not data:
            raise ConnectionError("the other end closed the connection during the handshake")

        while data and self.missing_bytes:
            chunk = data[: self.missing_bytes]
            data = data[self.missing_bytes :]
            self._received += chunk
            if not self._peer_nonce:
                self._check_preamble()

            if len(chunk) < self.missing_bytes:
                self.missing_bytes -= len(chunk)
            elif self._peer_nonce:
                self._read_proof()
            else:
                self._read_hello()
        return data

    def _read_hello(self) -> None:
        """Process the peer's nonce, and let a client send its proof if the connection uses a secret."""
        self._peer_nonce = self._received[-_FIELD_BYTES:]
        self._received = b""
        if self._is_server:
            self._output += self._hello

        has_secret = self.secret is not None
        peer_has_secret = self._peer_nonce != _ZEROS
        if has_secret != peer_has_secret:
            end_without_secret = "the other end" if has_secret else "this process"
            raise SecretMismatch(f"only one end has a secret: {end_without_secret} was given no secret_file. {_ADVICE}")
        if self.secret is None:
            self.missing_bytes = 0
            return

        self.missing_bytes = _FIELD_BYTES
        if not self._is_server:
            self._output += self._proof(self.secret, b"connects")

    def _proof(self, secret: Secret, label: bytes) -> bytes:
        nonces = (self._nonce, self._peer_nonce) if self._is_server else (self._peer_nonce, self._nonce)
        return secret.digest(label, self._protocol.preamble, *nonces)

    def _check_preamble(self) -> None:
        """Validate the part of the peer's preamble that has arrived so far.

        An unrelated service is rejected at its first wrong byte, since it may never send more.
        """
        protocol = self._protocol
        magic = protocol.magic
        peer_preamble = self._received[: len(protocol.preamble)]
        if protocol.preamble.startswith(peer_preamble):
            return
        if peer_preamble.startswith(magic) and len(peer_preamble) < len(protocol.preamble):
            return  # the version is still incomplete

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
        assert self.secret is not None
        label = b"connects" if self._is_server else b"listens"
        for secret in (self.secret, *self._other_secrets):
            if hmac.compare_digest(self._received, self._proof(secret, label)):
                break
        else:
            if self._is_server:
                self._output += _ZEROS
            raise SecretMismatch(f"the other end has a different secret. {_ADVICE}")

        self.secret = secret
        if self._is_server:
            self._output += self._proof(secret, b"listens")
        self.missing_bytes = 0


def perform_handshake(
    sock: socket.socket,
    protocol: WireProtocol,
    secret: Secret | None,
    *,
    is_server: bool = False,
    timeout_s: float = TIMEOUT_S,
) -> Secret | None:
    """Perform the handshake on a blocking socket, and return its ``session_key``.

    Args:
        sock: The connected socket. Its timeout is restored on success.
        protocol: The protocol that both ends must use.
        secret: The run's secret, or None for an unauthenticated connection.
        is_server: Whether this end accepted the connection.
        timeout_s: The timeout for the whole handshake, even if the bytes arrive one at a time.

    Raises:
        NotTrusted: If the peer has a different protocol, version or secret.
        TimeoutError: If the handshake does not complete in time.
        OSError: If the connection fails.
    """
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
        with contextlib.suppress(OSError):  # NotTrusted is more informative than a send error
            sock.sendall(handshake.take_output())
        raise
    sock.settimeout(previous_timeout)
    return handshake.session_key()
