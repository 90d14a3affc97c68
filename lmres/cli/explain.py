"""``lmres explain``: look up a setting, environment variable, event, metric or exit code.

The installed package does not include the manual, so this command searches the tables from which the manual's reference
pages are generated.
"""

import argparse
import re
from collections.abc import Iterator
from dataclasses import fields

from lmres.cli.output import CommandOutput
from lmres.cli.text import output_width, wrap
from lmres.errors import AGENT_EXITS, ConfigError
from lmres.observer.metrics import METRICS
from lmres.policy.messages import format_value
from lmres.policy.schema import Policy
from lmres.policy.section import Section
from lmres.rendezvous.event_table import EVENTS, EventDescription
from lmres.rendezvous.options import ENV_VARIABLES, RDZV_CONF_KEYS, WORKER_ENV_VARIABLES

KINDS = "a policy field, a key of --rdzv-conf, an environment variable, an event, a metric or an agent's exit code"


def _iter_policy_fields(section: Section, prefix: str = "") -> Iterator[tuple[str, str]]:
    """Yield the dotted name and description of every field in a policy section and its subsections."""
    for field in fields(section):
        if isinstance(field.default, Section):
            yield from _iter_policy_fields(field.default, f"{prefix}{field.name}.")
        else:
            yield prefix + field.name, field.metadata["description"]


def _describe_event(event: EventDescription) -> str:
    field_texts = []
    for name, description in event.fields.items():
        if description:
            field_texts.append(f"{name}: {description}")
        else:
            field_texts.append(name)
    return f"{event.when}. Fields: {'; '.join(field_texts)}"


def configure(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("name", metavar="NAME", help="name to look up, a part of it, or a word of its description")


def execute(arguments: argparse.Namespace, output: CommandOutput) -> int:
    tables = {
        "policy field": dict(_iter_policy_fields(Policy())),
        "key of --rdzv-conf": RDZV_CONF_KEYS,
        "variable": ENV_VARIABLES,
        "variable of a worker": WORKER_ENV_VARIABLES,
        "event": {name: _describe_event(event) for name, event in EVENTS.items()},
        "metric": {metric.name: metric.help for metric in METRICS},
        "exit code": {str(int(code)): ". What to do: ".join(texts) for code, texts in AGENT_EXITS.items()},
    }

    query = arguments.name.lower()
    entries = [
        {"name": name, "kind": kind, "meaning": description.replace("`", "")}
        for kind, table in tables.items()
        for name, description in table.items()
    ]
    matches = [entry for entry in entries if query in entry["name"].lower()]
    if not matches:  # a value such as "declared" appears only in the description of its setting
        word = re.compile(rf"(?<!\w){re.escape(query)}(?!\w)", re.IGNORECASE)
        matches = [entry for entry in entries if word.search(entry["meaning"])]

    lines: list[str] = []
    for entry in matches:
        lines += wrap("{name} ({kind}): {meaning}".format_map(entry), width=output_width(), hanging="  ")
    if not matches:
        raise ConfigError(
            f"no match for {format_value(arguments.name)}; expected {KINDS}; try a shorter part of the name"
        )
    output.emit({"found": matches}, "\n".join(lines))
    return 0
