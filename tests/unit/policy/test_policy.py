from __future__ import annotations

import dataclasses
import json

import pytest
import yaml

from lmres.errors import ConfigError, ExitCode
from lmres.policy.schema import (
    Checkpoint,
    Durable,
    HeartbeatPolicy,
    Policy,
    diff_policies,
    parse_policy,
    policy_digest,
    policy_schema,
    policy_to_dict,
    policy_to_yaml,
)
from lmres.policy.section import Section
from tests.support.messages import mentions

CONTRACT = """
schema_version: 1
mode: restart                 # restart | quorum
heartbeat: {interval_s: 0.5, timeout_s: auto}
workers:
  stop_grace_s: 5.0
  warm: true
  resume: auto
checkpoint:
  enabled: true
  interval_steps: auto
  overhead_budget: auto
  replicas: 2
  memory_limit_fraction: 0.5
  durable: {directory: null, interval_steps: null, interval_s: 600, keep: 2, keep_every: null}
detection:
  enabled: true
  hang_timeout_s: auto
  straggler: {slowdown: 1.5, windows: 3, action: report}
  corruption: {interval_steps: 10, replay: true, action: replace}
  health: {interval_s: 5.0, checks: [memory, disk, cpu, gpu, network], command: null}
recovery:
  evidence_window_s: 0.5
  node_strikes: 2
  no_progress_limit: 3
  on_no_standby: wait
  quarantined: park
quorum:
  min_replicas: 1
  replica_nodes: 1
  world: fixed
  algorithm: ddp
observe: {prometheus_port: 0, log_level: info}
"""


def refusal(text: str) -> str:
    with pytest.raises(ConfigError) as caught:
        parse_policy(text, source="p.yaml")
    assert caught.value.exit_code == ExitCode.BAD_CONFIGURATION
    return str(caught.value)


def body(text: str) -> str:
    """The message for a document whose fields start in line 2."""
    return refusal(f"schema_version: 1\n{text}")


def test_the_documented_file_is_the_default_policy() -> None:
    assert parse_policy(CONTRACT, source="c") == Policy() == parse_policy("schema_version: 1", source="c")
    assert Policy().recovery.strikes_window_s == 3600.0


def test_fields_are_read() -> None:
    policy = parse_policy(
        "schema_version: 1\n"
        "heartbeat: {interval_s: 1e-1, timeout_s: 1}\n"
        "checkpoint: {interval_steps: auto, durable: {directory: '/d'}}\n"
        "detection: {hang_timeout_s: 30, health: {checks: []}}\n",
        source="p",
    )
    assert policy.heartbeat == HeartbeatPolicy(interval_s=0.1, timeout_s=1.0)
    assert isinstance(policy.heartbeat.timeout_s, float)
    assert policy.checkpoint == Checkpoint(interval_steps="auto", durable=Durable(directory="/d"))
    assert policy.detection.hang_timeout_s == 30.0
    assert policy.detection.health.checks == ()


