"""Paths and values mean what they say, wherever they are typed. What could mean two things is refused."""

import json
from pathlib import Path

import jsonschema
import pytest

from lmres.cli.drill import resolve_campaign
from lmres.cli.main import build_parser, main
from lmres.drill.campaign import load_campaign
from lmres.errors import ConfigError
from lmres.policy.load import load_policy
from lmres.policy.paths import escape_dollars, local_path
from lmres.policy.schema import Policy, parse_policy, policy_digest, policy_schema, policy_to_dict, policy_to_yaml
from tests.support.messages import mentions
from tests.unit.rendezvous.options_kit import options, refusal


@pytest.fixture(autouse=True)
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("UNSET", raising=False)
    for name, value in {"SCRATCH": "/s", "HOME": "/h", "EMPTY": "", "REMOTE": "gs://b", "HERE": str(tmp_path)}.items():
        monkeypatch.setenv(name, value)


def with_directory(directory: str) -> Policy:
    Path("p.yaml").write_text(f"schema_version: 1\ncheckpoint: {{durable: {{directory: '{directory}'}}}}")
    return load_policy("$HERE/p.yaml")


@pytest.mark.parametrize(
    ("text", "path"),
    [
        ("$SCRATCH/ck", "/s/ck"),
        ("${SCRATCH}2/ck", "/s2/ck"),
        ("~/ck", "/h/ck"),
        ("a$$SCRATCH/b$", "a$SCRATCH/b$"),
        ("file:///a%20b", "/a b"),
        ("file:/a", "/a"),
        ("file://$SCRATCH/ck", "/s/ck"),
        ("run:1/ck", "run:1/ck"),
    ],
)
def test_a_path(text: str, path: str) -> None:
    assert local_path(text, what="x") == path == local_path(escape_dollars(path), what="x")
    assert options({"state_dir": text}).state_dir == path
    policy = with_directory(text)
    assert local_path(policy.checkpoint.durable.directory, what="x") == path
    Path("shown.yaml").write_text(policy_to_yaml(policy))
    assert load_policy("shown.yaml") == policy


@pytest.mark.parametrize(
    ("text", "word"),
    [
        ("$UNSET/ck", "UNSET"),
        ("${EMPTY}/ck", "empty"),
        ("${SCRATCH:-/x}", "NAME"),
        ("$(pwd)/ck", "NAME"),
        ("~nobody-has-this-name/ck", "home"),
        ("s3://b/ck", "URL"),
        ("s3:/b/ck", "URL"),
        ("$REMOTE/ck", "URL"),
        ("file://host/ck", "URL"),
    ],
)
def test_what_is_no_path_is_refused_everywhere(text: str, word: str, capsys: pytest.CaptureFixture[str]) -> None:
    is_bucket = text.startswith(("s3:", "$REMOTE"))  # which only the directory may be
    with pytest.raises(ConfigError, match=word):
        with_directory("file://host/ck" if is_bucket else text)
    for key in ("state_dir", "policy", "secret_file", "lm_resiliency_restart_context_path"):
        assert mentions(refusal({key: text}), key, word)
    for command in (["policy", "check", "p.yaml"], ["secret", text], ["incidents", "--events", text]):
        assert main(command) == 64
        assert word in capsys.readouterr().err
    assert [path.name for path in Path().iterdir()] == ["p.yaml"]


@pytest.mark.parametrize("text", ["$SCRATCH/ck", "$UNSET/ck", "s3://b/ck"])
def test_files_under_the_unexpanded_name_are_not_passed_over(text: str) -> None:
    old = Path(text).absolute()
    (old / "run").mkdir(parents=True)
    with pytest.raises(ConfigError) as caught:
        with_directory(text)
    advised = str(caught.value).split()[-1]
    assert local_path(with_directory(advised).checkpoint.durable.directory, what="x") == str(old)
    assert local_path(text, what="x", to_read=True) == text


def test_agents_compare_the_values_of_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    here, home = policy_digest(with_directory("$SCRATCH/ck")), policy_digest(with_directory("~/ck"))
    assert here == policy_digest(with_directory("/s/ck"))
    monkeypatch.setenv("SCRATCH", "/local")
    monkeypatch.setenv("HOME", "/other")
    assert here != policy_digest(with_directory("$SCRATCH/ck"))
    assert home == policy_digest(with_directory("~/ck"))


