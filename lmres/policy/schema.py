"""The policy schema: an immutable tree of settings that controls how a run is protected and reacts to failures.

All agents of a run must have the same policy, or they would reach different decisions from the same evidence. Each
agent therefore reads its policy file once at startup and compares its digest with the run's. On a mismatch, the error
lists the fields that differ. Unknown fields are errors, because an ignored typo could silently disable a protection.

Each field is declared once: its type carries the limits, and ``setting`` provides the default and the description.
``lmres.policy.strict_yaml`` parses files according to these declarations, and msgspec derives the JSON Schema from
them. The sections' docstrings also appear in the generated policy reference. All numbers are bounded, which excludes
infinity and NaN. Durations are measured with the local monotonic clock.
"""

# ruff: noqa: RUF009 - ``setting`` returns a dataclass field, so calling it in a default is safe.

from __future__ import annotations

import hashlib
import ipaddress
import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, fields
from typing import Annotated, Any, Final, Literal, TypeAlias

import msgspec
from msgspec import Meta

from lmres.policy import webhook_url
from lmres.policy.health_checks import DEFAULT_CHECKS, HealthCheckName
from lmres.policy.messages import format_value
from lmres.policy.schema_version import SCHEMA_VERSION
from lmres.policy.section import Section, dotted_fields
from lmres.policy.values import with_text_forms

_DEFAULT_HEARTBEAT_S: Final = 0.5
_HEARTBEATS_PER_S: Final = 1024
"""The rate of all heartbeats of a large run with the default interval. It takes about 0.4 cores of the store."""
_FULL_HEARTBEAT_TIMEOUT_S: Final = 15.0
MIN_HEARTBEATS_PER_TIMEOUT: Final = 3
"""With fewer heartbeats per timeout, one lost packet plus one delayed thread would look like a dead node."""

Auto: TypeAlias = Literal["auto"]
AUTO: Final[Auto] = "auto"

MAX_SECONDS: Final = 1e8
Seconds: TypeAlias = Annotated[float, Meta(ge=0, le=MAX_SECONDS)]
Count: TypeAlias = Annotated[int, Meta(ge=1, le=2**31 - 1)]
Fraction: TypeAlias = Annotated[float, Meta(gt=0, lt=1)]
Line: TypeAlias = Annotated[str, Meta(min_length=1, max_length=4096, pattern=r"^(?![\s\S]*[\x00-\x1f\x7f])")]
"""A non-empty string without control characters."""
_INTERFACE = r" *=?[A-Za-z][\w.@-]{0,14} *"
_DOTTED = r"[^\W\d]\w*(\.[^\W\d]\w*)*"
ClassPath: TypeAlias = Annotated[
    str, Meta(max_length=4096, pattern=rf"^{_DOTTED}:{_DOTTED}$(?!\n)", examples=["package.module:Class"])
]

Reaction: TypeAlias = Literal["report", "replace"]
Intervention: TypeAlias = Literal[
    "breakpoints",
    "build_locks",
    "deferred_reads",
    "fast_connect",
    "group_timeouts",
    "leftovers",
    "lightning_loggers",
    "peer_errors",
    "pinned_tracebacks",
    "precompiled_headers",
    "repeated_file_ops",
    "signal_deferral",
    "tensorboard",
    "trackers",
]


def setting(default: object, text: str, *, is_secret: bool = False) -> Any:
    """Declare a policy field.

    Args:
        default: The default value.
        text: The description for the JSON Schema and the policy reference.
        is_secret: Whether to omit the field from ``repr``.

    Returns:
        A dataclass field. It is typed as Any, so that type checkers use the field's annotation.
    """
    return field(default=default, repr=not is_secret, metadata={"description": text})


