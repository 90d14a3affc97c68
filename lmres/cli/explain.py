"""``lmres explain``: look up a name in the tables from which the manual's reference is made. An installed package has
no manual."""

import argparse
from collections.abc import Iterator
from dataclasses import fields

from lmres.cli.command import CommandOutput
from lmres.cli.text import columns, wrap
from lmres.errors import AGENT_EXITS, ConfigError
from lmres.observer.metrics import METRICS
from lmres.policy.messages import shown
from lmres.policy.schema import Policy
from lmres.policy.strict_yaml import Section
from lmres.rendezvous.event_table import EVENTS
from lmres.rendezvous.options import KEYS, VARIABLES, WORKER_VARIABLES

KINDS = "a policy field, a key of --rdzv-conf, a variable, an event, a metric or an agent's exit code"
HELP = f"describe {KINDS}"


def _settings(section: Section, prefix: str = "") -> Iterator[tuple[str, str]]:
    for declared in fields(section):
        if isinstance(declared.default, Section):
            yield from _settings(declared.default, f"{prefix}{declared.name}.")
        else:
            yield prefix + declared.name, declared.metadata["description"]


def configure(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("name", metavar="NAME", help="the name, or a part of it")


def execute(arguments: argparse.Namespace, output: CommandOutput) -> int:
    events = {
        name: f"{event.when}. Fields: " + "; ".join(f"{k}: {v}" if v else k for k, v in event.fields.items())
        for name, event in EVENTS.items()
    }
    tables = {
        "policy field": dict(_settings(Policy())),
        "key of --rdzv-conf": KEYS,
        "variable": VARIABLES,
        "variable of a worker": WORKER_VARIABLES,
        "event": events,
        "metric": {metric.name: metric.help for metric in METRICS},
        "exit code": {str(int(code)): ". What to do: ".join(texts) for code, texts in AGENT_EXITS.items()},
    }
    found = [
        {"name": name, "kind": kind, "meaning": text.replace("`", "")}
        for kind, table in tables.items()
        for name, text in table.items()
        if arguments.name.lower() in name.lower()
    ]
    if not found:
        raise ConfigError(f"found {shown(arguments.name)}, expected {KINDS}; try a shorter part of the name")
    texts = ("{name} ({kind}): {meaning}".format(**each) for each in found)
    lines = (line for text in texts for line in wrap(text, width=columns(), hanging="  "))
    output.emit({"found": found}, "\n".join(lines))
    return 0
