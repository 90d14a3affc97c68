"""Links lead somewhere, and the commands and policies of a page are accepted."""

import re
from collections.abc import Iterator
from pathlib import Path

from torch.distributed.run import get_args_parser, parse_min_max_nnodes

from lmres.cli.main import COMMANDS, build_parser
from lmres.drill.campaign import Campaign
from lmres.errors import LmresError
from lmres.policy.schema import parse_policy
from lmres.policy.strict_yaml import read_section
from lmres.rendezvous.options import split_conf
from tests.support.pages import blocks, commands
from tests.unit.rendezvous.options_kit import options


def anchors(page: Path) -> set[str]:
    text = re.sub(r"^```.*?^```", "", page.read_text(encoding="utf-8"), flags=re.MULTILINE | re.DOTALL)
    titles = (re.sub(r"\[([^\]]*)\]\([^)]*\)", r"\1", t) for t in re.findall(r"^#+ (.*)$", text, re.MULTILINE))
    return {re.sub(r"[^\w\- ]", "", title.lower()).strip().replace(" ", "-") for title in titles}


def broken_links(page: Path) -> Iterator[str]:
    for target in re.findall(r"\]\(([^)\s]+)\)", page.read_text(encoding="utf-8")):
        if not target.startswith(("http:", "https:")):
            path, _, anchor = target.partition("#")
            found = (page.parent / path).resolve() if path else page
            if not found.exists() or (anchor and anchor not in anchors(found)):
                yield f"the link {target} leads nowhere"


def refused_commands(page: Path) -> Iterator[str]:
    in_text = re.findall(r"`lmres ([a-z]+)", page.read_text(encoding="utf-8"))
    yield from (f"lmres has no command {name}" for name in sorted(set(in_text) - {each.name for each in COMMANDS}))
    for program, parse in (("lmres", _parse_lmres), ("torchrun", _parse_torchrun)):
        for words in commands(page, program):
            try:
                parse(words)
            except (LmresError, SystemExit) as error:
                yield f"{program} refuses {' '.join(words)}: {error}"


def _parse_lmres(words: list[str]) -> None:
    build_parser().parse_args(words)


def _parse_torchrun(words: list[str]) -> None:
    given = get_args_parser().parse_args(words)
    if given.rdzv_backend == "lm_resiliency":
        least, most = parse_min_max_nnodes(given.nnodes)
        where = {"endpoint": given.rdzv_endpoint, "run_id": given.rdzv_id, "local_addr": given.local_addr}
        options(split_conf(given.rdzv_conf), min_nodes=least, max_nodes=most, **where)


def invalid_policies(page: Path) -> Iterator[str]:
    for language, text in blocks(page):
        if language != "yaml" or "schema_version" not in text:
            continue
        try:
            if "faults:" in text:
                read_section(text, Campaign, source=page.name, version="schema_version")
            else:
                parse_policy(text, source=page.name)
        except LmresError as error:
            yield str(error)
