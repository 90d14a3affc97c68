"""What an agent in mode quorum passes on to its workers."""

from dataclasses import replace

import msgspec

from lmres.link.environment import REPLICA_VARIABLE
from lmres.policy import parse_policy
from lmres.quorum.endpoint import ReplicaSettings
from lmres.quorum.launch import replica_env, replica_rdzv_conf
from lmres.rendezvous.options import AgentOptions, split_conf
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner.vacancies import empty_slot
from lmres.rendezvous.workers.fork_safety import LAUNCH_VARIABLES
from tests.unit.rendezvous.options_kit import options


def parsed(conf: str) -> AgentOptions:
    return options(split_conf(conf), endpoint="a;b;c", min_nodes=1, max_nodes=2)


def test_the_replicas_of_a_program_use_the_store_and_the_ports_of_the_agent() -> None:
    agent = parsed("store_type=etcd, secret_file=/secret, etcd_prefix=/x, ports=4000-4010, node_id=a")
    assert parsed(replica_rdzv_conf(agent)) == replace(agent, node_id=None, is_host=False, has_read_timeout=True)
    assert "ports" not in replica_rdzv_conf(parsed("store_type=etcd"))


def test_unchanged_workers_get_the_policy_without_its_secret() -> None:
    text = "schema_version: 1\nmode: quorum\ncheckpoint: {interval_steps: 4}\nquorum: {algorithm: diloco}\n"
    policy = parse_policy(text + "observe: {webhook: 'https://chat.example/token'}", source="test")
    plan = Plan(generation=1, from_generation=0, action="start", active=(empty_slot(0),), reason="", group=0)
    options = parsed("store_type=etcd")
    env = replica_env(options, policy, options.store, "host", plan)
    assert env.keys() <= LAUNCH_VARIABLES, "or a worker could not start warm"
    _, _, encoded = env[REPLICA_VARIABLE].partition(" ")
    assert msgspec.json.decode(encoded, type=ReplicaSettings).policy == parse_policy(text, source="test")
