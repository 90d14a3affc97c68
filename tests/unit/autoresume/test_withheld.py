"""The strings of the setup are not stored, and the program never gets a placeholder."""

from types import SimpleNamespace

import pytest

from lmres.adapters.variables import withheld
from lmres.adapters.variables.baseline import Baseline
from lmres.adapters.variables.difference import VariableDifference
from lmres.adapters.variables.serialization import restore_objects, serialize_objects
from lmres.adapters.variables.walk import walk
from lmres.link.environment import KEY_FILES_VARIABLE
from lmres.system.auth import make_secret

OLD, NEW = "made-up-0123456789", "made-up-abcdefghij"


def setup(text):
    return SimpleNamespace(hub=text, pair=("user", text), raw=text.encode(), rows=[{"url": text}], log=[], step=0)


def stored(program, train):
    baseline = Baseline()
    walk({"program": program}, baseline)
    train(program)
    data, _ = serialize_objects({"program": program}, baseline)
    return data + baseline.encode(), data


@pytest.mark.parametrize("text", [OLD, NEW], ids=["same", "changed"])
def test_a_string_of_the_setup_comes_from_the_new_setup_whatever_its_name(text):
    everything, data = stored(setup(OLD), lambda program: setattr(program, "step", 5))
    assert OLD.encode() not in everything
    restore_objects(data, {"program": (restored := setup(text))})
    assert vars(restored) == vars(setup(text)) | {"step": 5}


def test_a_string_of_the_setup_stays_withheld_after_a_restore():
    _, data = stored(setup(OLD), lambda program: setattr(program, "step", 5))
    everything, data = stored(setup(OLD), lambda program: restore_objects(data, {"program": program}))
    assert OLD.encode() not in everything
    restore_objects(data, {"program": (restored := setup(OLD))})
    assert vars(restored) == vars(setup(OLD)) | {"step": 5}


def test_the_strings_of_the_loop_are_stored_even_if_the_setup_has_them_too():
    def train(program):
        program.log.append({"model": program.hub})
        program.pair = ("refreshed by the loop",)

    _, data = stored(setup(OLD), train)
    restore_objects(data, {"program": (restored := setup(NEW))})
    assert (restored.log, restored.pair, restored.hub) == ([{"model": OLD}], ("refreshed by the loop",), NEW)


@pytest.mark.parametrize("rows", [1, 1000])
@pytest.mark.parametrize("source", ["environment", "attribute", "container"])
def test_a_named_credential_is_withheld_from_loop_state_too(monkeypatch, source, rows):
    def named(text):
        if source == "environment":
            monkeypatch.setenv("WANDB_API_KEY", text)
            return SimpleNamespace(log=[])
        return SimpleNamespace(log=[], **({"hfToken": text} if source == "attribute" else {"secrets": {"hub": text}}))

    log = [{"step": step, "url": f"https://hub.invalid/?key={OLD}"} for step in range(rows)]
    everything, data = stored(named(OLD), lambda program: program.log.extend(map(dict, log)))
    assert OLD.encode() not in everything
    restore_objects(data, {"program": (same := named(OLD))})
    assert same.log == log
    restore_objects(data, {"program": (changed := named(NEW))})
    assert changed.log == [{"step": step} for step in range(rows)]


@pytest.mark.parametrize("has_secret", [True, False])
def test_a_credential_that_the_loop_assigns_is_encrypted(monkeypatch, tmp_path, has_secret):
    def train(program):
        program.access_token = NEW
        program.headers = {(1, 2): None, "Authorization": "a long signed token " * 100}
        program.log.append({"url": f"https://hub.invalid/?key={NEW}"})

    make_secret(tmp_path / "of the run")
    monkeypatch.setenv(KEY_FILES_VARIABLE, str(tmp_path / "of the run"))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "first host"))
    everything, data = stored(SimpleNamespace(access_token=None, log=[]), train)
    assert NEW.encode() not in everything and b"signed token" not in everything

    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "second host"))
    if not has_secret:
        monkeypatch.delenv(KEY_FILES_VARIABLE)
    restore_objects(data, {"program": (restored := SimpleNamespace(access_token=OLD, log=[]))})
    assert restored.headers.get("Authorization") == ("a long signed token " * 100 if has_secret else None)
    assert restored.access_token == (NEW if has_secret else OLD)
    assert restored.log == [{"url": f"https://hub.invalid/?key={NEW}"} if has_secret else {}]


def test_paths_and_short_strings_are_stored_unless_they_are_named_credentials(tmp_path):
    program = SimpleNamespace(out=f"{tmp_path}/not/there/yet", mode="cosine", password="hunter2")
    everything, _ = stored(program, lambda _: None)
    assert [text.encode() in everything for text in vars(program).values()] == [True, True, False]


@pytest.mark.parametrize(
    ("path", "old", "new", "message"),
    [
        ("args.api_key", OLD, NEW, "args.api_key has changed"),
        ("client.headers['Authorization']", OLD, NEW, "client.headers['Authorization'] has changed"),
        ("url", OLD, "https://from-the-environment@hub.invalid", "url has changed"),
        ("database", withheld.placeholder_of(OLD), NEW, "database has changed"),
        ("database", None, "postgres://trainer:hunter2@db.invalid/runs", "database has changed"),
        ("corpus", "local", "https://hub.invalid/rows?sig=hunter2", "corpus has changed"),
        ("corpus", "local", "s3://bucket/v2", "corpus was 'local', is 's3://bucket/v2'"),
        ("tokenizer", "gpt2", "t5", "tokenizer was 'gpt2', is 't5'"),
        ("max_token", 1, 2, "max_token was 1, is 2"),
    ],
)
def test_a_message_shows_no_credential(monkeypatch, path, old, new, message):
    monkeypatch.setenv("LOGIN", "from-the-environment")
    assert str(VariableDifference(path, old, new)) == message