@pytest.mark.parametrize(
    ("text", "parts"),
    [
        ("hartbeat: 1", ["line 2: hartbeat: unknown field", "did you mean 'heartbeat'?"]),
        ("recovery:\n  node_strike: 1", ["line 3: recovery.node_strike:", "did you mean 'node_strikes'?"]),
        ("zzz: 1", ["line 2: zzz: unknown field with value 1", "valid here: adapter, checkpoint, detection"]),
        (
            "adapter: own.MyAdapter",
            ["line 2: adapter: found 'own.MyAdapter'; allowed: text such as package.module:Class"],
        ),
        ("adapter: my-code:MyAdapter", ["line 2: adapter: found 'my-code:MyAdapter'"]),
        ("mode: restrat", ["line 2: mode: found 'restrat'; allowed: quorum, restart"]),
        ("mode:", ["line 2: mode: found null"]),
        ("heartbeat: 1", ["line 2: heartbeat: found 1; allowed: a mapping of interval_s, timeout_s"]),
        ("heartbeat:", ["line 2: heartbeat: found ''", "remove the line for the defaults"]),
        ("heartbeat: [1]", ["line 2: heartbeat: found a list"]),
        ("mode: {a: b}", ["line 2: mode: found a mapping"]),
        ("recovery: {node_strikes: true}", ["recovery.node_strikes: found true", "a whole number from 1"]),
        ("recovery: {node_strikes: 1.5}", ["found 1.5"]),
        ("recovery: {node_strikes: 2m}", ["found '2m'"]),
        ("recovery: {node_strikes: 0}", ["found 0"]),
        ("recovery: {node_strikes: 010}", ["found '010'"]),
        ("recovery: {node_strikes: 1:30}", ["found '1:30'"]),
        ("recovery: {node_strikes: 1.000}", ["found 1.0"]),
        ("recovery: {evidence_window_s: -1}", ["found -1"]),
        ("recovery: {evidence_window_s: .nan}", ["found nan"]),
        ("recovery: {evidence_window_s: .inf}", ["found inf"]),
        ("recovery: {evidence_window_s: 1e999}", ["found inf"]),
        ("recovery: {evidence_window_s: auto}", ["found 'auto'"]),
        (f"recovery: {{node_strikes: {'9' * 6000}}}", ["found '9999"]),
        (f"recovery: {{node_strikes: {'9' * 30}}}", ["found 9999"]),
        ("workers: {warm: maybe}", ["workers.warm: found 'maybe'; allowed: true or false"]),
        ("workers: {warm: 1}", ["workers.warm: found 1; allowed: true or false"]),
        ("checkpoint: {overhead_budget: 1}", ["number more than 0, less than 1"]),
        ("checkpoint: {durable: {directory: 5}}", ["checkpoint.durable.directory: found 5"]),
        ("checkpoint.durable.keep: none", ["line 2: checkpoint.durable.keep: found 'none'"]),
        ("checkpoint.durable.directry: d", ["line 2: checkpoint.durable.directry: unknown", "mean 'directory'?"]),
        ("chekpoint.durable.keep: 3", ["line 2: chekpoint.durable.keep: unknown", "mean 'checkpoint.durable.keep'?"]),
        ("checkpoint.directory: d", ["line 2: checkpoint.directory: unknown", "mean 'durable.directory'?"]),
        ("mode.quorum: true", ["line 2: mode.quorum: unknown field"]),
        ("checkpoint.: 1", ["line 2: checkpoint.: unknown field"]),
        ("checkpoint.durable: d", ["line 2: checkpoint.durable: found d; allowed: a mapping of directory"]),
        (
            "checkpoint.durable.keep: 3\ncheckpoint:\n  durable:\n    keep: 3",
            ["line 5: checkpoint.durable.keep: given twice, first in line 2"],
        ),
        ("workers: {warm: no}\nworkers.warm: no", ["line 3: workers.warm: given twice, first in line 2"]),
        ("workers.warm: no\nworkers.warm: no", ["line 3: workers.warm: given twice, first in line 2"]),
        ("workers: {warm: no}\nworkers: {preload: no}", ["line 3: workers: given twice, first in line 2"]),
        (
            "checkpoint: {interval_steps: 9, durable.directory: d}\ncheckpoint.durable.interval_steps: 8",
            ["line 3: checkpoint.durable.interval_steps: found 8; allowed: at least"],
        ),
        ('detection: {health: {command: "a\\0"}}', ["detection.health.command: found 'a\\x00'"]),
        (
            "detection: {health: {checks: [gpu, gup]}}",
            ["detection.health.checks: found ['gpu', 'gup']; allowed: a list of: cpu"],
        ),
        ("detection: {health: {checks: [gpu, gpu]}}", ["each check at most once"]),
        ("detection: {health: {checks: [[gpu]]}}", ["found [['gpu']]"]),
        ("detection: {health: {checks: gpu}}", ["found 'gpu'"]),
        ("checkpoint.copy_network: 10.1.0.5", ["line 2: checkpoint.copy_network", "subnets"]),
        ("checkpoint.copy_network: ib,10.1.0.0/33", ["line 2: checkpoint.copy_network", "subnets"]),
        ("heartbeat: {timeout_s: 1}", ["line 2: heartbeat.timeout_s", "3 * interval_s = 1.5"]),
        ("heartbeat:\n  interval_s: 6", ["line 3: heartbeat.timeout_s", "at least 3 * interval_s = 18"]),
        (
            "checkpoint: {interval_steps: 200, durable: {directory: /d, interval_steps: 100}}",
            ["checkpoint.durable.interval_steps: found 100; allowed: at least"],
        ),
        ("checkpoint: {durable: {interval_s: 0}}", ["checkpoint.durable.interval_s: found 0"]),
        ("checkpoint: {durable: {keep_every: 0}}", ["checkpoint.durable.keep_every: found 0"]),
        ("mode: restart\nmode: quorum", ["line 3: mode: given twice, first in line 2"]),
        ("a: &x 1", ["line 2: found the anchor &x"]),
        ("a: 1\nb: *x", ["line 3: found the alias *x"]),
        ("mode: !!str restart", ["line 2: found the tag"]),
        ("<<: {mode: quorum}", ["line 2: '<<': unknown field with value a mapping"]),
        ("? [a]\n: 1", ["line 2: the document: found a list as a field name"]),
        ("mode: [", ["not YAML"]),
        ("\tmode: restart", ["line 2: not YAML", "tabs"]),
        ("mode: \x07", ["line 2: not YAML", "U+0007"]),
        ('mode: "\\UFFFFFFFF"', ["not YAML"]),
        ("---\nmode: restart", ["line 3: found a second document"]),
        ("checkpoint.durable:\n  directory: /ck\n    keep:3", ["line 3: found the value '/ck keep:3'", "line 4"]),
        ("detection.health.command: check\n  interval_s=3", ["line 2: found the value", "line 3"]),
        ('mode: "restart', ["while scanning a quoted scalar, found unexpected end"]),
    ],
)
def test_a_mistake_is_named_with_line_field_value_and_remedy(text: str, parts: list[str]) -> None:
    message = body(text)
    assert message.startswith("policy p.yaml: ")
    for part in parts:
        assert part in message, message


