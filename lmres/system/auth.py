"""The run's secret and its file. ``handshake`` has the proof that an end of a connection knows it."""

import hmac
import os
import secrets
import stat
from dataclasses import dataclass, field
from pathlib import Path

from lmres.errors import ConfigError

MIN_SECRET_BYTES = 16
MAX_SECRET_BYTES = 4096
NO_SECRET_WARNING = (
    "every process that reaches the ports of the run can join it, stop it, and read or replace its state"
)
MAKE_SECRET_ADVICE = "run lmres secret FILE, copy the file to every host, and add secret_file=FILE to --rdzv-conf"


@dataclass(frozen=True, slots=True)
class Secret:
    """What all agents of a run read from the same file."""

    key: bytes = field(repr=False)

    def digest(self, *parts: bytes) -> bytes:
        """Return the keyed digest of these parts."""
        message = b"".join(len(part).to_bytes(8, "big") + part for part in parts)
        return hmac.digest(self.key, message, "sha256")


def read_secret(path: str | None) -> Secret | None:
    """Read the secret, None without a path. Raises ConfigError if others could read the file too."""
    if path is None:
        return None

    try:
        with open(path, "rb") as file:
            mode = os.fstat(file.fileno()).st_mode
            # Kubernetes gives a Secret to the pod's fsGroup, on a mount on which no mode can be changed.
            if os.fstatvfs(file.fileno()).f_flag & os.ST_RDONLY:
                allowed_bits = stat.S_IRGRP
            else:
                allowed_bits = 0
            key = file.read(MAX_SECRET_BYTES + 1).strip()
    except OSError as error:
        raise ConfigError(f"secret_file: {path} cannot be read: {error.strerror or error}") from error

    permissions = stat.S_IMODE(mode)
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


def make_secret(path: Path) -> None:
    """Write a new random secret. Raises ConfigError if the file exists or can not be written."""
    try:
        with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
            file.write(secrets.token_hex(32) + "\n")
    except OSError as error:
        raise ConfigError(f"the secret cannot be written to {path}: {error.strerror or error}") from error