@dataclass(frozen=True, slots=True, kw_only=True)
class HeartbeatPolicy(Section):
    """Detection of lost agents."""

    interval_s: Annotated[float, Meta(ge=0.01, le=MAX_SECONDS)] = setting(
        _DEFAULT_HEARTBEAT_S,
        "Time between two heartbeats of an agent. The default grows in runs with more than 512 nodes; any other value"
        " is used as it is.",
    )
    timeout_s: Annotated[float, Meta(ge=0.03, le=MAX_SECONDS)] | Auto = setting(
        AUTO,
        "Time after which a silent host whose connections are open counts as lost; at least 3 * interval_s. auto: 15 s,"
        " or as little as 7 s if a snapshot is safe and a standby is ready, and 5 s for a replica in quorum mode.",
    )

    @property
    def full_timeout_s(self) -> float:
        """The timeout that applies unless ``auto`` shortens it."""
        return _FULL_HEARTBEAT_TIMEOUT_S if self.timeout_s == "auto" else self.timeout_s

    def interval_for(self, nodes: int) -> float:
        """Return the seconds between two heartbeats in a run with this many active nodes."""
        if self.interval_s != _DEFAULT_HEARTBEAT_S:
            return self.interval_s
        wanted_s = max(_DEFAULT_HEARTBEAT_S, nodes / _HEARTBEATS_PER_S)
        return min(wanted_s, self.full_timeout_s / MIN_HEARTBEATS_PER_TIMEOUT)

    def problems(self) -> Iterator[tuple[str, str]]:
        min_timeout_s = MIN_HEARTBEATS_PER_TIMEOUT * self.interval_s
        # Allow for rounding: 3 * 0.1 is 0.30000000000000004, but a timeout of 0.3 must be accepted.
        if self.full_timeout_s < min_timeout_s * (1 - 1e-9):
            yield (
                "timeout_s",
                f"found {self.full_timeout_s:g} with interval_s {self.interval_s:g}; allowed: at least "
                f"{MIN_HEARTBEATS_PER_TIMEOUT} * interval_s = {min_timeout_s:g}, so that one late heartbeat "
                f"does not look like a dead node; raise timeout_s or lower interval_s",
            )


