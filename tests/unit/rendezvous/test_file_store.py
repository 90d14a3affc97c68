"""``store_type=file`` joins the agents of one host: the doctor checks its port, and an agent warns of other hosts."""

import json
import logging
from pathlib import Path

import pytest
from torch.distributed.elastic.rendezvous import RendezvousParameters

from lmres import assembly
from lmres.cli.doctor import command
from lmres.cli.main import main
from lmres.rendezvous.options import file_store_endpoint


def test_the_doctor_checks_the_port_that_the_file_stands_for(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    run_checks, file = command.run_checks, str(tmp_path / "store")
    monkeypatch.setattr(command, "run_checks", lambda checks: run_checks({"endpoint": checks["endpoint"]}))
    main(["doctor", "--json", "--rdzv-endpoint", file, "--rdzv-conf", "store_type=file"])
    (check,) = json.loads(capsys.readouterr().out)["checks"]
    assert file_store_endpoint(file) in json.dumps(check)


@pytest.mark.parametrize(
    ("kind", "endpoint", "nodes", "warnings"),
    [("file", "store", 2, 1), ("file", "store", 1, 0), ("file", "localhost:5", 2, 0), ("tcp", "localhost:5", 2, 0)],
)
def test_an_agent_warns_of_a_file_for_several_nodes(
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    kind: str,
    endpoint: str,
    nodes: int,
    warnings: int,
) -> None:
    monkeypatch.setattr(assembly, "setup_logging", lambda level: None)  # it would take over this process's output
    monkeypatch.setattr(assembly, "LmresHandler", lambda *parts: None)
    monkeypatch.setattr(assembly, "log", logging.getLogger(__name__))
    assembly.make_handler(RendezvousParameters("lm_resiliency", endpoint, "run", 1, nodes, store_type=kind))
    assert sum("store_type=tcp" in message for message in caplog.messages) == warnings
