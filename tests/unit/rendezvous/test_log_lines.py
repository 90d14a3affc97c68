"""The line that says how a run is protected, and lines that each rank would cause."""

import logging
from dataclasses import replace

import pytest

from lmres.policy.load import parse_policy
from lmres.rendezvous.agent.context import rank_log_extra
from lmres.rendezvous.agent.reporting.log_output import RankDedupFilter
from lmres.rendezvous.agent.reporting.protection import ProtectionSummaryLogger, warn_if_snapshots_disabled
from lmres.rendezvous.protocol.records import VaultSummary
from tests.support.messages import mentions

KEEPING = VaultSummary(memory_bytes=3 << 30, memory_limit_bytes=8 << 30, safe_step=1, copies=2, copies_wanted=2)


@pytest.fixture(autouse=True)
def listen(caplog, monkeypatch):
    monkeypatch.setattr(logging.getLogger("lmres"), "propagate", True)
    caplog.set_level(logging.INFO, "lmres")


def policy(text=""):
    return parse_policy(f"schema_version: 1\n{text}", source="test")


def test_the_line_comes_again_only_if_training_goes_on_with_less(caplog):
    line = ProtectionSummaryLogger(policy("checkpoint: {interval_steps: 20, durable: {directory: /files}}"))
    short = replace(KEEPING, copies=1, problem="b: out of reach")
    for step, keeping, standbys in [(20, KEEPING, 0), (40, KEEPING, 1), (60, short, 0), (60, short, 0)]:
        line.on_safe_step(step, keeping, standbys=standbys, replicas=1)
    (first,) = caplog.records
    assert mentions(first.message, "step 20", "2 nodes", "/files every 600 s", "standbys: none")
    assert len(first.message) <= 120
    line.on_safe_step(80, short, standbys=0, replicas=1)
    assert [record.levelname for record in caplog.records] == ["INFO", "WARNING"]
    assert mentions(caplog.messages[1], "one copy only", "b: out of reach")


@pytest.mark.parametrize(
    ("text", "remedy"),
    [(None, "policy=FILE"), ("checkpoint: {enabled: false}", "enabled: true")],
)
def test_protection_that_is_off_is_said_so(caplog, text, remedy):
    warn_if_snapshots_disabled(policy())
    warn_if_snapshots_disabled(text and policy(text))
    (record,) = caplog.records
    assert record.levelname == "WARNING" and mentions(record.message, "no training state is kept", remedy)


def test_one_rank_speaks_for_those_that_say_the_same(caplog):
    def passes(generation, rank, text):
        return once.filter(logging.makeLogRecord({"msg": f"rank {rank}: {text}", **rank_log_extra(generation, rank)}))

    once = RankDedupFilter()
    assert passes(1, 3, "5 bytes") and not passes(1, 0, "17 bytes")
    assert passes(1, 3, "5 bytes") and passes(1, 0, "something else") and passes(2, 0, "17 bytes")
    caplog.set_level(logging.DEBUG, "lmres")
    assert passes(1, 0, "17 bytes")
