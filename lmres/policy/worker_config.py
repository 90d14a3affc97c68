"""Translate LM Resiliency's TOML worker configuration into a policy.

Omitted fields get the policy's defaults. Fields without an lmres counterpart are accepted and listed in a note for the
user. Unknown fields are errors, as they are in LM Resiliency.
"""

import re
from typing import Any, Final, get_type_hints

import msgspec

from lmres.errors import ConfigError
from lmres.policy.messages import MAX_REPORTED, describe_allowed, format_value, suggest_name
from lmres.policy.schema import Policy
from lmres.policy.unicode_spaces import find_unicode_space
from lmres.system.formatting import pluralize

MAX_CHARS: Final = 64 * 1024
MAX_DOTS_PER_LINE: Final = 128
"""The TOML parser's time and memory grow with the square of a key's depth."""
_FOLDER = "checkpoint.disk_folder"
_FLUSH = "checkpoint.disk_flush_interval"
FIELD_MAPPING: Final = {
    "schema_version": ("schema_version",),
    "interval": ("checkpoint.interval_steps", "detection.corruption.interval_steps"),
    "enable_checkpoint": ("checkpoint.enabled",),
    "enable_detection": ("detection.enabled",),
    _FOLDER: ("checkpoint.durable.directory",),
    _FLUSH: ("checkpoint.durable.interval_steps",),
    "replay.straggler_min_slowdown_ratio": ("detection.straggler.slowdown",),
    "replay.straggler_confirmation_rounds": ("detection.straggler.windows",),
}
"""Maps each supported LM Resiliency field to the policy fields that it sets."""
_IGNORED_FIELD_GROUPS: Final = (
    (
        "checkpoint",
        "replication_jump replication_chunk_size skip_replication_if_hsdp",
        "snapshots are copied to other failure domains, and replicas count as copies",
    ),
    ("checkpoint", "run_id", "checkpoints belong to the run id of the command"),
    ("checkpoint", "verify_integrity", "snapshots and checkpoints are always verified when they are read"),
    ("checkpoint", "pin_memory", "host memory for copies from a GPU is pinned whenever possible"),
    (
        "replay",
        "layer_index rotate_layers broadcast_src deterministic synchronize_rng capture_inputs_by_value scale_factors "
        "compare_parameter_state embedding_check_interval hidden_check_interval output_check_interval "
        "optimizer_check_interval",
        "the modules are replayed in turn, and every snapshot is compared",
    ),
    (
        "replay",
        "straggler_min_slowdown_ms enable_temporal temporal_window_size temporal_min_samples temporal_slowdown_ratio "
        "temporal_threshold_sigma dataloader_latency_threshold_s dataloader_min_slowdown_ratio "
        "dataloader_confirmation_rounds",
        "each rank's speed is compared with its peers, as configured by detection.straggler",
    ),
    (
        "replay",
        "hang_stall_threshold_s hang_confirmation_interval_s hang_state_dir hang_master_addr hang_master_port "
        "checkpoint_io_latency_threshold_s checkpoint_io_min_slowdown_ratio checkpoint_io_confirmation_rounds",
        "the agents find hangs and restart the workers, after detection.hang_timeout_s",
    ),
)
IGNORED_FIELDS: Final = {
    f"{table}.{name}": how for table, names, how in _IGNORED_FIELD_GROUPS for name in names.split()
}
"""Maps each LM Resiliency field without a counterpart to a description of what lmres does instead."""
_TABLES: Final = ("checkpoint", "replay")


def is_worker_config(data: bytes, name: str) -> bool:
    """Return whether a file is an LM Resiliency TOML configuration rather than a YAML policy.

    The syntax of the ``schema_version`` entry decides. Without that entry, the extension of the file name decides.
    """
    if re.search(rb"""^(\xef\xbb\xbf)?[ \t]*["']?schema_version["']?[ \t]*=""", data, re.MULTILINE):
        return True
    return name.lower().endswith(".toml") and not re.search(rb"""schema_version["']?\s*:""", data)


def translate(text: str, *, source: str) -> tuple[Policy, list[str]]:
    """Convert an LM Resiliency TOML configuration to a policy.

    Args:
        text: The contents of the TOML file.
        source: The name of the file in error messages.

    Returns:
        The policy, and notes for the user about settings that lmres ignores or treats differently.

    Raises:
        ConfigError: If the text is not valid TOML, or has unknown or invalid fields.
    """
    text = re.sub(r"\r\n?", "\n", text)
    _check_size(text, source)
    if space := find_unicode_space(text):
        line, problem = space
        raise ConfigError(f"policy {source}: line {line}: {problem}")
    try:
        document = msgspec.toml.decode(text)
    except (ValueError, RecursionError, msgspec.DecodeError) as error:
        raise ConfigError(f"policy {source}: not TOML: {error}; fix {_quote_line(text, error)}") from error

    settings: dict[str, Any] = {}
    for name, value in document.items():
        if name in _TABLES and isinstance(value, dict):
            settings |= {f"{name}.{key}": item for key, item in value.items()}
        else:
            settings[name] = value

    _validate(settings, source)
    notes = _describe_ignored_fields(settings)
    notes += _normalize_durable_settings(settings)
    return _build_policy(settings), notes


