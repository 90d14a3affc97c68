"""Load the policy from its file."""

from __future__ import annotations

from pathlib import Path

from lmres.errors import ConfigError
from lmres.policy.schema import Policy, Quorum, parse_policy
from lmres.policy.strict_yaml import MAX_CHARS

MAX_BYTES = 4 * MAX_CHARS


def load_policy(path: str | Path | None) -> Policy:
    """Return the policy in this file, or the default policy without a path. Raises ConfigError."""
    return Policy() if path is None else parse_policy(read_text(path, what="policy"), source=str(path))


def read_text(path: str | Path, *, what: str) -> str:
    """Return the text of a small file. ``what`` it is, for messages. Raises ConfigError."""
    try:
        with Path(path).expanduser().open("rb") as file:
            # Limited, because the path may be a device or a checkpoint by mistake.
            data = file.read(MAX_BYTES + 1)
    except (OSError, ValueError, RuntimeError) as error:
        raise ConfigError(f"{what} {path}: can not be read ({error}); give the path of a readable file") from error
    if len(data) > MAX_BYTES:
        raise ConfigError(f"{what} {path}: found more than {MAX_BYTES} bytes; this is no {what} file")
    try:
        return data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise ConfigError(f"{what} {path}: line {line} is not UTF-8; save the file as UTF-8") from error


def unavailable(policy: Policy) -> str | None:
    """Return why agents of this version refuse a valid policy. None: they do not."""
    if policy.quorum.world == "dynamic" and policy.quorum.algorithm != Quorum().algorithm:
        return (
            f"quorum.algorithm: {policy.quorum.algorithm!r} is not available with world: dynamic. There the program"
            " chooses it: use LocalSGD or DiLoCo of lmres.quorum"
        )
    if policy.recovery.on_no_standby == "shrink" and policy.workers.resume == "exact":
        return (
            "recovery.on_no_standby: 'shrink' does not go with workers.resume: exact, because fewer nodes can not"
            " continue from the captured state; allowed: wait, fail"
        )
    return None
