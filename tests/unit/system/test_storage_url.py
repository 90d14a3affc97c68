"""The directory may be a URL, as people type it. No secret in it is ever shown."""

import sys
from pathlib import Path

import pytest

from lmres.cli.main import main
from lmres.errors import ConfigError
from lmres.policy.load import load_policy, unsupported_reason
from lmres.policy.paths import path_or_url, resolve_directory
from lmres.rendezvous.agent.vault_supervisor import durable_directory


@pytest.fixture(autouse=True)
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("BUCKET", "b")
    monkeypatch.setenv("SIGNED", "az://c/ck?sig=hush")
    monkeypatch.delenv("UNSET", raising=False)


def policy_file(text: str) -> str:
    Path("p.yaml").write_text(f"schema_version: 1\ncheckpoint: {{durable: {{directory: '{text}'}}}}")
    return "p.yaml"


@pytest.mark.parametrize(
    "text", ["s3://b/ck", "s3://b/ck/", "S3://b//ck", "s3:/b/ck", " s3://b/ck ", "s3://$BUCKET/ck"]
)
def test_spellings_of_one_url(text: str) -> None:
    policy = load_policy(policy_file(text))
    assert policy.checkpoint.durable.directory == durable_directory(policy) == "s3://b/ck"
    assert resolve_directory(Path(text), what="x") == "s3://b/ck"


@pytest.mark.parametrize(
    "url",
    [
        "gs://b",
        "s3://b/My Run/a=1/t:1",
        "s3://b/me@x",
        "abfs://c@a.dfs.core.windows.net/ck",
        "hdfs:///ck",
        "sftp://u@h:22/ck",
    ],
)
def test_a_url_stays_as_it_is(url: str) -> None:
    assert path_or_url(url, what="x") == url


@pytest.mark.parametrize(
    ("text", "word"),
    [
        ("s3://", "BUCKET"),
        ("s3:///ck", "BUCKET"),
        ("s3://my bucket/ck", "BUCKET"),
        ("s3://localhost:9000/b", "BUCKET"),
        ("s3:b/ck", "s3://BUCKET"),
        ("gs//b/ck", "gs://BUCKET"),
        ("s3://b/../ck", r"\.\."),
        ("simplecache::s3://b/ck", "chained"),
        ("https://b.example/ck", "AWS_ENDPOINT_URL"),
        ("memory://ck", "lost when the process exits"),
        ("s4://b/ck", "no installed package"),
    ],
)
def test_a_wrong_url_is_explained(text: str, word: str) -> None:
    with pytest.raises(ConfigError, match=word):
        resolve_directory(text, what="x")


@pytest.mark.parametrize(
    "text",
    [
        *("s3://id:hush@b/ck", "s3://id:a/hush@b/ck", "s3://hush@b/ck", "s3:/id:hush@b", "s3//id:hush@b", "$SIGNED"),
        *("az://c/ck?sig=hush", "s3://b/ck#hush", "s3://id:hush@b/$UNSET", "sftp://u:hush@h/ck", "https://h/?t=hush"),
    ],
)
def test_a_secret_is_refused_and_not_shown(text: str, capsys: pytest.CaptureFixture[str]) -> None:
    for command in (["policy", "check", policy_file(text)], ["policy", "show", "p.yaml"]):
        assert main(command) == 64
        assert "hush" not in "".join(capsys.readouterr())


@pytest.mark.parametrize(
    ("url", "package", "extra"), [("s3://b", "s3fs", "s3"), ("gs://b", "gcsfs", "gcs"), ("az://b", "adlfs", "azure")]
)
def test_a_missing_back_end_is_named(url: str, package: str, extra: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, package, None)
    assert f"pip install 'lmres[{extra}]'" in unsupported_reason(load_policy(policy_file(url)))
    with pytest.raises(ConfigError, match=package):
        resolve_directory(url, what="x")