@pytest.mark.parametrize(
    ("name", "text", "value"),
    [
        ("schema_version", "1", 1),
        ("heartbeat.interval_s", "500ms", 0.5),
        ("heartbeat.timeout_s", "5 s", 5.0),
        ("detection.hang_timeout_s", "2m", 120.0),
        ("detection.hang_timeout_s", "AUTO", "auto"),
        ("recovery.strikes_window_s", "1h30m", 5400.0),
        ("checkpoint.durable.interval_s", "10 min", 600.0),
        ("checkpoint.durable.interval_s", "none", None),
        *(("checkpoint.durable.directory", text, None) for text in ("None", "none", "", None)),
        ("checkpoint.durable.directory", "./none", "./none"),
        ("adapter", "None", None),
        ("workers.resume", "Declared", "declared"),
        ("workers.warm", "No", False),
        ("workers.preload", "on", True),
        ("observe.log_level", "DEBUG", "debug"),
        ("observe.log_level", "WARN", "warning"),
        ("checkpoint.interval_steps", "1e3", 1000),
        ("recovery.rehearse_at_step", "1_000", 1000),
        ("checkpoint.replicas", "3", 3),
        ("checkpoint.overhead_budget", "7%", 0.07),
        ("detection.health.checks", ["GPU", "disk"], ["gpu", "disk"]),
        ("detection.health.command", "test -d $UNSET", "test -d $UNSET"),
    ],
)
def test_a_value_is_read_and_the_schema_accepts_it(name: str, text: object, value: object) -> None:
    for tree in spellings(name, text):
        tree.setdefault("schema_version", 1)
        jsonschema.Draft202012Validator(policy_schema()).validate(tree)
        for written in (json.dumps(tree), json.dumps(tree).replace('"', "")):
            Path("p.yaml").write_text(written)
            found = policy_to_dict(load_policy("p.yaml"))
            for part in name.split("."):
                found = found[part]
            assert (found, type(found)) == (value, type(value))


def spellings(name: str, value: object) -> list[dict[str, object]]:
    """Return the field with dots, nested, and in each mix of both."""
    cuts = [(name[:at], name[at + 1 :]) for at, letter in enumerate(name) if letter == "."]
    return [{name: value}, *({head: inner} for head, rest in cuts for inner in spellings(rest, value))]


def test_agents_with_other_spellings_have_the_same_policy() -> None:
    nested = "checkpoint: {replicas: 3, durable: {directory: d, interval_steps: 50, interval_s: 5400}}"
    mixed = """
checkpoint.durable.interval_s: 1h 30 min
checkpoint:
  durable.directory: d
  replicas: 3
  durable: {keep_every: None}
observe.webhook:
checkpoint.durable: {interval_steps: 50}
"""
    one, other = (parse_policy(f"schema_version: 1\n{text}", source="p") for text in (nested, mixed))
    assert one == other and policy_digest(one) == policy_digest(other)


@pytest.mark.parametrize("word", ["None", "none"])
def test_files_in_a_folder_named_none_are_not_passed_over(word: str) -> None:
    assert with_directory(word) == Policy()
    Path(word, "run").mkdir(parents=True)
    with pytest.raises(ConfigError, match="write null") as caught:
        with_directory(word)
    advised = str(caught.value).split()[-1]
    assert with_directory(advised).checkpoint.durable.directory == str(Path(word).absolute())


@pytest.mark.slow
@pytest.mark.parametrize(
    "tree",
    [
        {"checkpoint": {"interval_steps": "2m"}},
        {"checkpoint": {"interval_steps": "1,000"}},
        {"checkpoint": {"interval_steps": 1.5}},
        {"checkpoint": {"overhead_budget": "5s"}},
        {"checkpoint.durable.keep": "none"},
        {"checkpoint.durable.kept": 2},
        {"checkpoint": {"durable.interval_s": "soon"}},
        {"heartbeat": {"timeout_s": "5%"}},
        {"heartbeat": {"timeout_s": "2M"}},
        {"detection": {"straggler": {"slowdown": "150%"}}},
    ],
)
def test_a_value_without_one_meaning_is_refused(tree: dict[str, object]) -> None:
    tree = {"schema_version": 1, **tree}
    with pytest.raises(ConfigError):
        parse_policy(json.dumps(tree), source="p")
    with pytest.raises(jsonschema.ValidationError):
        jsonschema.validate(tree, policy_schema())


def test_options_arguments_and_campaigns() -> None:
    found = options({"timeout": "5m", "read_timeout": "1e2", "is_host": "off"})
    assert (found.timeout_s, found.read_timeout_s, found.is_host) == (300.0, 100.0, False)
    given = build_parser().parse_args(["simulate", "--nodes=1e3", "--days=36h", "--step-s=500ms", "--repair-hours=2d"])
    assert (given.nodes, given.days, given.step_s, given.repair_hours) == (1000, 1.5, 0.5, 48.0)
    assert build_parser().parse_args(["drill", "soak", "--minutes=2h"]).minutes == 120
    assert build_parser().parse_args(["doctor", "--trial-limit=2m"]).trial_limit == 120
    assert build_parser().parse_args(["lighthouse", "--join_timeout_ms=1m"]).join_timeout_ms == 60_000
    Path("c.yaml").write_text("schema_version: 1\nminutes: 90s\nfaults: [{what: kill_worker, at_s: 1m}]")
    campaign = load_campaign("$HERE/c.yaml")
    assert (campaign.minutes, campaign.faults[0].at_s) == (1.5, 60.0)


def test_a_drill_does_not_need_the_variable_of_the_webhook() -> None:
    Path("p.yaml").write_text("schema_version: 1\nobserve: {webhook: $UNSET}")
    Path("c.yaml").write_text("schema_version: 1\npolicy: {observe: {webhook: $UNSET}}\nfaults: [{what: kill_worker}]")
    for given in (["smoke", "--policy=p.yaml"], ["c.yaml"]):
        assert resolve_campaign(build_parser().parse_args(["drill", *given])).policy.observe.webhook == "$UNSET"
    with pytest.raises(ConfigError, match="UNSET"):
        load_policy("p.yaml")


