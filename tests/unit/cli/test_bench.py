"""``lmres bench``: wrong arguments, and its output."""

import argparse
import json
from pathlib import Path
from typing import Any

import pytest

from lmres.cli import bench
from lmres.cli.main import build_parser, main
from tests.support.messages import mentions

Captured = pytest.CaptureFixture[str]


def checked(*argv: str) -> argparse.Namespace:
    arguments = build_parser().parse_args(["bench", *argv])
    bench.validate_arguments(arguments)
    return arguments


@pytest.mark.parametrize(
    ("argv", "words"),
    [
        (("--timeout", "0"), "--timeout: found '0'"),
        (("--timeout", "nan"), "above 0"),
        (("--timeout", "soon"), "seconds"),
        (("--faults", "disk"), "invalid choice: 'disk'"),
        (("--nnodes", "2:3"), "also pass --rdzv-endpoint"),
        (("--rdzv-endpoint", "h:1", "--nnodes", "3:3"), "less than MAX"),
        (("--rdzv-endpoint", "h:1", "--nnodes", "1:2"), "at least 2"),
        (("--rdzv-endpoint", "h:port"), "port"),
        (("--policy", "/no/such/file"), "cannot be read"),
        (("--keep", "/proc/no"), "cannot create"),
        (("--frobnicate",), "unrecognized arguments"),
    ],
)
def test_wrong_arguments_are_refused(argv: tuple[str, ...], words: str, capsys: Captured) -> None:
    code = main(["bench", *argv, "--json"])
    error = json.loads(capsys.readouterr().out)
    assert code == error["exit_code"] == 64
    assert words in error["error"]


def test_a_bad_policy_is_refused_before_anything_starts(tmp_path: Path, capsys: Captured) -> None:
    path = tmp_path / "policy.yaml"
    path.write_text("schema_version: 1\nworkers: {warn: true}\n")
    assert main(["bench", "--policy", str(path), "--json"]) == 64
    assert "warm" in capsys.readouterr().out


def test_defaults() -> None:
    found = checked()
    assert (found.rdzv_endpoint, found.nnodes, found.faults, found.timeout) == (None, "2:3", ["worker", "node"], 180.0)
    assert checked("--rdzv-endpoint", "h:1", "--nnodes", "4:6").nnodes == "4:6"


def test_rendering() -> None:
    phases: dict[str, Any] = dict.fromkeys(bench.PHASES, 0.25)
    phases["restore_s"] = None
    agents = [{"slot": slot, "node_id": "a", "cause": "", **phases} for slot in (0, 1)]
    text = bench.render(
        {
            "worker": {"planted_here": True, "step_s": 0.4, "agents": agents},
            "node": {"planted_here": True, "step_s": None, "agents": []},
        },
        width=100,
    )
    lines = text.splitlines()
    assert lines[0].split() == [
        "fault",
        "slot",
        *["detect", "decide", "stop", "rendezvous", "start", "restore", "first", "step", "total"],
    ]
    assert [line.split()[:3] for line in lines[1:3]] == [["worker", "killed", "0"], ["worker", "killed", "1"]]
    assert " - " in lines[1]
    assert lines[3:] == [
        "worker killed: 0.40 s to the next step",
        "node killed here: see the output of the other hosts for the recovery time",
    ]
    assert mentions(bench.render({}, width=100), "no recovery")
