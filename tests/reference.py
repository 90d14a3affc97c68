"""Make the tables of ``docs/reference`` from the declarations in the code: ``python -m tests.reference``.

A page has some text of its own. What stands between ``<!-- generated: NAME -->`` and ``<!-- end -->`` is replaced.
"""

from __future__ import annotations

import argparse
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import fields
from pathlib import Path
from typing import Literal, get_args, get_origin, get_type_hints

from lmres.adapters.interpose.table import OPTIONAL, TABLE
from lmres.cli.main import build_parser
from lmres.cli.run_selection import add_run_options
from lmres.errors import AGENT_EXITS
from lmres.observer.last_resume import LastResume
from lmres.observer.metrics import METRICS
from lmres.observer.status import NodeStatus, ReplicaStatus, RunStatus
from lmres.policy.schema import Policy
from lmres.policy.section import Section
from lmres.rendezvous import event_table, options, phases
from tests import docstrings, fixed_limits, public_api

PAGES = sorted((Path(__file__).parents[1] / "docs" / "reference").glob("*.md"))
GENERATED = re.compile(r"(<!-- generated: ([\w ]+) -->\n).*?(<!-- end -->)", re.DOTALL)
OWN_TABLES = {"fault_detected": "a-fault", "plan_committed": "a-plan", "recovery_completed": "phases"}


def table(head: str, rows: Iterable[Sequence[str]]) -> str:
    titles = head.split(", ")
    lines = (" | ".join(cell.replace("|", "\\|") for cell in row) for row in (titles, ["---"] * len(titles), *rows))
    return "".join(f"| {line} |\n" for line in lines)


def meanings(head: str, texts: Mapping[str, str]) -> str:
    return table(f"{head}, meaning", ((f"`{name}`", text) for name, text in texts.items()))


def shown(value: object) -> str:
    if isinstance(value, tuple):
        return ", ".join(map(shown, value))
    text = "null" if value is None else f"{value:g}" if isinstance(value, float) else str(value)
    return f"`{text.lower() if isinstance(value, bool) else text}`"


def settings(section: Section, prefix: str = "") -> Iterator[tuple[str, str, str]]:
    hints = get_type_hints(type(section))
    for declared in fields(section):
        name, value, hint = f"{prefix}{declared.name}", getattr(section, declared.name), hints[declared.name]
        if not isinstance(value, Section):
            others = [shown(v) for v in get_args(hint) if v != value] if get_origin(hint) is Literal else []
            default = shown(value) + (f"; or {', '.join(others)}" if others else "")
            yield f"`{name}`", default, declared.metadata["description"]
        elif prefix:
            yield from settings(value, f"{name}.")


def policy() -> str:
    head = "field, default, meaning"
    parts = [f"## Top level\n\n{table(head, settings(Policy()))}"]
    for declared in fields(Policy):
        if isinstance(section := declared.default, Section):
            parts.append(
                f"## {declared.name}\n\n{section.__doc__}\n\n{table(head, settings(section, f'{declared.name}.'))}"
            )
    return "\n".join(parts)


def events(group: Mapping[str, event_table.EventDescription]) -> str:
    def named(name: str) -> str:
        if name in OWN_TABLES:
            return f"[below](#{OWN_TABLES[name]})"
        first = next(other for other, event in group.items() if event.fields == group[name].fields)
        if first != name and len(group[name].fields) > 2:
            return f"as for `{first}`"
        return ", ".join(f"`{field}` ({text})" if text else f"`{field}`" for field, text in group[name].fields.items())

    return table("event, when, fields", ((f"`{name}`", event.when, named(name)) for name, event in group.items()))


def metrics() -> str:
    def labels(given: Mapping[str, Sequence[str]]) -> str:
        linked = {**given, "failure_class": ["as in [events](events.md#a-fault)"]}
        return "; ".join(f"`{name}`: {', '.join(linked[name])}" for name in given)

    return table("metric, meaning, labels", ((f"`{m.name}`", m.help, labels(m.labels)) for m in METRICS))


def commands(parser: argparse.ArgumentParser) -> Iterator[tuple[argparse.ArgumentParser, str]]:
    """Yield the parser of each command below this one, with its help."""
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for choice in action._choices_actions:
                yield action.choices[choice.dest], choice.help
                yield from commands(action.choices[choice.dest])


def arguments(parser: argparse.ArgumentParser, without: Iterable[str] = ()) -> list[tuple[str, str]]:
    formatter, rows = argparse.HelpFormatter(parser.prog), []
    for action in parser._actions:
        if action.dest in ("help", *without) or isinstance(action, argparse._SubParsersAction):
            continue
        value = action.metavar or ("{" + ",".join(action.choices) + "}" if action.choices else action.dest.upper())
        value = {0: "", "?": f"[{value}]", "*": f"[{value} ...]", "+": f"{value} ..."}.get(action.nargs, value)
        name = f"{', '.join(action.option_strings)} {value}".strip()
        rows.append((f"`{name}`", formatter._expand_help(action) if action.help else ""))
    return rows