def _quote_line(text: str, error: Exception) -> str:
    """Return the line of a syntax error, because the parser's message does not show what it has found there."""
    position = re.search(r"at line (\d+)", str(error))
    return format_value(text.split("\n")[int(position[1]) - 1]) if position else "the syntax error"


def _check_size(text: str, source: str) -> None:
    if len(text) > MAX_CHARS:
        raise ConfigError(f"policy {source}: found {len(text)} characters; allowed in TOML: at most {MAX_CHARS}")
    for number, line in enumerate(text.split("\n"), 1):
        if line.count(".") > MAX_DOTS_PER_LINE and not line.lstrip().startswith("#"):
            raise ConfigError(
                f"policy {source}: line {number}: found {line.count('.')} dots; allowed: at most {MAX_DOTS_PER_LINE}. "
                "No field is nested in more than one table"
            )


def _validate(settings: dict[str, Any], source: str) -> None:
    problems = []
    if "schema_version" not in settings:
        problems.append("schema_version: missing; add 'schema_version = 1' above the first table")
    for name, value in settings.items():
        if problem := _validate_field(name, value, suggests=len(problems) < MAX_REPORTED):
            problems.append(problem)

    if problems:
        heading = f"policy {source}: {pluralize(len(problems), 'problem')}"
        raise ConfigError("\n  ".join([heading, *problems[:MAX_REPORTED]]))


def _describe_ignored_fields(settings: dict[str, Any]) -> list[str]:
    names_by_reason: dict[str, list[str]] = {}
    for name in settings:
        if name in IGNORED_FIELDS:
            names_by_reason.setdefault(IGNORED_FIELDS[name], []).append(name)
    return [f"no counterpart for {', '.join(names)}: {reason}" for reason, names in names_by_reason.items()]


def _build_policy(settings: dict[str, Any]) -> Policy:
    tree: dict[str, Any] = {}
    for name, value in settings.items():
        for path in FIELD_MAPPING.get(name, ()):
            *section_names, field_name = path.split(".")
            section = tree
            for section_name in section_names:
                section = section.setdefault(section_name, {})
            section[field_name] = value

    if _FLUSH in settings:
        tree["checkpoint"]["durable"]["interval_s"] = None
    return msgspec.convert(tree, Policy)


def _validate_field(name: str, value: object, *, suggests: bool) -> str | None:
    """Return an error message if the TOML field is unknown or has an invalid value, else None."""
    if name in IGNORED_FIELDS or (name == _FLUSH and type(value) is int and value == 0):
        return None
    if name in _TABLES:
        return f"{name}: found {format_value(value)}; allowed: a table, [{name}]"
    if name == "adapter":  # ignoring the adapter could silently lose part of the program's state
        return (
            f"adapter: found {format_value(value)}, but LM Resiliency adapters are not compatible with lmres. "
            "Remove the line, since most programs need no adapter, or name an lmres adapter in a YAML policy"
        )
    if name not in FIELD_MAPPING:
        hint = suggest_name(name, [*FIELD_MAPPING, *IGNORED_FIELDS]) if suggests else ""
        return f"{format_value(name)}: unknown field with value {format_value(value)}; {hint}"

    field_type: type = Policy
    for field_name in FIELD_MAPPING[name][-1].split("."):
        field_type = get_type_hints(field_type, include_extras=True)[field_name]
    try:
        msgspec.convert(value, field_type)
    except msgspec.ValidationError:
        schema = msgspec.json.schema(field_type)
        options = schema.get("anyOf", [schema])
        expected = describe_allowed(next(option for option in options if option.get("type") != "null"))
        if name == _FLUSH:
            expected = f"0, or {expected}"
        return f"{name}: found {format_value(value)}; allowed: {expected}"
    return None


def _normalize_durable_settings(settings: dict[str, Any]) -> list[str]:
    """Adjust or remove the checkpoint folder and interval in ``settings``, and return notes for the user.

    LM Resiliency writes to each host's local disk, by default to ``./checkpoints``. lmres needs a folder that all hosts
    share, so it assumes no default.
    """
    if settings.get(_FLUSH) == 0 or settings.get("enable_checkpoint") is False:
        settings.pop(_FLUSH, None)
        settings.pop(_FOLDER, None)
        return []
    if _FOLDER not in settings:
        settings.pop(_FLUSH, None)
        return [f"the state is kept in memory only; for files, set {_FOLDER} to a folder that all hosts share"]
    if _FLUSH in settings:  # checkpoints are written from snapshots, so they cannot be more frequent
        settings[_FLUSH] = max(settings[_FLUSH], settings.get("interval", 1))
    return [f"all hosts must share {_FOLDER}"]