def test_a_file_as_the_endpoint_stands_for_a_port_of_this_host(tmp_path: Path) -> None:
    file = {"store_type": "file"}
    one = options(file, endpoint="store")
    assert (one.store.type, one.host, one.endpoint) == ("tcp", "127.0.0.1", f"127.0.0.1:{one.port}")
    assert one == options(file, endpoint=str(tmp_path / "store")) == options(file, endpoint="$HERE/store")
    assert options(file, endpoint="/a").port != options(file, endpoint="/b").port
    assert options(file, endpoint="localhost:5").port == 5
    assert "--rdzv-endpoint" in refusal(file, endpoint="")


WINDOWS_POLICY = "schema_version: 1\r\ncheckpoint: # größer\r\n  durable.directory: /größe \r\n"
WINDOWS_CAMPAIGN = "schema_version: 1\r\nminutes: 90s # größer\r\nfaults:\r\n- what: kill_worker\r\n"


@pytest.mark.parametrize(
    ("start", "encoding"), [("", "utf-8"), ("\ufeff", "utf-8"), ("\ufeff", "utf-16-le"), ("\ufeff", "utf-16-be")]
)
def test_a_policy_as_windows_saves_it(start: str, encoding: str) -> None:
    Path("p.yaml").write_bytes(f"{start}{WINDOWS_POLICY}".encode(encoding))
    assert load_policy("p.yaml").checkpoint.durable.directory == "/größe"
    Path("c.yaml").write_bytes(f"{start}{WINDOWS_CAMPAIGN}".encode(encoding))
    assert load_campaign("c.yaml").minutes == 1.5


@pytest.mark.parametrize(("encoding", "line"), [("cp1252", 2), ("utf-16-be", 2), ("utf-32", 1)])
def test_another_encoding_is_named(encoding: str, line: int) -> None:
    for text, load in ((WINDOWS_POLICY, load_policy), (WINDOWS_CAMPAIGN, load_campaign)):
        Path("p.yaml").write_bytes(text.encode(encoding))
        with pytest.raises(ConfigError, match=f"line {line}.*save the file.*UTF-8"):
            load("p.yaml")


@pytest.mark.parametrize(
    "line",
    [
        "mode:~quorum",
        "~~mode: quorum",
        "mode~: quorum",
        "adapter: a:B~",
        "adapter: a:B~# c",
        "workers: {a: b~}",
        "detection.health.command: check~--fast",
    ],
)
def test_a_no_break_space_is_named(line: str) -> None:
    with pytest.raises(ConfigError, match=r"line 2.*no-break space"):
        parse_policy(f"schema_version: 1 #~note:~\n{line}".replace("~", "\u00a0"), source="p")


def test_curly_quotes_are_named_and_other_characters_of_a_path_stay() -> None:
    with pytest.raises(ConfigError, match=r"line 2.*curly"):
        parse_policy("schema_version: 1\ncheckpoint: {durable: {directory: \u201c/d\u201d}}", source="p")
    policy = parse_policy('schema_version: 1\ncheckpoint: {durable: {directory: "/a\\u00a0b\\u3000"}}', source="p")
    assert policy.checkpoint.durable.directory == "/a\u00a0b\u3000"
    assert parse_policy(policy_to_yaml(policy), source="p") == policy


def test_a_variable_needs_quotes_between_braces_but_a_query_does_not() -> None:
    with pytest.raises(ConfigError, match=r"line 2.*quotes"):
        parse_policy("schema_version: 1\nobserve: {webhook: ${SLACK_URL}}", source="p")
    url = "https://chat.example/x?key=1"
    assert parse_policy(f"schema_version: 1\nobserve: {{webhook: {url}}}", source="p").observe.webhook == url


@pytest.mark.parametrize("directive", ["", "%YAML 1.1\n---\n", "%YAML 1.2\n---\n"])
def test_the_version_of_yaml_changes_no_value(directive: str) -> None:
    def read(line: str) -> Policy:
        return parse_policy(f"{directive}schema_version: 1\n{line}", source="p")

    assert read("workers.warm: off") == read("workers.warm: no") == read("workers.warm: false") != Policy()
    assert read("checkpoint.overhead_budget: 1e-3").checkpoint.overhead_budget == 0.001
    assert read("checkpoint.interval_steps: 1_000").checkpoint.interval_steps == 1000
    for text in ("010", "-010", "0o10", "0x10", "0b10", "1:30", "1_", "2027-01-05", "20270105_1200", "="):
        assert read(f"checkpoint.durable.directory: {text}").checkpoint.durable.directory == text
    for text in ("010", "0o10", "0x10", "0b10", "1:30", "1_", "010.5"):
        with pytest.raises(ConfigError, match=f"found '{text}'"):
            read(f"heartbeat.timeout_s: {text}")
