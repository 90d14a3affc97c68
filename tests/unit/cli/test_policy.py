from __future__ import annotations

import json
from pathlib import Path
from unittest.mock import patch

import pytest

from lmres.cli.doctor import host, launch, memory
from lmres.cli.doctor.command import render, run_checks
from lmres.cli.doctor.finding import CheckResult
from lmres.cli.main import main
from lmres.policy.schema import Policy, parse_policy, policy_schema, policy_to_dict
from tests.support.messages import mentions

Captured = pytest.CaptureFixture[str]


@pytest.fixture
def good(tmp_path: Path) -> str:
    path = tmp_path / "good.yaml"
    path.write_text("\ufeffschema_version: 1\nmode: quorum\n", encoding="utf-8")
    return str(path)


@pytest.fixture
def bad(tmp_path: Path) -> str:
    path = tmp_path / "bad.yaml"
    path.write_text("schema_version: 1\nmoed: quorum\n")
    return str(path)


def test_show_prints_the_effective_policy(good: str, capsys: Captured) -> None:
    assert main(["policy", "show", good]) == 0
    assert parse_policy(capsys.readouterr().out, source="out") == Policy(mode="quorum")
    assert main(["policy", "show"]) == 0
    assert parse_policy(capsys.readouterr().out, source="out") == Policy()


@pytest.mark.parametrize("where", [0, 1, 2, 3])
def test_json_is_valid_at_every_level(where: int, good: str, capsys: Captured) -> None:
    argv = ["policy", "show", good]
    argv.insert(where, "--json")
    assert main(argv) == 0
    assert json.loads(capsys.readouterr().out) == policy_to_dict(Policy(mode="quorum"))


def test_check_gives_the_verdict(good: str, bad: str, capsys: Captured) -> None:
    assert main(["policy", "check", good]) == 0
    assert "valid" in (out := capsys.readouterr().out) and "refuse" not in out
    assert main(["policy", "check", bad]) == 64
    captured = capsys.readouterr()
    assert captured.out == "" and mentions(captured.err, "line 2", "moed", "unknown")
    assert main(["policy", "check", bad, "--json"]) == 64
    captured = capsys.readouterr()
    assert json.loads(captured.out)["valid"] is False and captured.err == ""


def test_check_says_what_agents_refuse(tmp_path: Path, capsys: Captured) -> None:
    path = tmp_path / "policy.yaml"
    path.write_text("schema_version: 1\nmode: quorum\nquorum: {algorithm: diloco, world: dynamic}\n")
    assert main(["policy", "check", str(path)]) == 64
    assert mentions(capsys.readouterr().err, "refuse", "quorum.algorithm", "'diloco'")
    path.write_text("schema_version: 1\nmode: quorum\nquorum: {world: dynamic}\n")
    assert main(["policy", "check", str(path)]) == 0


def test_other_errors_are_one_json_value_too(bad: str, capsys: Captured) -> None:
    assert main(["--json", "policy", "show", bad]) == 64
    captured = capsys.readouterr()
    assert json.loads(captured.out)["exit_code"] == 64 and captured.err == ""


def test_schema(capsys: Captured) -> None:
    assert main(["policy", "schema"]) == 0
    assert json.loads(capsys.readouterr().out) == json.loads(json.dumps(policy_schema()))


def test_files_that_can_not_be_read(tmp_path: Path, capsys: Captured) -> None:
    (tmp_path / "latin").write_bytes(b"schema_version: 1\n# \xe9\n")
    (tmp_path / "big").write_bytes(b"#" * (2 << 20))
    for name, part in (
        ("latin", "line 2: not UTF-8"),
        ("big", "bytes"),
        ("none", "cannot be read"),
        ("", "cannot"),
    ):
        assert main(["policy", "check", str(tmp_path / name)]) == 64
        assert part in capsys.readouterr().err


@pytest.mark.parametrize(
    "argv",
    [[], ["nothing"], ["policy"], ["policy", "check"], ["policy", "show", "--jso"], ["doctor", "--max-restarts=x"]],
)
def test_usage_errors_exit_with_64(argv: list[str], capsys: Captured) -> None:
    assert main(argv) == 64
    assert "usage: lmres" in capsys.readouterr().err


def test_version(capsys: Captured) -> None:
    assert main(["version", "--json"]) == 0
    assert {"lmres", "torch", "python"} <= json.loads(capsys.readouterr().out).keys()
    assert main(["version"]) == 0
    assert capsys.readouterr().out.startswith("lmres ")


def test_a_check_that_breaks_does_not_end_the_others() -> None:
    def broken() -> CheckResult:
        raise RuntimeError("boom")

    findings = run_checks({"broken": broken, "fine": lambda: CheckResult("ok", "all well")})
    assert [finding.status for finding in findings.values()] == ["fail", "ok"]
    assert "boom" in findings["broken"].found
    assert mentions(render(findings), "2 checks", "1 failed", "0 with")


@pytest.mark.parametrize(("value", "status"), [(None, "skip"), (0, "warn"), (3, "ok")])
def test_advice_on_restarts(value: int | None, status: str) -> None:
    assert launch.check_max_restarts(value).status == status


