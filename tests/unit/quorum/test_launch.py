"""What an agent in mode quorum passes on to its workers."""

from dataclasses import replace

from lmres.quorum.launch import conf_of_replicas
from lmres.rendezvous.options import AgentOptions, split_conf
from tests.unit.options_kit import options


def parsed(conf: str) -> AgentOptions:
    return options(split_conf(conf), endpoint="a;b;c", min_nodes=1, max_nodes=2)


def test_the_replicas_of_a_program_use_the_store_and_the_ports_of_the_agent() -> None:
    agent = parsed("store_type=etcd, secret_file=/secret, etcd_prefix=/x, ports=4000-4010, node_id=a")
    assert parsed(conf_of_replicas(agent)) == replace(agent, node_id=None, is_host=False)
    assert "ports" not in conf_of_replicas(parsed("store_type=etcd"))