@pytest.mark.parametrize(
    ("text", "part"),
    [
        ("", "the document is empty"),
        ("# only a comment\n", "the document is empty"),
        ("---\n", "the document is empty"),
        ("%YAML 1.3\n---\nschema_version: 1", "not YAML"),
        ("[1]", "found a list; allowed: a mapping"),
        ("restart", "found restart; allowed: a mapping"),
        ("mode: restart", "schema_version: missing; add 'schema_version: 1'"),
        ("schema_version: '2'", "schema_version: found '2'"),
        ("schema_version: true", "schema_version: found true"),
        ("schema_version: 1.0", "schema_version: found 1.0"),
        ("[" * 100_000, "deeper than 16 levels"),
        ("a: " + "{b: " * 40, "deeper than 16 levels"),
        ("schema_version: 1\na: [" + "1," * 30_000 + "]", "more than 20000 items"),
        (" " * 300_000, "found 300000 characters"),
    ],
)
def test_a_document_that_is_no_policy(text: str, part: str) -> None:
    assert part in refusal(text)


@pytest.mark.parametrize("end", ["---", "---\n# a comment\n", "...\n", "---\n---\n"])
def test_a_final_document_marker_is_ignored(end: str) -> None:
    assert parse_policy(f"---\nschema_version: 1\nmode: quorum\n{end}", source="p.yaml").mode == "quorum"


@pytest.mark.parametrize("value", ['"check\n  gpus"', ">-\n  check\n  gpus", "\n  check gpus"])
def test_a_long_value_may_span_lines_if_it_is_marked(value: str) -> None:
    policy = parse_policy(f"schema_version: 1\ndetection.health.command: {value}", source="p.yaml")
    assert policy.detection.health.command == "check gpus"


def test_another_version_is_the_only_problem_reported() -> None:
    message = refusal("shiny: 1\nschema_version: 2\nmode: 5\n")
    assert mentions(message, "p.yaml", "1 problem", "line 2", "schema_version", "found 2", "allowed: 1")


def test_all_problems_are_in_one_message_in_line_order_and_bounded() -> None:
    message = body("mode: x\nheartbeat: {interval_s: -1}\nworkers: {warm: 3, cold: 1}\n")
    assert mentions(message.splitlines()[0], "p.yaml", "4 problems")
    assert [line.split(":")[0] for line in message.splitlines()[1:]] == [
        "  line 2",
        "  line 3",
        "  line 4",
        "  line 4",
    ]
    many = body("\n".join(f"field_{n}: 1" for n in range(30)))
    assert mentions(many, "10 more")
    assert len(many.splitlines()) == 22