@dataclass(frozen=True, slots=True, kw_only=True)
class Workers(Section):
    """Worker processes."""

    stop_grace_s: Seconds = setting(
        5.0, "Usual time from SIGTERM to SIGKILL for a worker. The --shutdown-timeout of torchrun overrides it."
    )
    save_grace_s: Seconds = setting(
        60.0,
        "How long a restart waits for a worker that is writing the program's own checkpoint, or handling the error"
        " about a dead peer.",
    )
    warm: bool = setting(
        True, "If possible, fork restarted workers from a process that has already imported what the program needs."
    )
    preload: bool = setting(
        False,
        "Fork the first workers too. Requires warm, and a program that sets no environment variables before it"
        " imports torch.",
    )
    code: Literal["pinned", "disk"] = setting(
        "pinned",
        "Which version of the program's files a recovery uses. pinned: the version that the job runs; disk: the files"
        " as they are at the restart.",
    )
    disable: tuple[Intervention, ...] = setting(
        (), "Optional patches to turn off, by the names that lmres doctor --patches shows."
    )
    resume: Literal["auto", "declared"] = setting(
        "auto",
        "auto: seek to the saved position in the training loop, unless the program calls session.restore and"
        " session.end_step; declared: the program must make these calls, and the code that resumes unchanged programs"
        " is never loaded (restart mode only).",
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class Durable(Section):
    """Checkpoints in files."""

    directory: Line | None = setting(
        None, "Checkpoint directory, best shared by all hosts, or a URL such as s3://bucket/folder; null: none."
    )
    interval_steps: Count | None = setting(None, "Optimizer steps between two durable checkpoints; null: by time only.")
    interval_s: Annotated[float, Meta(gt=0, le=MAX_SECONDS)] | None = setting(
        600.0,
        "Time between two durable checkpoints. If you set only interval_steps, this default is off. If you set both,"
        " whichever comes first applies. null: by steps only.",
    )
    keep: Count = setting(
        2, "Number of newest durable checkpoints to keep. Some older ones stay too, such as for corruption checks."
    )
    keep_every: Count | None = setting(
        None, "Write a checkpoint at every multiple of this many steps, and never prune it; null: none."
    )

    @classmethod
    def implied(cls, given: Mapping[str, object]) -> Mapping[str, object]:
        """Disable the default time interval if the user has set ``interval_steps``."""
        if given.get("interval_steps") is None:
            return {}
        return {"interval_s": None}


def _is_network(text: str) -> bool:
    """Return whether ``text`` is an interface name, name prefix or subnet that ``system.networks`` can look up.

    A plain IP address is rejected, because it would match only one host.
    """
    try:
        if "/" not in text:
            return re.fullmatch(_INTERFACE, text) is not None
        ipaddress.ip_network(text.strip(), strict=False)
    except ValueError:
        return False
    return True


@dataclass(frozen=True, slots=True, kw_only=True)
class Checkpoint(Section):
    """Snapshots in host memory, and durable checkpoints in files."""

    enabled: bool = setting(True, "Keep snapshots of the training state in host memory.")
    interval_steps: Count | Auto = setting(
        AUTO,
        "Optimizer steps between two snapshots; auto: derived from the cost of a snapshot and the run's failure rate,"
        " aiming at overhead_budget.",
    )
    max_interval_s: Annotated[float, Meta(gt=0, le=MAX_SECONDS)] | None = setting(
        None, "Limit on the snapshot interval in training time, which overrides overhead_budget; null: no limit."
    )
    overhead_budget: Fraction | Auto = setting(
        AUTO,
        "Target fraction of the training time for snapshots and replay; auto: 0.01, which snapshots exceed as needed"
        " while the last ten minutes had two faults. lmres status -v shows the total, which includes monitoring.",
    )
    replicas: Annotated[int, Meta(ge=1, le=64)] = setting(
        2, "Wanted copies of each snapshot, including the host's own; in different failure domains if possible."
    )
    memory_limit_fraction: Fraction = setting(0.5, "Fraction of the host's available memory that snapshots may use.")
    max_copy_gbps: Annotated[float, Meta(ge=0.01, le=1e6)] | None = setting(
        None, "Bandwidth in Gb/s that a host may use to send snapshot copies during training; null: no limit."
    )
    copy_network: Line | None = setting(
        None,
        "Comma-separated interfaces or subnets for snapshot transfers, such as ib,10.1.0.0/16; null: chosen by"
        " measurement.",
    )
    durable: Durable = Durable()

    @property
    def budget(self) -> float:
        """``overhead_budget`` as a number."""
        return 0.01 if self.overhead_budget == AUTO else self.overhead_budget

    def problems(self) -> Iterator[tuple[str, str]]:
        if self.copy_network is not None and not all(map(_is_network, self.copy_network.split(","))):
            allowed = "a comma-separated list of interface names, name prefixes and subnets, such as ib,10.1.0.0/16"
            yield "copy_network", f"found {format_value(self.copy_network)}; allowed: {allowed}"

        snapshot_steps = self.interval_steps
        durable_steps = self.durable.interval_steps
        if self.durable.directory is None or snapshot_steps == AUTO or durable_steps is None:
            return
        if durable_steps < snapshot_steps:
            yield (
                "durable.interval_steps",
                f"found {durable_steps}; allowed: at least checkpoint.interval_steps = "
                f"{snapshot_steps}, because a durable checkpoint is written from an in-memory snapshot",
            )


@dataclass(frozen=True, slots=True, kw_only=True)
class Straggler(Section):
    """Ranks that are slower than their peers."""

    slowdown: Annotated[float, Meta(gt=1, le=1e6)] = setting(
        1.5, "How many times slower than its peers a rank must be to count as a straggler."
    )
    windows: Count = setting(3, "Consecutive time windows in which a rank must be slow to count as a straggler.")
    action: Reaction = setting("report", "Report the rank only, or replace its node if possible.")


@dataclass(frozen=True, slots=True, kw_only=True)
class Corruption(Section):
    """Wrong results or flipped bits that raise no error."""

    interval_steps: Count = setting(10, "Minimum number of steps between two replays.")
    replay: bool = setting(True, "Periodically recompute a module of the model, and compare the results between ranks.")
    action: Reaction = setting("replace", "Report the rank only, or recover, and replace its node if possible.")


@dataclass(frozen=True, slots=True, kw_only=True)
class HealthPolicy(Section):
    """Health checks of hosts."""

    interval_s: Annotated[float, Meta(ge=0.1, le=MAX_SECONDS)] = setting(
        5.0, "Time between two health checks of a host."
    )
    checks: tuple[HealthCheckName, ...] = setting(DEFAULT_CHECKS, "Built-in checks to run.")
    command: Line | None = setting(
        None, "Shell command to run as a health check; an exit code other than 0, 126 or 127 marks the host unhealthy."
    )

    def problems(self) -> Iterator[tuple[str, str]]:
        if len(set(self.checks)) < len(self.checks):
            yield "checks", f"found {format_value(list(self.checks))}; allowed: each check at most once"


@dataclass(frozen=True, slots=True, kw_only=True)
class Detection(Section):
    """Detection of failures that do not crash a worker."""

    enabled: bool = setting(True, "Look for hangs, stragglers, corruption and unhealthy hosts.")
    action: Literal["act", "report"] = setting(
        "act",
        "report: hangs, stragglers, corruption, unhealthy hosts, NaN and loss spikes are only reported, except in the"
        " trial of an update. Crashes and lost hosts are still recovered.",
    )
    hang_timeout_s: Annotated[float, Meta(ge=0.1, le=MAX_SECONDS)] | Auto = setting(
        AUTO,
        "Time without progress that counts as a hang during training; auto: adapts to the program.",
    )
    record_collectives: Literal["sampled", "always"] = setting(
        "sampled",
        "When each collective is recorded in Python, which slows a step down. sampled: only in some steps.",
    )
    straggler: Straggler = Straggler()
    corruption: Corruption = Corruption()
    health: HealthPolicy = HealthPolicy()


@dataclass(frozen=True, slots=True, kw_only=True)
class Recovery(Section):
    """How the run responds to failures."""

    accept: Literal["equivalent", "exact", "any"] = setting(
        "equivalent",
        "Which differences a resume may have. equivalent: those that cannot bias the training; exact: none (restart"
        " mode only); any: also an incomplete state, or a host with other data.",
    )
    ignore: tuple[str, ...] = setting(
        (),
        "Variables whose state a resume may lose, by the names that the log gives them. A name covers the variable's"
        " attributes and items too.",
    )
    evidence_window_s: Seconds = setting(0.5, "Longest wait for further fault reports before a recovery is planned.")
    node_strikes: Count = setting(2, "Crashes and hangs blamed on one node after which a standby replaces it.")
    strikes_window_s: Annotated[float, Meta(ge=1, le=MAX_SECONDS)] = setting(
        3600.0, "Time after which a crash or hang no longer counts for node_strikes."
    )
    no_progress_limit: Count = setting(
        3,
        "Identical failures of the program without a new step that end the run. The limit is higher for failures from"
        " outside, such as a killed worker.",
    )
    on_no_standby: Literal["wait", "shrink", "fail"] = setting(
        "wait",
        "What to do when a node is lost and there is no standby: wait up to join_timeout, continue with fewer nodes,"
        " or end the run. With elastic_min_nodes, wait means shrink, unless recovery.accept is exact. In quorum mode,"
        " the other replicas need not wait.",
    )
    grow: bool = setting(True, "Add standbys to a group that has shrunk, without losing a step.")
    grow_after_s: Annotated[float, Meta(ge=1, le=MAX_SECONDS)] = setting(
        60.0, "Minimum time that the first standby waits before the group grows."
    )
    quarantined: Literal["park", "exit"] = setting("park", "What the agent of a quarantined node does: wait, or exit.")
    leave_within_s: Annotated[float, Meta(ge=1, le=MAX_SECONDS)] = setting(
        25.0,
        "Time in which an agent saves the state and exits after SIGTERM; keep it below the scheduler's grace period.",
    )
    on_nonfinite: Literal["auto", "retry", "skip", "report"] = setting(
        "auto",
        "Response to NaN or infinity in the model. report: keep training. The other values repeat the steps first. If"
        " the fault recurs, auto gives the program time to recover, retry ends the run, and skip omits that optimizer"
        " update.",
    )
    nonfinite_timeout_s: Annotated[float, Meta(ge=1, le=MAX_SECONDS)] = setting(
        900.0, "With on_nonfinite: auto, how long training may continue with a non-finite model before the run ends."
    )
    on_spike: Literal["report", "skip"] = setting(
        "report",
        "Response to a lasting loss spike. report: keep training; skip: roll back, and skip the optimizer updates"
        " around the spike (restart mode only).",
    )
    bad_numbers_limit: Count = setting(
        10,
        "Maximum number of rollbacks for new NaNs or loss spikes within 1,000 steps.",
    )
    wait_for_update_s: Seconds = setting(
        0.0,
        "If a bug in the program would end the run, how long to keep the snapshots and wait for lmres update instead.",
    )
    rehearse_at_step: Count | None = setting(
        None, "Step after which the run rehearses one recovery, to test the resume; null: never."
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class Quorum(Section):
    """Settings that apply only in quorum mode."""

    min_replicas: Count = setting(1, "Minimum number of replicas; with fewer, training waits.")
    replica_nodes: Count = setting(1, "Nodes in one replica.")
    world: Literal["fixed", "dynamic"] = setting(
        "fixed",
        "fixed: MIN of --nnodes is the number of training nodes, and the rest are standbys; dynamic: all nodes train,"
        " for programs that use the torchft API.",
    )
    algorithm: Literal["ddp", "local_sgd", "diloco"] = setting(
        "ddp",
        "ddp: average the gradients of each step. Others: train locally, and average the parameters periodically.",
    )
    sync_every: Count = setting(64, "Optimizer steps between two averages of local_sgd or diloco.")
    on_missing: Literal["estimate", "wait"] = setting(
        "wait",
        "An evaluation, a barrier that is not in every step, or a gather of samples, while a replica is missing. wait:"
        " wait for the replica, for at most join_timeout if its node is lost; estimate: use the live replicas, and log"
        " the source line.",
    )
    backend: Literal["gloo", "nccl"] = setting(
        "nccl", "Backend that reduces GPU tensors between replicas. With gloo they go through host memory."
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class Observe(Section):
    """Logs, metrics and messages."""

    prometheus_port: Annotated[int, Meta(ge=0, le=65535)] = setting(0, "Port for Prometheus metrics; 0: none.")
    log_level: Literal["debug", "info", "warning", "error"] = setting(
        "info", "Lowest level of messages that are logged."
    )
    webhook: Line | None = setting(
        None,
        "URL to which incidents and the end of the run are posted, or a variable such as $SLACK_URL; null: none.",
        is_secret=True,
    )

    def problems(self) -> Iterator[tuple[str, str]]:
        if self.webhook is not None and not (webhook_url.is_url(self.webhook) or webhook_url.is_variable(self.webhook)):
            yield "webhook", f"invalid value (not shown, since it may be secret); allowed: {webhook_url.ALLOWED}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Reactions:
    """What a run does about the findings that have a setting of their own. This is no section of the policy file."""

    straggler: Reaction = "report"
    corruption: Reaction = "report"
    on_nonfinite: str = "report"
    on_spike: str = "report"


@dataclass(frozen=True, slots=True, kw_only=True)
class Policy(Section):
    """The whole policy. Every field has a default, so a file that holds only the schema version is complete."""

    schema_version: Literal[1] = setting(SCHEMA_VERSION, "Version of this file format.")
    mode: Literal["restart", "quorum"] = setting(
        "restart",
        "restart: after a failure all workers restart; quorum: the other replicas keep training.",
    )
    heartbeat: HeartbeatPolicy = HeartbeatPolicy()
    workers: Workers = Workers()
    checkpoint: Checkpoint = Checkpoint()
    detection: Detection = Detection()
    recovery: Recovery = Recovery()
    quorum: Quorum = Quorum()
    observe: Observe = Observe()
    adapter: ClassPath | None = setting(
        None, "Your adapter for a training framework that lmres does not know, as package.module:Class; null: none."
    )

    @property
    def only_reports(self) -> bool:
        return self.detection.action == "report"

    @property
    def reactions(self) -> Reactions:
        """The settings for each kind of finding, after ``detection.action`` has been applied to them."""
        if self.only_reports:
            return Reactions()
        return Reactions(
            straggler=self.detection.straggler.action,
            corruption=self.detection.corruption.action,
            on_nonfinite=self.recovery.on_nonfinite,
            on_spike=self.recovery.on_spike,
        )

    @property
    def vaults_compare_replays(self) -> bool:
        """Whether the vaults compare replay results to detect silent data corruption.

        In ``mode: quorum`` the workers compare the results themselves, and need no older snapshots.
        """
        return self.mode == "restart" and self.detection.enabled and self.detection.corruption.replay

    @property
    def replay_keeps(self) -> Literal["nothing", "snapshots", "checkpoints"]:
        """What the run retains so that it can roll back when replay detects silent data corruption."""
        durable = self.checkpoint.durable
        has_checkpoints = durable.directory is not None and (durable.interval_s or durable.interval_steps)
        if self.vaults_compare_replays and has_checkpoints:
            return "checkpoints"
        if self.vaults_compare_replays and self.reactions.on_spike != "skip":
            return "snapshots"
        return "nothing"

    @property
    def keeps_older_snapshots(self) -> bool:
        """Whether each rank needs two extra snapshot buffers, to roll back after a replay mismatch or a loss spike."""
        return self.replay_keeps == "snapshots" or self.reactions.on_spike == "skip"

    def problems(self) -> Iterator[tuple[str, str]]:
        if self.recovery.on_spike == "skip" and self.mode == "quorum":
            yield "recovery.on_spike", "found skip, which needs a rollback that mode: quorum cannot do; allowed: report"
        for name in ("on_nonfinite", "on_spike"):
            if getattr(self.recovery, name) == "skip" and not self.checkpoint.enabled:
                yield (
                    f"recovery.{name}",
                    "found skip, which needs snapshots; remove it, or set checkpoint.enabled: true",
                )


def parse_policy(text: str | bytes, *, source: str) -> Policy:
    """Parse and validate a policy from YAML text.

    Args:
        text: The contents of the policy file. Bytes are UTF-8, or UTF-16 with a byte order mark.
        source: The name of the file in error messages.

    Raises:
        ConfigError: If the policy is invalid. The message lists up to 20 problems, each with the line, the field, the
            value found and the allowed values.
    """
    from lmres.policy.strict_yaml import read_section  # most commands parse no YAML, and its import is slow

    return read_section(text, Policy, source=f"policy {source}", version="schema_version")


def policy_to_dict(policy: Policy) -> dict[str, Any]:
    """Convert the policy to JSON-compatible data in declaration order, with the webhook URL redacted."""
    plain: dict[str, Any] = msgspec.json.decode(msgspec.json.encode(policy))
    if policy.observe.webhook is not None:
        plain["observe"]["webhook"] = webhook_url.redact(policy.observe.webhook)
    return plain


def policy_to_yaml(policy: Policy) -> str:
    """Serialize the policy to YAML that round-trips through ``parse_policy``, unless a webhook URL was redacted."""
    from lmres.policy.yaml_nodes import dump

    return dump(policy_to_dict(policy))


def policy_schema() -> dict[str, object]:
    """Return the JSON Schema (draft 2020-12) of a policy file. It does not cover cross-field constraints."""
    schema = msgspec.json.schema(Policy)
    _extend_section_schema(Policy(), schema["$defs"])
    schema["$defs"]["Policy"]["required"] = ["schema_version"]
    return {"$schema": "https://json-schema.org/draft/2020-12/schema", "title": "lmres policy", **schema}


def _extend_section_schema(section: Section, definitions: dict[str, Any]) -> None:
    """Extend the JSON Schema definitions of a section and its subsections in place.

    This adds field descriptions, dotted field names, and the string forms of values, such as ``30s``.
    """
    definition = definitions[type(section).__name__]
    definition["additionalProperties"] = False
    for name, owner in dotted_fields(type(section)):
        if "." in name:
            _, _, field_name = name.rpartition(".")
            reference = {"$ref": f"#/$defs/{owner.__name__}/properties/{field_name}"}
            definition.setdefault("patternProperties", {})[f"^{re.escape(name)}$"] = reference

    for declared in fields(section):
        field_schema = definition["properties"][declared.name]
        metadata = dict(declared.metadata)
        if "default" in field_schema:
            metadata["default"] = field_schema.pop("default")
        definition["properties"][declared.name] = {**with_text_forms(declared.name, field_schema), **metadata}
        if isinstance(declared.default, Section):
            _extend_section_schema(declared.default, definitions)


def policy_digest(policy: Policy) -> str:
    """Return the policy's SHA-256 hex digest, which is stable across hosts and Python versions."""
    canonical = json.dumps(policy_to_dict(policy), sort_keys=True, separators=(",", ":"))
    return hashlib.sha256(canonical.encode()).hexdigest()


def diff_policies(
    mine: Mapping[str, object], theirs: Mapping[str, object], sides: tuple[str, str] = ("mine", "theirs")
) -> list[str]:
    """List the fields that differ between two policies.

    Args:
        mine: The first policy, as returned by ``policy_to_dict``.
        theirs: The second policy, which may come from another version of lmres.
        sides: The labels of the two policies in the output.

    Returns:
        Sorted lines of the form ``dotted.field: mine X, theirs Y``. A missing field is shown as ``absent``.
    """
    left = dict(_flatten(mine, ""))
    right = dict(_flatten(theirs, ""))
    left_label, right_label = sides

    lines = []
    for name in sorted(left.keys() | right.keys()):
        left_text = format_value(left[name]) if name in left else "absent"
        right_text = format_value(right[name]) if name in right else "absent"
        # Compare the formatted values too: 1, 1.0 and True are equal in Python, but not in a policy.
        if left_text != right_text or left.get(name) != right.get(name):
            lines.append(f"{name}: {left_label} {left_text}, {right_label} {right_text}")
    return lines


def _flatten(tree: Mapping[str, object], prefix: str) -> Iterator[tuple[str, object]]:
    for name, value in tree.items():
        if isinstance(value, Mapping) and value:
            yield from _flatten(value, f"{prefix}{name}.")
        else:
            yield f"{prefix}{name}", value
