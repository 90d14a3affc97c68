"""``lmres policy``: show the effective policy, check a file, or print the JSON Schema."""

import argparse
import json

from lmres.cli.command import CommandOutput, add_json_option
from lmres.errors import ConfigError
from lmres.policy.load import load_policy, unavailable
from lmres.policy.schema import policy_digest, policy_schema, policy_to_dict, policy_to_yaml

HELP = "show the effective policy, check a file, print the schema"


def configure(parser: argparse.ArgumentParser) -> None:
    actions = parser.add_subparsers(title="actions", dest="action", metavar="ACTION", required=True)
    show = actions.add_parser("show", help="print the effective policy: the file's fields, and defaults for the others")
    show.add_argument("file", metavar="FILE", nargs="?", help="policy file (default: all defaults)")
    check = actions.add_parser("check", help="check a file: exit 0 if valid, else 64 with a list of problems")
    check.add_argument("file", metavar="FILE", help="policy file")
    schema = actions.add_parser("schema", help="print the JSON Schema of a policy file")
    for action in (show, check, schema):
        add_json_option(action)


def execute(arguments: argparse.Namespace, output: CommandOutput) -> int:
    notes: list[str] = []
    if arguments.action == "schema":
        output.emit(policy_schema(), json.dumps(policy_schema(), indent=2))
        return 0
    if arguments.action == "show":
        policy = load_policy(arguments.file, notes.append)
        output.emit(policy_to_dict(policy), "".join(f"# {note}\n" for note in notes) + policy_to_yaml(policy))
        return 0
    try:
        policy = load_policy(arguments.file, notes.append)
        if problem := unavailable(policy):
            raise ConfigError(f"policy {arguments.file}: agents refuse it: {problem}")
    except ConfigError as error:
        if not output.json:
            raise
        output.emit({"file": arguments.file, "valid": False, "error": str(error)}, "")
        return int(error.exit_code)
    digest = policy_digest(policy)
    value = {"file": arguments.file, "valid": True, "digest": digest} | ({"notes": notes} if notes else {})
    output.emit(value, "\n  ".join([f"policy {arguments.file}: valid (digest {digest[:12]})", *notes]))
    return 0