def test_long_values_and_names_are_cut() -> None:
    message = body(f"mode: {'m' * 5000}\n{'n' * 900}: {'v' * 5000}\n")
    assert all(len(line) < 500 for line in message.splitlines())


def test_the_order_of_fields_does_not_matter_to_the_digest() -> None:
    one = parse_policy("schema_version: 1\nmode: quorum\nobserve: {log_level: debug}", source="1")
    two = parse_policy("observe: {log_level: debug}\nmode: quorum\nschema_version: 1", source="2")
    assert policy_digest(one) == policy_digest(two) != policy_digest(Policy())
    whole = parse_policy("schema_version: 1\nheartbeat: {timeout_s: 15}", source="3")
    assert policy_digest(whole) == policy_digest(Policy(heartbeat=HeartbeatPolicy(timeout_s=15.0))), (
        "15 and 15.0 seconds are the same"
    )


def test_the_default_digest_is_stable_between_processes() -> None:
    canonical = json.dumps(policy_to_dict(Policy()), sort_keys=True)
    assert policy_digest(Policy()) == policy_digest(parse_policy(canonical, source="json"))


@pytest.mark.parametrize(
    "text", ["/d", "1e3", "010", "yes", "~", "a: b", "# x", "'", "<<", "é\U0001f600", "1:30", "null"]
)
def test_text_survives_the_round_trip(text: str) -> None:
    policy = Policy(checkpoint=Checkpoint(durable=Durable(directory=text)))
    assert parse_policy(policy_to_yaml(policy), source="y") == policy
    # Another program's YAML reader must not see another value either.
    assert yaml.safe_load(policy_to_yaml(policy))["checkpoint"]["durable"]["directory"] == text


def test_a_policy_does_not_change() -> None:
    with pytest.raises(dataclasses.FrozenInstanceError):
        Policy().mode = "quorum"  # type: ignore[misc]


def test_three_tenths_is_three_times_a_tenth() -> None:
    policy = parse_policy("schema_version: 1\nheartbeat: {interval_s: 0.1, timeout_s: 0.3}", source="p")
    assert policy.heartbeat.timeout_s == 0.3


def test_differences_name_both_sides() -> None:
    mine = policy_to_dict(Policy(mode="quorum"))
    theirs = policy_to_dict(Policy(heartbeat=HeartbeatPolicy(timeout_s=9.0)))
    theirs["later"] = {"field": 1}
    assert diff_policies(mine, theirs) == [
        "heartbeat.timeout_s: mine 'auto', theirs 9.0",
        "later.field: mine absent, theirs 1",
        "mode: mine 'quorum', theirs 'restart'",
    ]
    assert diff_policies(mine, mine) == []
    assert diff_policies({"a": 1}, {"a": True}) == ["a: mine 1, theirs true"]


def test_the_schema_describes_every_field_with_its_default() -> None:
    schema = json.loads(json.dumps(policy_schema(), allow_nan=False))
    assert schema["$schema"] == "https://json-schema.org/draft/2020-12/schema"
    assert schema["$defs"]["Policy"]["required"] == ["schema_version"]

    assert schema["$ref"] == "#/$defs/Policy"

    def compare(section: Section) -> None:
        node = schema["$defs"][type(section).__name__]
        assert node["additionalProperties"] is False and node["description"]
        assert list(node["properties"]) == [f.name for f in dataclasses.fields(section)]
        for name, described in node["properties"].items():
            default = getattr(section, name)
            if isinstance(default, Section):
                compare(default)
            else:
                assert described["description"]
                assert described["default"] == (list(default) if isinstance(default, tuple) else default)

    compare(Policy())


@pytest.mark.parametrize(
    ("given", "steps", "seconds"),
    [("", None, 600), ("interval_steps: 7", 7, None), ("interval_steps: 7, interval_s: 30", 7, 30)],
)
def test_files_are_written_by_time_unless_only_steps_are_given(given, steps, seconds):
    policy = parse_policy(f"schema_version: 1\ncheckpoint: {{durable: {{{given}}}}}", source="p")
    assert (policy.checkpoint.durable.interval_steps, policy.checkpoint.durable.interval_s) == (steps, seconds)
    assert parse_policy(policy_to_yaml(policy), source="p") == policy
