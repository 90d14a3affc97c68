"""Read the metrics that an agent serves."""

from __future__ import annotations

import re
import urllib.parse
import urllib.request
from collections.abc import Iterable

from tests.e2e.kit.cluster import Node, wait_until


def target_of(node: Node) -> str:
    """Return the address that the agent has logged."""
    line = wait_until(
        f"the metrics of {node.name}", lambda: re.search(r"metrics for Prometheus: http://(\S+)/metrics", node.log)
    )
    return line.group(1)


def scrape(node: Node) -> str:
    with urllib.request.urlopen(f"http://{target_of(node)}/metrics", timeout=10) as answer:
        return str(answer.read().decode())


def shown_states(nodes: Iterable[Node]) -> list[str]:
    """Return the state of the run from each of these agents that reports it."""
    text = "".join(map(scrape, nodes))
    return re.findall(r'^lmres_run_state{.*state="(\w+)".*} 1.0$', text, re.MULTILINE)


def shown_role(node: Node) -> str:
    """Return the role and the slot that the metrics of an agent show."""
    text = scrape(node)
    role = re.search(r'^lmres_role{.*role="(\w+)".*} 1.0$', text, re.MULTILINE)
    slot = re.search(r"^lmres_slot{.*} (\d+).0$", text, re.MULTILINE)
    return " ".join(found.group(1) for found in (role, slot) if found is not None)
