"""The README and the pages: links lead somewhere, and commands and policies in them are accepted."""

import re
from pathlib import Path

import pytest
from torch.distributed.run import get_args_parser, parse_min_max_nnodes

from lmres.cli.main import COMMANDS, build_parser
from lmres.drill.campaign import Campaign
from lmres.policy.schema import parse_policy
from lmres.policy.strict_yaml import read_section
from lmres.rendezvous.options import split_conf
from tests.support.pages import PAGES, blocks, commands, page_name
from tests.unit.rendezvous.options_kit import options


def anchors(page: Path) -> set[str]:
    text = re.sub(r"^```.*?^```", "", page.read_text(encoding="utf-8"), flags=re.MULTILINE | re.DOTALL)
    titles = (re.sub(r"\[([^\]]*)\]\([^)]*\)", r"\1", t) for t in re.findall(r"^#+ (.*)$", text, re.MULTILINE))
    return {re.sub(r"[^\w\- ]", "", title.lower()).strip().replace(" ", "-") for title in titles}


@pytest.mark.parametrize("page", PAGES, ids=page_name)
def test_links_lead_somewhere(page: Path) -> None:
    for target in re.findall(r"\]\(([^)\s]+)\)", page.read_text(encoding="utf-8")):
        if not target.startswith(("http:", "https:")):
            path, _, anchor = target.partition("#")
            found = (page.parent / path).resolve() if path else page
            assert found.exists(), target
            assert not anchor or anchor in anchors(found), target


@pytest.mark.parametrize("page", PAGES, ids=page_name)
def test_commands_are_accepted(page: Path) -> None:
    for words in commands(page, "lmres"):
        build_parser().parse_args(words)
    in_text = re.findall(r"`lmres ([a-z]+)", page.read_text(encoding="utf-8"))
    assert set(in_text) <= {command.name for command in COMMANDS}
    for words in commands(page, "torchrun"):
        given = get_args_parser().parse_args(words)
        if given.rdzv_backend == "lm_resiliency":
            least, most = parse_min_max_nnodes(given.nnodes)
            where = {"endpoint": given.rdzv_endpoint, "run_id": given.rdzv_id, "local_addr": given.local_addr}
            options(split_conf(given.rdzv_conf), min_nodes=least, max_nodes=most, **where)


@pytest.mark.parametrize("page", PAGES, ids=page_name)
def test_policies_are_valid(page: Path) -> None:
    for language, text in blocks(page):
        if language == "yaml" and "schema_version" in text:
            if "faults:" in text:
                read_section(text, Campaign, source=page_name(page), version="schema_version")
            else:
                parse_policy(text, source=page_name(page))