@pytest.mark.parametrize(
    ("head", "want"),
    [
        ("#!/opt/env/bin/python3.11\nimport sys\n", "/opt/env/bin/python3.11"),
        ("#! /opt/env/bin/python -s\n", "/opt/env/bin/python"),
        ("#!/bin/sh\n'''exec' \"/a b/bin/python\" \"$0\" \"$@\"\n' '''\n", "/a b/bin/python"),
        ("#!/bin/sh\n'''exec' /a/bin/python \"$0\" \"$@\"\n' '''\n", "/a/bin/python"),
        ("#!/usr/bin/env no-such-python\n", None),
        ("#!/bin/bash\n", None),
        ("\x7fELF", None),
        ("", None),
    ],
)
def test_the_interpreter_of_a_script(head: str, want: str | None, tmp_path: Path) -> None:
    script = tmp_path / "torchrun"
    script.write_text(head)
    assert launch.script_interpreter(script) == (None if want is None else Path(want))


@pytest.mark.parametrize(
    ("addresses", "canonical", "status"),
    [
        (["10.0.0.5"], "host.example.org", "ok"),
        (["127.0.1.1"], "host", "warn"),
        ([], "host", "warn"),
        (["fd00::5"], f"5.{'0.' * 31}ip6.arpa", "warn"),
    ],
)
def test_the_host_name_as_peers_see_it(addresses: list[str], canonical: str, status: str) -> None:
    with (
        patch("socket.getfqdn", return_value=canonical),
        patch.object(host.network, "system_lookup", return_value=addresses),
    ):
        finding = host.check_host_name()
    assert finding.status == status
    assert (finding.status == "ok") or "--local-addr" in finding.advice


def test_the_checks_of_this_host_find_something() -> None:
    for check in (memory.check_memory, host.check_open_files, host.check_process_control):
        assert check().status in {"ok", "warn"}
    assert host.check_endpoint(None).status == "skip"
    assert host.check_endpoint("127.0.0.1:0").status == "fail"


YAML, TOML = "schema_version: 1\n", "schema_version = 1\n"
ODD_POLICIES = {
    "surrogate.yaml": (YAML + 'checkpoint.durable.directory: "a\\ud800b"\n', "line 2", "lone surrogate"),
    "surrogate_key.yaml": (YAML + '"\\udcff": 1\n', "line 2", "lone surrogate"),
    "surrogate.toml": (TOML + 'checkpoint.disk_folder = "a\\ud800b"\n', "line 2", "not TOML"),
    "variable.yaml": (YAML + "checkpoint.durable.directory: $ODD/ck\n", "directory", "not valid UTF-8"),
    "dotted.toml": (TOML + "a." * 15_000 + "a = 1\n", "line 2", "15000 dots", "at most 128"),
    "dotted.yaml": (YAML + "? " + "checkpoint." * 15_000 + "a\n: 1\n", "line 2", "unknown field"),
    "nested.toml": (TOML + "interval = " + ("[\n{" + "a." * 100 + "a = ") * 50 + "1" + "}]" * 50, "too deeply nested"),
    "keys.yaml": (YAML + "".join(f"key_{i}: 1\n" for i in range(9000)), "more than 500 keys", "unknown"),
    "fewer_keys.yaml": (YAML + "".join(f"key_{i}: 1\n" for i in range(400)), "400 problems", "key_0: unknown"),
    "keys.toml": (TOML + "".join(f"key_{i} = 1\n" for i in range(9000)), "characters", "at most 65536"),
}


@pytest.mark.parametrize("name", ODD_POLICIES)
def test_an_odd_or_oversized_policy_is_refused_with_its_cause(
    name: str, tmp_path: Path, capsys: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    text, *causes = ODD_POLICIES[name]
    monkeypatch.setenv("ODD", "/data/\udcff")
    (tmp_path / name).write_text(text)
    assert main(["policy", "check", str(tmp_path / name)]) == 64
    message = capsys.readouterr().err
    assert mentions(message, *causes) and len(message) < 10_000


@pytest.mark.parametrize("directory", ["/data/josé", "/data/run #1", "/data/a: 'b'", "/data/\U0001f680", "1e3", None])
def test_one_field_is_shown_as_a_script_needs_it(directory: str | None, tmp_path: Path, capsys: Captured) -> None:
    policy = tmp_path / "policy.json"
    policy.write_text(json.dumps({"schema_version": 1, "checkpoint.durable.directory": directory}))
    assert main(["policy", "show", str(policy), "--field", "checkpoint.durable.directory"]) == 0
    assert capsys.readouterr().out == f"{directory or ''}\n"
    assert main(["policy", "show", "--field", "checkpoint.replica"]) == 64
    assert "checkpoint.replicas" in capsys.readouterr().err


def test_explain_finds_a_value_by_its_setting(capsys: Captured) -> None:
    assert main(["explain", "declared"]) == 0
    assert "workers.resume (policy field)" in capsys.readouterr().out


def test_a_bad_id_is_reported_under_the_option_that_was_given(capsys: Captured) -> None:
    assert main(["run", "--id", "a\tb", "--", "true"]) == 64
    assert capsys.readouterr().err.startswith("lmres: --id: ")
