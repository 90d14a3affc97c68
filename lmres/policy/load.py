"""Load a policy from a YAML or TOML file, and expand the environment variables in its settings."""

import os
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from lmres.errors import ConfigError
from lmres.migrations.locations import reject_folder_named_none
from lmres.policy import webhook_url, worker_config
from lmres.policy.paths import escape_dollars, local_path, path_or_url
from lmres.policy.schema import Policy, Quorum, parse_policy
from lmres.system import storage_url

MAX_BYTES = 1 << 20
DIRECTORY_FIELD = "checkpoint.durable.directory"


def load_policy(path: str | Path | None, on_note: Callable[[str], None] | None = None) -> Policy:
    """Load and validate a policy for a run on this host, expanding variables in the checkpoint directory.

    Args:
        path: The policy file, or None for the default policy.
        on_note: Called with each note for the user from translating an LM Resiliency TOML file.

    Raises:
        ConfigError: If the file is unreadable or invalid, or a variable cannot be expanded.
    """
    policy = read_policy(path, on_note)
    resolve_webhook(policy)  # only validate: the expanded URL is a secret and must stay out of the policy
    return expand_variables(policy, source=f"policy {path}")


def read_policy(path: str | Path | None, on_note: Callable[[str], None] | None = None) -> Policy:
    """Read and validate a policy file without expanding the environment variables in its settings.

    Args:
        path: The policy file, or None for the default policy.
        on_note: Called with each note for the user from translating an LM Resiliency TOML file.

    Raises:
        ConfigError: If the file is unreadable or invalid.
    """
    if path is None:
        return Policy()
    data = read_bytes(path, what="policy")
    if not worker_config.is_worker_config(data, str(path)):
        policy = parse_policy(data, source=str(path))
        if policy.checkpoint.durable.directory is None:
            from lmres.policy.yaml_nodes import decode  # not at the top, because most commands parse no YAML

            reject_folder_named_none(decode(data), f"policy {path}: {DIRECTORY_FIELD}")
        return policy

    policy, notes = worker_config.translate(decode_utf8(data, source=f"policy {path}"), source=str(path))
    if on_note is not None:
        for message in notes:
            on_note(message)
    return policy


def expand_variables(policy: Policy, *, source: str) -> Policy:
    """Return the policy with the environment variables in its checkpoint directory expanded.

    Agents compare their expanded policies. A variable that differs between hosts, such as the path of a local disk, is
    therefore detected before a checkpoint is scattered over several folders. A relative path stays relative, and a
    leading ``~`` is kept if the path has no variable.

    Args:
        policy: The policy as returned by ``read_policy``.
        source: The name of the policy in error messages.

    Raises:
        ConfigError: If a variable is unset or empty, or the directory is invalid.
    """
    durable = policy.checkpoint.durable
    if durable.directory is None:
        return policy
    path = path_or_url(durable.directory, what=f"{source}: {DIRECTORY_FIELD}")
    if durable.directory.startswith("~") and "$" not in durable.directory:
        return policy

    durable = replace(durable, directory=escape_dollars(path))
    return replace(policy, checkpoint=replace(policy.checkpoint, durable=durable))


def read_bytes(path: str | Path, *, what: str, max_bytes: int = MAX_BYTES) -> bytes:
    """Read a user-supplied file.

    Args:
        path: The file to read. Variables are expanded as by ``local_path``.
        what: The kind of file for error messages, such as "policy".
        max_bytes: The maximum file size.

    Raises:
        ConfigError: If the file is unreadable or too large.
    """
    try:
        with Path(local_path(path, what=what, to_read=True)).open("rb") as file:
            # Limit the read, because the path may point to a device or a checkpoint by mistake.
            data = file.read(max_bytes + 1)
    except (OSError, ValueError) as error:
        raise ConfigError(f"{what} {path}: cannot be read ({error}); give the path of a readable file") from error

    if len(data) > max_bytes:
        raise ConfigError(
            f"{what} {path}: found more than {max_bytes} bytes, too large for a {what} file; check the path"
        )
    return data


def decode_utf8(data: bytes, *, source: str) -> str:
    """Return the text of a file, without a byte order mark. Raises ConfigError, which names ``source``."""
    try:
        return data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise ConfigError(f"{source}: line {line} is not UTF-8; save the file as plain text in UTF-8") from error


def unsupported_reason(policy: Policy) -> str | None:
    """Return why this installation cannot run an otherwise valid policy, or None if it can."""
    if policy.quorum.world == "dynamic" and policy.quorum.algorithm != Quorum().algorithm:
        return (
            f"quorum.algorithm: {policy.quorum.algorithm!r} is not available with world: dynamic; remove the setting,"
            " and use LocalSGD or DiLoCo from lmres.quorum in the training program"
        )
    if policy.recovery.on_no_standby == "shrink" and policy.recovery.accept == "exact":
        return (
            "recovery.on_no_standby: 'shrink' is incompatible with recovery.accept: exact, because a run cannot"
            " resume exactly on fewer nodes; allowed: wait, fail"
        )
    if policy.mode == "quorum" and policy.workers.resume == "declared":
        return (
            "workers.resume: 'declared' is not available with mode: quorum, where a replica heals with the variables of"
            " another one; use auto, or declare the state with lmres.quorum.Manager and quorum.world: dynamic"
        )
    directory = policy.checkpoint.durable.directory or ""
    if storage_url.is_url(directory) and (missing := storage_url.missing_backend_message(directory)):
        return f"{DIRECTORY_FIELD}: {missing}"
    return None


def resolve_webhook(policy: Policy) -> str | None:
    """Return the ``observe.webhook`` URL with environment variables expanded, or None if no webhook is set.

    Raises:
        ConfigError: If a variable is unset, or the result is not an HTTP or HTTPS URL.
    """
    if policy.observe.webhook is None:
        return None
    url = os.path.expandvars(policy.observe.webhook).strip()
    if not webhook_url.is_url(url) or webhook_url.VARIABLE.search(url):
        raise ConfigError(
            f"observe.webhook: {webhook_url.redact(policy.observe.webhook)} does not expand to an http or https URL "
            "on this host (the value is not shown, since it may be secret); set the environment variable, "
            "or write %24 for a literal $"
        )
    return url
