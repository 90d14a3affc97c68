"""The filter for text that leaves a worker."""

import json
import subprocess
import sys

import pytest

from lmres.link.messages import Crashed, UserSaveStarted
from lmres.rendezvous.workers.output import last_lines
from lmres.rendezvous.workers.wrapped import short_command_line
from lmres.system.credentials import redact, remember
from tests.support.credential_forms import FORMS, HARMLESS

TOKEN = "made-up-0123456789"


@pytest.mark.parametrize(
    "text",
    [
        "403 Client Error: Forbidden for url: https://data.invalid/shard-7?sv=1&k={}",
        "Max retries exceeded with url: /shard-7?k={} (Caused by None)",
        "cannot connect to postgres://trainer:{}@db.invalid/runs",
        "{{'Authorization': 'Bearer {}'}}",
        "Authorization: Basic {}",
        "Namespace(lr=0.1, hf_token='{}')",
        '{{"lr":0.1,"apiKey":"{}"}}',
        "ValueError: password: {}",
        "AccountName=me;AccountKey={};",
        "python train.py --api-token {} --lr 0.1",
        "Command '['fetch', '--password', '{}']' returned non-zero exit status 1",
        "+ env PGPASSWORD={} psql",
        "+ env MYSQL_PWD={} mysql",
        "python train.py --wandb-key {}",
        "python train.py --any-service-key={}",
        "cannot post to https://hooks.slack.com/services/T0/B0/{}",
        "cannot post to https://chat.invalid:8065/api/webhooks/1/{}",
        "cannot connect to postgres://trainer:{0}/{0}@db.invalid/runs",
        "<server><password>{}</password></server>",
        "+ openssl enc -pass pass:{}",
        "+ redis-cli -h cache -a {} ping",
        "CREATE USER me IDENTIFIED BY '{}'",
        "+ smbclient -U me%{} //host/share",
        "+ wandb login {}a1b2c3d4",
        "Namespace(password='two words, {}')",
    ],
)
def test_a_credential_is_recognized_by_its_place(text):
    redacted = redact(text.format(TOKEN))
    assert TOKEN not in redacted and redacted.startswith(text[:10].format() if "{" not in text[:10] else "{")
    assert redact(redacted) == redacted


@pytest.mark.parametrize("source", ["environment", "option", "assignment", "variable"])
def test_a_known_credential_is_removed_anywhere(monkeypatch, source):
    monkeypatch.setattr("lmres.system.credentials._remembered", [])  # other tests have left their tokens
    token = f"{TOKEN}-{source}"
    assert redact(f"invalid: {token}!") == f"invalid: {token}!"
    if source == "environment":
        monkeypatch.setenv("DATA_TOKEN", token)
    elif source == "variable":
        remember([token])
    else:
        arguments = ["--api-token", token] if source == "option" else [f"hub.api_key={token}"]
        monkeypatch.setattr("sys.argv", ["train.py", *arguments])
    assert redact(f"invalid: {token}!") == "invalid: [redacted]!"


@pytest.mark.parametrize(
    ("name", "value", "printed"),
    [
        ("PGPASSWORD", "hunter2", "hunter2"),
        ("PASSWORD_PROD", "sunshinecoast", "sunshinecoast"),
        ("MYSQL_PWD", "p@ss w/rd", "p%40ss%20w%2Frd"),
        ("DB_PASS", "back\\slash\u00e9", "back\\\\slash\\u00e9"),
        ("DATABASE_URL", "postgres://trainer:open%21/sesame@db.invalid/runs", "open!/sesame"),
        ("REGISTRY_CREDS", "me:Winter2031!", "Winter2031!"),
        ("EXTRA_HEADERS", f"Authorization: Bearer {TOKEN}", TOKEN),
        ("ALERTS", f"https://hooks.slack.com/services/T0/B0/{TOKEN}", TOKEN),
        ("DEPLOY_PRIVATE_KEY", f"first line\n{TOKEN}\nlast line", TOKEN),
    ],
)
@pytest.mark.parametrize("source", ["environment", "option"])
def test_a_credential_of_the_job_is_removed_in_each_spelling(monkeypatch, source, name, value, printed):
    if source == "environment":
        monkeypatch.setenv(name, value)
    else:
        monkeypatch.setattr("sys.argv", ["train.py", f"--{name.lower().replace('_', '-')}", value])
    assert redact(f"refused <{printed}> for hunter22") == "refused <[redacted]> for hunter22"


