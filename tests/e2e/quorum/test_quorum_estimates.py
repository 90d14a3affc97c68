"""``mode: quorum``: a figure that lacks a replica is named as an estimate, or waits for that replica."""

import json
import re
from pathlib import Path

import pytest

from lmres.cli.main import main
from tests.e2e.kit.cluster import Node, wait_until
from tests.e2e.kit.frameworks import BEFORE_IMPORTS, IMPORTED, PYTHON
from tests.e2e.kit.replicas import training
from tests.e2e.kit.running import PROGRAMS

WAIT = "checkpoint: {interval_steps: 4}\n"
ESTIMATE = "quorum: {on_missing: estimate}\n"


def line_of(program: str, comment: str) -> str:
    """Return the name and the number of the line of a program that ends with this comment."""
    lines = (PROGRAMS / program).read_text().splitlines()
    return f"{program}:{next(number for number, line in enumerate(lines, 1) if line.endswith(f'# {comment}'))}"


def estimates_in(node: Node) -> list[str]:
    return [line for line in node.log.splitlines() if "is an estimate" in line]


def test_sums_without_a_replica_keep_their_scale_and_are_named(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with training(tmp_path, "a", "b", "c", nnodes="3:3", program="quorum_sums.py", policy=ESTIMATE) as run:
        lost, first = run.lose_stalled_node(2)
        wait_until("two validations without the replica", lambda: run.notes(0)[45:])
        status = ["status", "--rdzv-endpoint", run.agents.endpoint, "--rdzv-id", run.agents.run_id]
        assert main([*status, "--json"]) == 0
        shown = json.loads(capsys.readouterr().out)
        assert shown["steps_by_replicas"] == {"3": 24, "2": shown["step"] - 24}
        assert main(status) == 0
        assert "24 steps ran with 3 replicas" in capsys.readouterr().out
        run.finish(lost)

        notes = run.notes(0)
        assert [(note["tokens"], note["replicas"]) for note in notes[23:25]] == [(60, [3, 3]), (45, [2, 3])]
        for figure in ("loss", "norm"):
            assert [note[figure] for note in notes[:45]] == pytest.approx([notes[0][figure]] * 45, rel=0.005)
        assert [notes[step - 1]["validation"] for step in (20, 30)] == [[14.5, 30], [9.5, 30]]

        figures = ("tokens", "loss", "stop", "validation")
        sources = [line_of("quorum_sums.py", f"figure: {figure}") for figure in figures]
        events = first.events("collective_estimated", live=2, replicas=3)
        for source, line, event in zip(sources, estimates_in(first), events, strict=True):
            assert source in line and source in event["source"]
        assert [(event["result"], event["step"]) for event in events[2:]] == [("maximum", 25), ("sum", 30)]

        fewer = len(notes) - 24
        share = fewer / (3 * len(notes))
        summary = f"24 steps ran with 3 replicas, {fewer} with 2; {share:.1%} of the batches were not trained on"
        assert any("the run has succeeded" in line and line.endswith(summary) for line in first.log.splitlines())
        assert first.events("run_finished", steps_by_replicas={"3": 24, "2": fewer}, untrained_share=share)


def test_a_validation_waits_for_the_standby_but_the_steps_do_not(tmp_path: Path) -> None:
    """After only one validation, the next is not foreseen. The healthy nodes spend none of their restarts on it."""
    settings = {"policy": WAIT, "max_restarts": 0, "env": {"STALLS_IN": "15"}}
    with training(tmp_path, *"abcs", nnodes="3:4", program="quorum_sums.py", **settings) as run:
        run.wait_standby()
        lost, first = run.lose_stalled_node(2)
        wait_until("validations with the standby", lambda: any(note["step"] > 45 for note in run.notes(2)))
        run.finish(lost)

        notes = run.notes(0)
        validations = {note["step"]: note["validation"] for note in notes if "validation" in note}
        assert validations == {step: [14.5, 30] for step in range(10, notes[-1]["step"] + 1, 10)}
        assert (notes[14]["pid"], notes[14]["replicas"]) == (notes[0]["pid"], [2, 3])
        validation = line_of("quorum_sums.py", "figure: validation")
        assert re.search(rf"{validation}\).* needs all replicas", first.log)
        assert len(estimates_in(first)) == 3 and validation not in "".join(estimates_in(first))

        # The steps without the replica still count after all replicas have restarted, unless they were repeated.
        live_by_step = {note["step"]: note["replicas"][0] for note in notes}
        fewer = list(live_by_step.values()).count(2)
        (finished,) = first.events("run_finished")
        assert finished["steps_by_replicas"].get("2", 0) == fewer
        assert finished["steps_by_replicas"]["3"] == len(live_by_step) - fewer


def test_a_stopped_run_counts_its_steps_too(tmp_path: Path) -> None:
    with training(tmp_path, "a", "b", "c", nnodes="3:3", program="quorum_sums.py", policy=ESTIMATE) as run:
        _, first = run.lose_stalled_node(2)
        wait_until("steps without the replica", lambda: run.notes(0)[45:])
        assert main(["stop", "--rdzv-endpoint", run.agents.endpoint, "--rdzv-id", run.agents.run_id]) == 0
        assert first.wait_exit() == 77
        assert re.search(r"this agent ends .* 24 steps ran with 3 replicas, \d+ with 2", first.log)


@pytest.mark.parametrize("on_missing", ["estimate", "wait"])
@pytest.mark.parametrize("trainer", ["transformers", "lightning"])
def test_the_metric_of_a_trainer_is_true_or_named(tmp_path: Path, trainer: str, on_missing: str) -> None:
    imported = (*BEFORE_IMPORTS, "torch._dynamo", *IMPORTED[f"with_{trainer}.py"])
    settings = {"python": str(PYTHON), "imported": imported, "env": {"TRAINER": trainer}}
    names, policy = ("abs", WAIT) if on_missing == "wait" else ("ab", ESTIMATE)
    with training(tmp_path, *names, program="quorum_evaluating.py", policy=policy, **settings) as run:
        lost, first = run.lose_stalled_node(1)
        wait_until("three evaluations after the loss", lambda: any(note["step"] >= 50 for note in run.notes(0)))
        run.finish(lost)

        metrics = {(note["step"], note["metric"]) for note in run.notes(0) if note["step"]}
        named = [line for line in estimates_in(first) if "evaluation_loop" in line and "in the evaluation" in line]
        if on_missing == "wait":
            assert metrics >= {(step, 5.5) for step in range(10, 60, 10)} and {metric for _, metric in metrics} == {5.5}
            assert not named and estimates_in(first), "only the evaluation waits"
        else:
            assert (20, 5.5) in metrics and (30, 5.5) not in metrics
            assert named and all(line_of("quorum_evaluating.py", f"the call of {trainer}") in line for line in named)
