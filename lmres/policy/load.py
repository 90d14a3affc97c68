"""Load a policy from a YAML or TOML file, and expand the environment variables in its settings."""

import codecs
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
    text = read_text(path, what="policy")
    if not worker_config.is_worker_config(text, str(path)):
        policy = parse_policy(text, source=str(path))
        if policy.checkpoint.durable.directory is None:
            reject_folder_named_none(text, f"policy {path}: {DIRECTORY_FIELD}")
        return policy

    policy, notes = worker_config.translate(text, source=str(path))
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


def read_text(path: str | Path, *, what: str, max_bytes: int = MAX_BYTES, fallback_encoding: str | None = None) -> str:
    """Read a user-supplied text file, detecting whether it is UTF-8, UTF-16 or UTF-32.

    Args:
        path: The file to read. Variables are expanded as by ``local_path``.
        what: The kind of file for error messages, such as "policy".
        max_bytes: The maximum file size.
        fallback_encoding: The encoding for 8-bit text that is not valid UTF-8. If None, such text is rejected.

    Raises:
        ConfigError: If the file is unreadable, too large, an archive, or cannot be decoded.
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
    if data.startswith((b"PK\x03\x04", b"\xd0\xcf\x11\xe0", b"\x1f\x8b")):  # ZIP, OLE, gzip
        raise ConfigError(f"{what} {path}: found an archive or an office document; save it as plain text")

    encoding = _detect_encoding(data)
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        if fallback_encoding is None or encoding != "utf-8" or b"\0" in data or data.startswith(codecs.BOM_UTF16_LE):
            line = data.count(b"\n", 0, error.start) + 1
            raise ConfigError(f"{what} {path}: line {line} is not UTF-8; save the file as UTF-8") from error
        text = data.removeprefix(codecs.BOM_UTF8).decode(fallback_encoding, "backslashreplace")
    return text.lstrip("\ufeff").removesuffix("\x1a")  # strip the byte order mark and the Windows EOF marker


def _detect_encoding(data: bytes) -> str:
    """Detect the Unicode encoding from the byte order mark, or from the zero bytes of a leading ASCII character.

    This follows section 5.2 of the YAML 1.2 specification.
    """
    for encoding in ("utf-32-le", "utf-32-be", "utf-16-le", "utf-16-be"):
        char_bytes = len("a".encode(encoding))
        first_char = data[:char_bytes].decode(encoding, "replace")
        if len(data) > 2 and (first_char == "\ufeff" or "\0" < first_char < "\x7f"):
            return encoding
    return "utf-8"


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