@pytest.mark.parametrize(
    "text",
    [
        "CUDA error: device-side assert triggered",
        "unexpected token: parenthesis",
        "step 7: loss=2.31 tokens=40960 pad_token_id=50256 token: 17",
        "secret_file=FILE, or credentials: /etc/lmres-secret",
        "train.py --use-auth-token --lr-decay 0.000001 --pad-token eos --token-file tokens-v2.txt",
        "train.py --tokenizer meta-llama/Llama-3.1-8B --max-tokens 512 --token-budget 1000000000",
        "train.py --text-key input_ids --key-column user-id --reward-key val/score --pad-token <|endoftext|>",
        "Namespace(hf_token=None, use_auth_token=True, eos_token='</s>', sort_key='created-at')",
        "key = self.k_proj(hidden_states); sorted(rows, key=lambda row: row[0]); attend(key=key_states)",
        "Missing key: model.layers.0.self_attn.q_proj.weight",
        "PWD=/no/such/folder TOKENIZERS_PARALLELISM=false per_token_loss=2.3456789",
        "see https://pytorch.org/docs/stable/notes/autograd.html#backward-hooks-execution",
        "Did you mean? Try s3://bucket/key or user@host",
    ],
)
def test_ordinary_text_is_kept(monkeypatch, text):
    monkeypatch.setenv("GOOGLE_APPLICATION_CREDENTIALS", "/etc/lmres-secret")
    monkeypatch.setenv("TEXT_KEY", "input_ids")
    monkeypatch.setattr("sys.argv", text.split() if text.startswith("train.py") else [])
    assert redact(text) == text


@pytest.mark.parametrize("form", FORMS, ids=lambda form: form.tool)
def test_the_credential_of_a_real_tool_is_removed(monkeypatch, form):
    """If the job has the credential as a setting, the program may also print it without its context."""
    if form.name.startswith("--"):
        monkeypatch.setattr("sys.argv", ["train.py", form.name, form.value])
    elif form.name:
        monkeypatch.setenv(form.name, form.value)
    assert form.secret not in redact(f"{form.value}\nrefused {form.secret if form.name else ''}")


@pytest.mark.parametrize("name", HARMLESS)
def test_a_harmless_setting_stays_readable(monkeypatch, name):
    monkeypatch.setenv(name.strip("-").upper().replace("-", "_"), HARMLESS[name])
    monkeypatch.setattr("sys.argv", ["train.py", name, HARMLESS[name]])
    text = f"{name} {HARMLESS[name]} {name}={HARMLESS[name]}"
    assert redact(text) == text


def test_messages_and_output_lines_are_filtered_before_they_are_cut(monkeypatch, tmp_path):
    monkeypatch.setenv("DATA_TOKEN", TOKEN)
    crash = Crashed("builtins.OSError", "x" * 4085 + TOKEN, (f"raise OSError({TOKEN})",), 1, 1)
    assert b"made-up" not in crash.encode(redact)
    assert json.loads(UserSaveStarted("out/token=5.ckpt").encode(redact))["path"] == "out/token=5.ckpt"
    (tmp_path / "log").write_text(TOKEN + "x" * 490)
    assert "56789" not in last_lines([tmp_path / "log"])[0]


def test_the_command_line_of_a_wrapped_worker_is_filtered():
    """Only the wrapper script knows the token, and the agent quotes the line in an event."""
    command = [sys.executable, "-Sc", "print(flush=True); input()", "--api-token", TOKEN]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as worker:
        worker.stdout.readline()
        line = short_command_line(worker.pid)
        worker.communicate(b"\n", timeout=60)
    assert line.endswith("--api-token [redacted]")