def selection() -> argparse.ArgumentParser:
    add_run_options(parser := argparse.ArgumentParser())
    return parser


def cli() -> str:
    """Describe each command. An argument that three or more commands have is described once, before them."""
    selecting = {action.dest for action in selection()._actions}
    described = []
    for parser, text in commands(build_parser()):
        selects = selecting <= {action.dest for action in parser._actions}
        described.append((parser.prog, text, selects, arguments(parser, {"json", *(selecting if selects else ())})))
    uses = Counter(row for *_, rows in described for row in rows)
    shared = [row for row, count in uses.items() if count > 2]

    parts = [f"## Shared arguments\n\n{table('argument, meaning', shared)}"]
    for prog, text, selects, rows in described:
        own = [row for row in rows if row not in shared]
        takes = ["[a run](#select-a-run)"] * selects + [row[0] for row in rows if row in shared]
        head = f"{'#' * len(prog.split())} {prog}\n\n{text[0].upper()}{text[1:]}."
        head += f" Takes {', '.join(takes)}." if takes else ""
        parts.append(f"{head}\n\n{table('argument, meaning', own) if own else ''}")
    return "\n\n".join(part.rstrip() for part in parts) + "\n"


def patched_packages() -> str:
    packages = sorted({target.partition(".")[0] for row in TABLE for target in row.targets}, key=str.lower)
    return f"{shown(tuple(packages))}\n"


def limits() -> str:
    parts = []
    for title, constants in fixed_limits.LIMITS.items():
        rows = ((text, fixed_limits.formatted_value(constant)) for constant, text in constants.items())
        parts.append(f"## {title}\n\n{table('limit, value', rows)}")
    return "\n".join(parts)


def json_keys(record: type) -> str:
    """Return the table of the fields that a record's docstring describes."""
    described = docstrings.attributes(record)
    unknown = described.keys() - {declared.name for declared in fields(record)}
    assert not unknown, f"the docstring of {record.__name__} describes fields that do not exist: {unknown}"
    return meanings("key", described)


def api() -> str:
    """Return the sections of the API page."""
    blocks = []
    for section in public_api.SECTIONS:
        blocks.append(f"## {section.title}")
        if section.intro:
            blocks.append(section.intro)
        for path in public_api.import_paths(section.documented):
            blocks.append(docstrings.describe(path))
        for path in public_api.import_paths(section.summarized):
            blocks += [docstrings.introduce(path), f"Its members are {shown(docstrings.members(path))}."]
        if (section.documented or section.summarized) and section.listed:
            blocks.append("### Related names")
        if section.listed:
            rows = [(shown(module), shown(tuple(names.split()))) for module, names in section.listed.items()]
            blocks.append(table("module, names", rows).rstrip())
    return "\n\n".join(blocks) + "\n"


TABLES: dict[str, Callable[[], str]] = {
    "api": api,
    "policy": policy,
    "keys": lambda: meanings("key", options.RDZV_CONF_KEYS),
    "variables": lambda: meanings("variable", options.ENV_VARIABLES),
    "variables of a worker": lambda: meanings("variable", options.WORKER_ENV_VARIABLES),
    "selection": lambda: table("argument, meaning", arguments(selection())),
    "commands": cli,
    "common fields": lambda: meanings("field", event_table.COMMON_FIELDS),
    "events of agents": lambda: events(event_table.AGENT_EVENTS),
    "events of recoveries": lambda: events(event_table.RECOVERY_EVENTS),
    "events of the state": lambda: events(event_table.STATE_EVENTS),
    **{name: lambda name=name: meanings("field", event_table.EVENTS[name].fields) for name in OWN_TABLES},
    "parts": lambda: table(
        "part, time spent in, how to shorten it",
        (
            (f"`{name}`", phases.START_PART_DESCRIPTIONS[name], advice)
            for name, advice in phases.START_PART_ADVICE.items()
        ),
    ),
    "metrics": metrics,
    "patched packages": patched_packages,
    "optional patches": lambda: table(
        "name, what happens without it", ((f"`{name}`", loss) for name, loss in OPTIONAL.items())
    ),
    "fixed limits": limits,
    "status of the run": lambda: json_keys(RunStatus),
    "status of a node": lambda: json_keys(NodeStatus),
    "status of a replica": lambda: json_keys(ReplicaStatus),
    "status of the resume": lambda: json_keys(LastResume),
    "exits of agents": lambda: table(
        "code, meaning, what to do", ((str(int(code)), *texts) for code, texts in AGENT_EXITS.items())
    ),
}


def renewed(text: str) -> str:
    return GENERATED.sub(lambda found: f"{found[1]}\n{TABLES[found[2]]()}\n{found[3]}", text)


if __name__ == "__main__":
    for page in PAGES:
        page.write_text(renewed(page.read_text(encoding="utf-8")), encoding="utf-8")
