"""Create and read the shared secret of a run, which ``handshake`` uses to authenticate connections."""

import hmac
import os
import secrets
import stat
from dataclasses import dataclass, field
from pathlib import Path

from lmres.errors import ConfigError
from lmres.system.advice import option_names

MIN_SECRET_BYTES = 16
MAX_SECRET_BYTES = 4096
NO_SECRET = "none"
"""The value of ``secret_file`` for a run without a secret."""
NO_SECRET_WARNING = (
    "every process that reaches the ports of the run can join it, stop it, and read or replace its state"
)


@dataclass(frozen=True, slots=True)
class Secret:
    """The authentication key that all agents of a run read from their ``secret_file``."""

    key: bytes = field(repr=False)

    def digest(self, *parts: bytes) -> bytes:
        """Return the HMAC-SHA256 of the byte strings, each prefixed with its length."""
        message = b"".join(len(part).to_bytes(8, "big") + part for part in parts)
        return hmac.digest(self.key, message, "sha256")


def random_secret() -> Secret:
    return Secret(secrets.token_hex(32).encode())


def make_secret_advice() -> str:
    """Return the instruction to give a run a secret of the user's choice."""
    return f"run lmres secret FILE, copy the file to every host, and {option_names().add_conf('secret_file=FILE')}"


def read_secret(path: str | None, *, may_be_exposed: bool = False) -> Secret | None:
    """Load the secret from a file, or return None if ``path`` is None.

    Args:
        path: The file.
        may_be_exposed: Whether to accept a file of this user that other users can access.

    Raises:
        ConfigError: If the file is unreadable, accessible to other users, too short or too long.
    """
    if path is None:
        return None

    try:
        with open(path, "rb") as file:
            status = os.fstat(file.fileno())
            # Kubernetes makes a Secret readable by the pod's fsGroup, on a read-only mount where chmod fails.
            if os.fstatvfs(file.fileno()).f_flag & os.ST_RDONLY:
                allowed_bits = stat.S_IRGRP
            else:
                allowed_bits = 0
            key = file.read(MAX_SECRET_BYTES + 1).strip()
    except OSError as error:
        raise ConfigError(f"secret_file: {path} cannot be read: {error.strerror or error}") from error

    if may_be_exposed and status.st_uid == os.geteuid():
        allowed_bits = 0o077
    permissions = stat.S_IMODE(status.st_mode)
    if permissions & 0o077 & ~allowed_bits:
        raise ConfigError(
            f"secret_file: {path} is accessible to other users (mode {permissions:04o}); run: chmod 600 {path}"
        )
    if not MIN_SECRET_BYTES <= len(key) <= MAX_SECRET_BYTES:
        raise ConfigError(
            f"secret_file: {path} has {len(key)} bytes, expected {MIN_SECRET_BYTES} to {MAX_SECRET_BYTES};"
            " create a secret with: lmres secret FILE"
        )
    return Secret(key)


def make_secret(path: Path, secret: Secret | None = None) -> None:
    """Write a secret, by default a random one, to a new file. Raises ConfigError if it exists or cannot be written."""
    key = (secret or random_secret()).key
    try:
        with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            file.write(key + b"\n")
    except OSError as error:
        raise ConfigError(f"the secret cannot be written to {path}: {error.strerror or error}") from error
