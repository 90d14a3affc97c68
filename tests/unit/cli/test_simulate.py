"""``lmres simulate``: its arguments, its output, and rates from an earlier run."""

import json
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest

from lmres.cli.main import main
from lmres.fleet.sizing import RESTORE_S_PER_GIB
from tests.support.messages import mentions
from tests.unit.observer.kit import Run, event, told_by, write_events

Captured = pytest.CaptureFixture[str]


def simulated(capsys: Captured, *argv: str) -> dict[str, Any]:
    assert main(["simulate", *argv, "--json"]) == 0
    found: dict[str, Any] = json.loads(capsys.readouterr().out)
    return found


@pytest.mark.parametrize(
    ("argv", "words"),
    [
        ((), "--nodes"),
        (("--nodes", "0"), "found '0'; allowed: an integer from 1 to 100000"),
        (("--nodes", "8", "--rates", "lama3"), "did you mean 'llama3'?"),
        (("--nodes", "8", "--rates", "node_last=1"), "did you mean 'node_lost'?"),
        (("--nodes", "8", "--rates", "hang=nan"), "--rates hang: found 'nan'"),
        (("--nodes", "100000", "--rates", "hang=9"), "use fewer days"),
        (("--nodes", "8", "--rates", "trace", "--events", "x"), "not allowed with"),
        (("--nodes", "8", "--plot", "x.png"), "ends in .svg"),
        (("--nodes", "8", "--bench", "/no/file"), "cannot be read"),
        (("--nodes", "8", "--bench", __file__), "expected the output of 'lmres bench --json'"),
        (("--nodes", "8", "--events", "/no/file"), "no such file"),
    ],
)
def test_wrong_arguments_are_refused(argv: tuple[str, ...], words: str, capsys: Captured) -> None:
    assert main(["simulate", *argv, "--json"]) == 64
    assert words in json.loads(capsys.readouterr().out)["error"]


def test_a_slow_link_lengthens_the_lag_and_the_replacement_of_a_host(capsys: Captured) -> None:
    run = ("--nodes", "64", "--standbys", "8", "--state-gib", "14")
    fast, slow = (simulated(capsys, *run, "--link-gbps", gbps)["best"]["lost"] for gbps in ("100", "1"))
    assert slow["restarts"] > 10 * fast["restarts"] and slow["repeated steps"] > fast["repeated steps"]


@pytest.mark.slow
def test_the_same_seed_gives_the_same_advice(capsys: Captured) -> None:
    argv = ("--nodes", "16", "--rates", "trace", "process_crash=0.1", "--days", "5", "--standbys", "0", "1")
    first = simulated(capsys, *argv)
    assert first == simulated(capsys, *argv) != simulated(capsys, *argv, "--seed", "50")
    assert first["best"] in first["rows"] and first["best"]["low"] <= first["best"]["goodput"] <= first["best"]["high"]


def test_a_lost_host_is_detected_after_the_heartbeat_timeout(tmp_path: Path, capsys: Captured) -> None:
    policy = tmp_path / "policy.yaml"
    policy.write_text("schema_version: 1\nheartbeat.timeout_s: 60\n")
    argv = ("--nodes", "16", "--standbys", "8", "--rates", "node_lost=0.01")
    default, longer = (simulated(capsys, *argv, *more)["best"]["lost"] for more in ((), ("--policy", str(policy))))
    assert default["detection"] == pytest.approx(16 * 0.01 * 15 / 86_400, rel=0.15)
    assert longer["detection"] == pytest.approx(4 * default["detection"], rel=0.05)


def test_single_rates_keep_the_loss_of_the_whole_run(capsys: Captured) -> None:
    argv = ("--nodes", "16", "--standbys", "4", "--rates", "node_lost=0.01")
    assert simulated(capsys, *argv)["durable_steps"]
    assert not simulated(capsys, *argv, "run_lost=0")["durable_steps"]


def test_quorum_mode_wins_where_hosts_are_lost_for_long_and_no_standby_is_there(capsys: Captured) -> None:
    argv = ("--nodes", "32", "--standbys", "0", "--replica-nodes", "2")
    assert simulated(capsys, *argv)["best"]["mode"] == "quorum"
    assert simulated(capsys, *argv, "--rates", "process_crash=0.01")["best"]["mode"] == "restart"


@pytest.mark.parametrize("kind", ["node_lost", "process_crash"])
def test_a_large_run_loses_less_than_half_of_what_a_plain_job_does(kind: str, capsys: Captured) -> None:
    """16 hosts of eight workers with 53 GB together, and a fault every three days."""
    size = ("--nodes", "16", "--state-gib", "6.2", "--step-s", "9", "--restart-s", "120", "--standbys", "4")
    found = simulated(capsys, *size, "--rates", f"{kind}=0.0208")
    assert found["capture_steps"] is None and 60 < found["interval_s"] <= 600
    assert 0 < found["cost"] < found["plain"]["cost"] / 2 < 0.01


def test_text_and_picture(tmp_path: Path, capsys: Captured) -> None:
    plot = tmp_path / "plot.svg"
    assert main(["simulate", "--nodes", "16", "--standbys", "0", "1", "--plot", str(plot)]) == 0
    out = capsys.readouterr().out
    assert mentions(out, "1 standby", "16 nodes") and "goodput of" in out and "\n1 * " in out
    words = [element.text for element in ElementTree.parse(plot).iter() if element.text and element.text.strip()]
    assert {"0", "1", "idle standbys", "no standby"} <= set(words)


def test_rates_and_times_of_an_earlier_run(tmp_path: Path, capsys: Captured) -> None:
    run = Run("a", "b", "c")
    run.fail()
    run.settle()
    done = event("recovery_completed", 2, 86_501.0, "a", cause="x", detect_s=0.5, total_s=20.5)
    folder = write_events(tmp_path / "a", [*told_by(run, "a", 100.0), done])
    found = simulated(capsys, "--nodes", "8", "--events", str(folder))
    assert found["restart_s"] == 20 and found["rates"]["process_crash"] == pytest.approx(1 / 3)
    bench = tmp_path / "bench.json"
    bench.write_text(json.dumps({"nnodes": "2:3", "faults": {"node": {"agents": [{"detect_s": 1, "total_s": 4}]}}}))
    assert simulated(capsys, "--nodes", "8", "--bench", str(bench))["restart_s"] == pytest.approx(
        3 + 4 * RESTORE_S_PER_GIB
    )
