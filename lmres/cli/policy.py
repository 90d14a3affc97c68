"""``lmres policy``: show the effective policy, check a file, or print the JSON Schema."""

import argparse
import json
from typing import Any

from lmres.cli.output import CommandOutput, add_json_option
from lmres.errors import ConfigError
from lmres.policy.load import load_policy, unsupported_reason
from lmres.policy.messages import format_value, suggest_name
from lmres.policy.schema import Policy, policy_digest, policy_schema, policy_to_dict, policy_to_yaml
from lmres.policy.section import dotted_fields


def configure(parser: argparse.ArgumentParser) -> None:
    actions = parser.add_subparsers(title="actions", dest="action", metavar="ACTION", required=True)
    show = actions.add_parser("show", help="print the effective policy, with defaults for the fields that are not set")
    show.add_argument("file", metavar="FILE", nargs="?", help="policy file (default: the default policy)")
    show.add_argument(
        "--field", metavar="NAME", help="print only this field, such as checkpoint.replicas, without quotes"
    )
    check = actions.add_parser("check", help="check a policy file: exit 0 if valid, else 64 with a list of problems")
    check.add_argument("file", metavar="FILE", help="policy file")
    schema = actions.add_parser("schema", help="print the JSON Schema of a policy file")
    for action in (show, check, schema):
        add_json_option(action)


def execute(arguments: argparse.Namespace, output: CommandOutput) -> int:
    if arguments.action == "schema":
        schema = policy_schema()
        output.emit(schema, json.dumps(schema, indent=2))
        return 0
    if arguments.action == "show" and arguments.field is not None:
        return _show_field(arguments.file, arguments.field, output)
    if arguments.action == "show":
        return _show(arguments.file, output)
    return _check(arguments.file, output)


def _show(path: str | None, output: CommandOutput) -> int:
    notes: list[str] = []
    policy = load_policy(path, notes.append)
    comments = "".join(f"# {note}\n" for note in notes)
    output.emit(policy_to_dict(policy), comments + policy_to_yaml(policy))
    return 0


def _show_field(path: str | None, name: str, output: CommandOutput) -> int:
    """Print one value for a script: text as it is, an empty line for null, and anything else as JSON."""
    names = [dotted_name for dotted_name, _ in dotted_fields(Policy)]
    if name not in names:
        raise ConfigError(f"--field: found {format_value(name)}, which a policy lacks; {suggest_name(name, names)}")
    value: Any = policy_to_dict(load_policy(path))
    for part in name.split("."):
        value = value[part]

    if value is None or isinstance(value, str):
        output.emit({name: value}, value or "")
    else:
        output.emit({name: value}, json.dumps(value))
    return 0


def _check(path: str, output: CommandOutput) -> int:
    notes: list[str] = []
    try:
        policy = load_policy(path, notes.append)
        if problem := unsupported_reason(policy):
            raise ConfigError(f"policy {path}: agents will refuse to start with it: {problem}")
    except ConfigError as error:
        if not output.json:
            raise
        output.emit({"file": path, "valid": False, "error": str(error)}, "")
        return int(error.exit_code)

    digest = policy_digest(policy)
    report = {"file": path, "valid": True, "digest": digest}
    if notes:
        report["notes"] = notes
    headline = f"policy {path}: valid (digest {digest[:12]})"
    output.emit(report, "\n  ".join([headline, *notes]))
    return 0
