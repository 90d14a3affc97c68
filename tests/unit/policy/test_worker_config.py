"""The worker configuration and the keys of LM Resiliency."""

from dataclasses import replace
from pathlib import Path

import pytest

from lmres.cli.doctor.run import check_same_policy
from lmres.cli.main import main
from lmres.errors import ConfigError
from lmres.policy.load import load_policy
from lmres.policy.schema import Durable, parse_policy
from lmres.rendezvous.agent.registration import make_settings
from lmres.rendezvous.options import AgentOptions, parse_options, split_conf
from lmres.rendezvous.torch_agent import read_worker_spec
from lmres.system.addresses import default_node_id
from tests.support.messages import mentions
from tests.support.samples import member_of

TOML = """schema_version = 1
interval = 20  # steps
enable_detection = false

[checkpoint]
disk_folder = "/shared/état"
disk_flush_interval = 5
replication_jump = 8

[replay]
scale_factors = [0.5]
hang_stall_threshold_s = 90
straggler_min_slowdown_ratio = 2.5
straggler_confirmation_rounds = 4
"""
YAML = """schema_version: 1
checkpoint: {interval_steps: 20, durable: {directory: /shared/état, interval_steps: 20}}
detection:
  {enabled: false, straggler: {slowdown: 2.5, windows: 4}, corruption: {interval_steps: 20}}
"""


def saved(folder: Path, text: str, name: str = "worker.toml", encoding: str = "utf-8") -> str:
    (folder / name).write_bytes(text.encode(encoding))
    return str(folder / name)


def options(conf: str) -> AgentOptions:
    return parse_options(endpoint="a:1", run_id="r", min_nodes=1, max_nodes=2, local_addr=None, config=split_conf(conf))


@pytest.mark.parametrize(
    ("name", "encoding", "newline"),
    [("worker.toml", "utf-8", "\n"), ("worker.toml.txt", "utf-8-sig", "\r\n"), ("WORKER.TOML", "utf-8", "\r")],
)
def test_show_prints_the_policy_as_yaml_and_names_what_has_no_counterpart(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], name: str, encoding: str, newline: str
) -> None:
    file = saved(tmp_path, TOML.replace("\n", newline), name, encoding)
    assert main(["policy", "show", file]) == 0
    shown = capsys.readouterr().out
    assert parse_policy(shown, source="shown") == parse_policy(YAML, source="expected") == load_policy(file)
    assert main(["policy", "check", file]) == 0
    for said in (shown, capsys.readouterr().out):
        assert mentions(said, "checkpoint.replication_jump", "replay.scale_factors")


@pytest.mark.parametrize("table", ["", "disk_flush_interval = 50", "disk_flush_interval = 0\ndisk_folder = 'ck'"])
def test_files_are_written_only_to_a_folder_that_is_named(tmp_path: Path, table: str) -> None:
    assert load_policy(saved(tmp_path, f"schema_version = 1\n[checkpoint]\n{table}")).checkpoint.durable == Durable()


@pytest.mark.parametrize(("encoding", "line"), [("utf-16", 1), ("cp1252", 6)])
def test_toml_must_be_utf_8(tmp_path: Path, encoding: str, line: int) -> None:
    with pytest.raises(ConfigError, match=f"line {line} is not UTF-8"):
        load_policy(saved(tmp_path, TOML, encoding=encoding))


def test_yaml_stays_yaml_under_any_name(tmp_path: Path) -> None:
    assert load_policy(saved(tmp_path, YAML)) == parse_policy(YAML, source="expected")


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("interval = 3", ["schema_version"]),
        ("schema_version = 2", ["schema_version", "2"]),
        ("schema_version = true", ["schema_version", "true"]),
        ("schema_version = 1\ninterval = ", ["TOML"]),
        ("schema_version = 1\ninterval =\u00a03", ["line 2", "no-break space"]),
        ("schema_version = 1\ncheckpoint.disk_folder = \u201c/d\u201d", ["line 2", "\u201c/d\u201d"]),
        ("schema_version = 1\nintervall = 3\nenable_detection = 1", ["intervall", "'interval'", "enable_detection"]),
        ("schema_version = 1\ninterval = 0\nreplay = 3", ["interval", "from 1", "[replay]"]),
        ("schema_version = 1\n[checkpoint]\ndisk_flush_interval = -1", ["checkpoint.disk_flush_interval", "-1"]),
        (
            "schema_version = 1\n[replay]\nstraggler_min_slowdown_ratio = nan",
            ["replay.straggler_min_slowdown_ratio", "nan"],
        ),
        ("schema_version = 1\nadapter = 'mine:make'", ["adapter", "mine:make"]),
    ],
)
def test_a_mistake_is_named_as_it_was_written(tmp_path: Path, text: str, words: list[str]) -> None:
    with pytest.raises(ConfigError) as refused:
        load_policy(saved(tmp_path, text))
    assert mentions(str(refused.value), *words)


def test_the_keys_in_milliseconds_hold_also_without_a_policy() -> None:
    given = options("lm_resiliency_heartbeat_timeout_ms=900,lm_resiliency_join_timeout_ms=7000")
    config = make_settings(given, None, read_worker_spec(None), me=member_of("a"), store_exits_with_agent=False).config
    assert (config.heartbeat_timeout_ms, config.heartbeat_interval_ms, given.join_timeout_s) == (900, 300, 7)


@pytest.mark.parametrize(
    "conf", ["heartbeat_timeout_ms=5", "poll_interval_ms=soon", "join_timeout_ms=0", "join_timeout_ms=9,join_timeout=9"]
)
def test_a_bad_number_of_milliseconds_is_refused(conf: str) -> None:
    with pytest.raises(ConfigError, match=conf.partition("=")[0]):
        options(f"lm_resiliency_{conf}")


def test_a_machine_id_that_cannot_be_read_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LM_RESILIENCY_MACHINE_ID_PATH", str(tmp_path / "missing"))
    with pytest.raises(ConfigError, match="LM_RESILIENCY_MACHINE_ID_PATH"):
        default_node_id()


def test_doctor_allows_for_a_heartbeat_from_the_command_line(tmp_path: Path) -> None:
    file = str(saved(tmp_path, "schema_version = 1"))
    policy = load_policy(file)
    of_run = options("lm_resiliency_heartbeat_timeout_ms=900").effective_policy(policy)
    found = [check_same_policy(each, file).status for each in (policy, of_run, replace(of_run, mode="quorum"))]
    assert found == ["ok", "warn", "fail"]


@pytest.mark.parametrize("conf", ["checkpoints=/files", "report_only=1", "elastic_min_nodes=1"])
def test_doctor_allows_for_the_options_of_the_command(tmp_path: Path, conf: str) -> None:
    file = str(saved(tmp_path, "schema_version = 1"))
    of_run = options(conf).effective_policy(load_policy(file))
    assert of_run != load_policy(file)
    assert [check_same_policy(each, file).status for each in (of_run, replace(of_run, mode="quorum"))] == ["ok", "fail"]
