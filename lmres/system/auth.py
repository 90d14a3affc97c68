"""The run's secret. Both ends of a connection prove that they know it, before anything else is sent.

::

    the end that connects                       the end that listens
                                            ◀── MAGIC, nonce L
    nonce C, proof("connects", L, C)        ──▶
                                            ◀── proof("listens", L, C)

A proof is a keyed digest (HMAC-SHA256, RFC 2104) of both nonces and of the connection's purpose. So a recorded one has
no effect. What follows on the connection is neither signed nor encrypted.
"""

from __future__ import annotations

import hmac
import os
import secrets
import socket
import stat
import time
from dataclasses import dataclass, field
from pathlib import Path

from lmres.errors import ConfigError, NotTrusted

MAGIC = b"LMRES-SECRET 01\n"
NONCE_BYTES = PROOF_BYTES = 32
CHALLENGE_BYTES = len(MAGIC) + NONCE_BYTES
ANSWER_BYTES = NONCE_BYTES + PROOF_BYTES
LEAST_BYTES, MOST_BYTES = 16, 4096
TIMEOUT_S = 3.0
STORE, NEIGHBOUR, VAULT, PARTS = "store", "neighbour", "vault", "parts"
"""The purposes of connections."""


@dataclass(frozen=True, slots=True)
class Secret:
    """What all agents of a run read from the same file."""

    key: bytes = field(repr=False)

    def digest(self, *parts: bytes) -> bytes:
        """Return the keyed digest of these parts."""
        text = b"".join(len(part).to_bytes(8, "big") + part for part in parts)
        return hmac.digest(self.key, text, "sha256")


class ChallengeAnswer:
    """The end that connects, after it has read ``CHALLENGE_BYTES``. Send ``sent``, then read ``PROOF_BYTES`` and give
    them to ``check``."""

    def __init__(self, secret: Secret, purpose: str, challenge: bytes) -> None:
        nonce = os.urandom(NONCE_BYTES)
        self.sent = nonce + secret.digest(b"connects", purpose.encode(), challenge, nonce)
        self._expected = secret.digest(b"listens", purpose.encode(), challenge, nonce)

    def check(self, proof: bytes) -> None:
        """Raise NotTrusted if the other end does not know the secret."""
        if not hmac.compare_digest(proof, self._expected):
            raise NotTrusted("the other end has another secret (secret_file)")


class Challenge:
    """The end that listens. Send ``sent``, then read ``ANSWER_BYTES`` and give them to ``check``."""

    def __init__(self, secret: Secret, purpose: str) -> None:
        self._secret, self._purpose = secret, purpose.encode()
        self.sent = MAGIC + os.urandom(NONCE_BYTES)

    def check(self, answer: bytes) -> bytes:
        """Return the proof to send. Raises NotTrusted."""
        nonce, proof = answer[:NONCE_BYTES], answer[NONCE_BYTES:]
        expected = self._secret.digest(b"connects", self._purpose, self.sent, nonce)
        if not hmac.compare_digest(proof, expected):
            raise NotTrusted("the other end does not know the secret of this run (secret_file)")
        return self._secret.digest(b"listens", self._purpose, self.sent, nonce)


def connect_with(secret: Secret | None, sock: socket.socket, purpose: str) -> None:
    """Prove to the end that listens that this one knows the secret, and check that it does too. Without a secret, do
    nothing. Raises NotTrusted and OSError."""
    if secret is None:
        return
    before, end_s = sock.gettimeout(), time.monotonic() + TIMEOUT_S
    try:
        challenge = _read(sock, CHALLENGE_BYTES, end_s)
    except TimeoutError:
        challenge = b""
    if not challenge.startswith(MAGIC):
        raise NotTrusted("the other end does not ask for the run's secret: it is frozen, or was given no secret_file")
    answer = ChallengeAnswer(secret, purpose, challenge)
    sock.sendall(answer.sent)
    answer.check(_read(sock, PROOF_BYTES, end_s))
    sock.settimeout(before)


def listen_with(secret: Secret | None, sock: socket.socket, purpose: str) -> None:
    """Check that the end that has connected knows the secret. Without a secret, do nothing. Raises NotTrusted and
    OSError."""
    if secret is None:
        return
    before, end_s = sock.gettimeout(), time.monotonic() + TIMEOUT_S
    challenge = Challenge(secret, purpose)
    sock.sendall(challenge.sent)
    sock.sendall(challenge.check(_read(sock, ANSWER_BYTES, end_s)))
    sock.settimeout(before)


def _read(sock: socket.socket, count: int, end_s: float) -> bytes:
    """Read so many bytes until ``end_s``, also if they arrive one by one. Raises TimeoutError."""
    data = b""
    while len(data) < count:
        left_s = end_s - time.monotonic()
        if left_s <= 0:
            raise TimeoutError("the other end does not answer in time")
        sock.settimeout(left_s)
        more = sock.recv(count - len(data))
        if not more:
            raise NotTrusted("the other end has closed the connection: its secret_file may differ")
        data += more
    return data


# -- the file ----------------------------------------------------------------------------------------------------------


def read_secret(path: str | None) -> Secret | None:
    """Read the secret, None without a path. Raises ConfigError if others could read the file too."""
    if path is None:
        return None
    try:
        with open(path, "rb") as file:
            mode = os.fstat(file.fileno()).st_mode
            key = file.read(MOST_BYTES + 1).strip()
    except OSError as error:
        raise ConfigError(f"secret_file: {path} can not be read: {error.strerror or error}") from error
    if stat.S_IMODE(mode) & 0o077:
        raise ConfigError(f"secret_file: {path} has the mode {stat.S_IMODE(mode):04o}; run: chmod 600 {path}")
    if not LEAST_BYTES <= len(key) <= MOST_BYTES:
        raise ConfigError(
            f"secret_file: {path} has {len(key)} bytes, allowed are {LEAST_BYTES} to {MOST_BYTES}; make one with:"
            " lmres secret FILE"
        )
    return Secret(key)


def make_secret(path: Path) -> None:
    """Write a new random secret. Raises ConfigError if the file exists or can not be written."""
    try:
        with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
            file.write(secrets.token_hex(32) + "\n")
    except OSError as error:
        raise ConfigError(f"the secret can not be written to {path}: {error.strerror or error}") from error
