"""What a policy in ``mode: quorum`` asks of the run."""

import pytest

from lmres import assembly
from lmres.errors import ConfigError
from lmres.policy.schema import Quorum, parse_policy
from lmres.quorum.launch import check_node_count
from lmres.rendezvous.options import AgentOptions, parse_options


def options(nodes: int, most: int) -> AgentOptions:
    return parse_options(endpoint="host:29400", run_id="r", min_nodes=nodes, max_nodes=most, local_addr=None, config={})


def test_the_nodes_must_be_enough_for_the_policy() -> None:
    check_node_count(options(4, 6), Quorum(replica_nodes=2, min_replicas=2))
    check_node_count(options(2, 6), Quorum(world="dynamic", min_replicas=6))
    with pytest.raises(ConfigError, match="expected a multiple"):
        check_node_count(options(3, 4), Quorum(replica_nodes=2))
    with pytest.raises(ConfigError, match="at most 2"):
        check_node_count(options(2, 6), Quorum(min_replicas=3))


@pytest.mark.parametrize("accept", ["equivalent", "exact", "any"])
def test_only_an_exact_resume_has_no_meaning(monkeypatch: pytest.MonkeyPatch, accept: str) -> None:
    named: list[str] = []
    monkeypatch.setattr(assembly.log, "warning", lambda text, names: named.append(names))
    policy = parse_policy(f"schema_version: 1\nmode: quorum\nrecovery: {{accept: {accept}}}", source="test")
    assembly.warn_of_unused_settings(policy)
    assert named == ["recovery.accept"] * (accept == "exact")


@pytest.mark.parametrize("mode", ["restart", "quorum"])
def test_settings_without_effect_are_named(monkeypatch: pytest.MonkeyPatch, mode: str) -> None:
    named: list[str] = []
    monkeypatch.setattr(assembly.log, "warning", lambda text, names: named.extend(names.split(", ")))
    more = "recovery: {on_no_standby: fail, rehearse_at_step: 5}\ncheckpoint: {replicas: 3}\nquorum: {min_replicas: 2}"
    assembly.warn_of_unused_settings(parse_policy(f"schema_version: 1\nmode: {mode}\n{more}", source="test"))
    assert named == ([] if mode == "quorum" else ["quorum.min_replicas"])
