"""A fact of a worker, on its way to ``lmres status``."""

from types import SimpleNamespace

from lmres.cli.status import render_status
from lmres.link.messages import WorkerStatusEntry
from lmres.rendezvous.agent.worker_group import WorkerGroup
from lmres.rendezvous.workers.process import MAX_STATUS_ENTRIES, MAX_STATUS_ENTRY_CHARS, ReportedState
from tests.unit.observer.kit import RUN, Run


def shown_facts(*ranks: list[tuple[str, str]]) -> dict[str, str]:
    workers = [SimpleNamespace(reported=ReportedState()) for _ in ranks]
    for worker, facts in zip(workers, ranks, strict=True):
        for fact in facts:
            worker.reported.record(WorkerStatusEntry(*fact))
    return WorkerGroup.status_facts.fget(SimpleNamespace(current=workers))


def test_a_node_has_the_last_value_of_each_rank():
    first = [("data", "old"), ("data", "a\nb"), ("dtype", "bf16"), ("gone", "x"), ("gone", "")]
    assert shown_facts(first, [("data", "c"), ("dtype", "bf16")]) == {"data": "a b; c", "dtype": "bf16"}


def test_a_program_cannot_fill_the_heartbeat():
    found = shown_facts([(str(number), "x" * 4000) for number in range(100)])
    assert [len(value) for value in found.values()] == [MAX_STATUS_ENTRY_CHARS] * MAX_STATUS_ENTRIES


def test_the_status_shows_a_report_once_for_the_nodes_that_share_it():
    run = Run(*"abc")
    run.plan(run.first_plan(("a", "b"), ("c",)))
    for node in "abc":  # c is a standby, whose workers are of the past
        run.renews(node, facts={"dtype": "bf16"})
    status = run.status()
    assert [node.facts for node in status.nodes] == [{"dtype": "bf16"}, {"dtype": "bf16"}, {}]
    assert render_status(RUN, status, 100).count("dtype: bf16") == 1
