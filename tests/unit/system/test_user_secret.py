"""Where a user's secret is kept, and which secret a run gets."""

import os
import stat
from pathlib import Path
from types import SimpleNamespace

import pytest

from lmres.rendezvous.agent.secret import choose_secret
from lmres.rendezvous.options import parse_store
from lmres.system import user_secret
from lmres.system.auth import random_secret, read_secret
from lmres.system.user_secret import (
    describe_other_readers,
    keep_run_secret,
    known_secret_files,
    renew_if_exposed,
    share_secret,
    user_secret_file,
)


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    """Also move the fallbacks below ``tmp_path``."""
    real_dirs = user_secret._host_dirs

    def host_dirs():
        for path in real_dirs():
            yield path if path.is_relative_to(tmp_path) else tmp_path / "root" / path.relative_to("/")

    monkeypatch.setattr(user_secret, "_host_dirs", host_dirs)
    monkeypatch.delenv("XDG_STATE_HOME", raising=False)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    (tmp_path / "home").mkdir(0o755)
    return tmp_path / "home"


def test_the_secret_is_private_and_stays_the_same(home):
    assert known_secret_files() == []
    file = Path(user_secret_file())
    secret = read_secret(str(file))
    assert file == home / ".local/state/lmres/secret" and known_secret_files() == [str(file)]
    assert [stat.S_IMODE(path.stat().st_mode) for path in (file.parent, file)] == [0o700, 0o600]
    assert read_secret(user_secret_file()) == secret


@pytest.mark.parametrize("trouble", ["missing", "unwritable", "open to all", "link", "open directory"])
def test_an_unusable_home_is_passed_over(home, tmp_path, trouble):
    if trouble == "missing":
        home.rmdir()
    elif trouble == "unwritable":
        (home / ".local").touch()
    elif trouble == "open to all":
        home.chmod(0o1777)
    else:
        (home / ".local/state").mkdir(parents=True)
        (tmp_path / "other").mkdir(0o700 if trouble == "link" else 0o750)
        if trouble == "link":
            (home / ".local/state/lmres").symlink_to(tmp_path / "other")
        else:
            (tmp_path / "other").rename(home / ".local/state/lmres")
    assert [user_secret_file()] == known_secret_files() == [f"{tmp_path}/root/var/tmp/.lmres-{os.geteuid()}/secret"]
    assert home.exists() == (trouble != "missing")


def test_commands_find_the_secrets_of_the_newest_runs():
    for _ in range(user_secret.MAX_COPIES + 3):
        secret = random_secret()
        os.utime(keep_run_secret(secret))
    found = [read_secret(each) for each in known_secret_files()]
    assert len(found) == user_secret.MAX_COPIES and secret in found


def test_a_shell_with_another_home_finds_only_the_secret_of_an_open_run(tmp_path, monkeypatch):
    private, opened = random_secret(), random_secret()
    keep_run_secret(private)
    keep_run_secret(opened, is_for_any_home=True)
    launcher_dirs = user_secret.secret_dirs()
    (tmp_path / "other").mkdir()
    monkeypatch.setenv("HOME", str(tmp_path / "other"))
    assert [read_secret(each) for each in known_secret_files()] == [opened]
    assert {read_secret(each) for each in known_secret_files(launcher_dirs)} == {private, opened}


def test_a_secret_that_others_could_read_admits_nobody_to_the_next_run(tmp_path):
    file = tmp_path / "files" / "secret"
    assert share_secret(file)
    first = read_secret(str(file))
    renew_if_exposed(file)
    assert read_secret(str(file)) == first and not describe_other_readers(file)
    file.chmod(0o660)
    assert "the members of the group" in describe_other_readers(file)
    renew_if_exposed(file)
    assert read_secret(str(file)) != first


@pytest.mark.parametrize(
    ("endpoint", "conf", "max_nodes", "on_network", "own", "is_handed_out"),
    [
        ("host0:1", {}, 1, "", "home", False),
        ("localhost:1", {}, 3, "", "home", False),
        ("127.0.0.1:1;127.0.0.2:1", {"store_type": "etcd"}, 3, "", "home", False),
        ("host0:1", {}, 2, "home", None, True),
        ("host0:1", {}, 2, "", None, True),
        ("host0:1", {"store_type": "etcd"}, 2, "files", "files", False),
        ("host0:1", {"store_type": "etcd"}, 2, "home", "home", False),
        ("host0:1", {"store_type": "etcd"}, 2, "", None, True),
        ("host0:1", {"store_type": "etcd", "etcd_user": "me", "etcd_password_file": "/p"}, 2, "", None, False),
        ("localhost:1", {"secret_file": "None"}, 1, "home", None, False),
    ],
)
def test_the_secret_of_a_run(tmp_path, monkeypatch, endpoint, conf, max_nodes, on_network, own, is_handed_out):
    mounts = {"/": "ext4", str(tmp_path / (on_network or "other")): "nfs4"}
    partitions = [SimpleNamespace(mountpoint=path, fstype=kind) for path, kind in mounts.items()]
    monkeypatch.setattr(user_secret.psutil, "disk_partitions", lambda **_: partitions)
    choice = choose_secret(parse_store(endpoint, "run", conf), max_nodes=max_nodes, checkpoint_dir=f"{tmp_path}/files")

    files = {None: None, "home": user_secret_file(), "files": choice.shared_file}
    assert read_secret(choice.own) == read_secret(files[own])
    assert choice.user_files == ((files["home"], files["files"]) if is_handed_out else ())
    is_one_host = max_nodes == 1 or not endpoint.startswith("host0")
    assert choice.accepts_none == (not is_one_host or "secret_file" in conf)
