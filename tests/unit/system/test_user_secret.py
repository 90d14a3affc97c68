"""Where a user's secret is kept, and which secret a run gets."""

import os
import stat
from pathlib import Path
from types import SimpleNamespace

import pytest

from lmres.rendezvous.agent.secret import choose_secret
from lmres.rendezvous.options import parse_store
from lmres.system import user_secret
from lmres.system.auth import read_secret
from lmres.system.user_secret import known_secret_files, link_shared_secret, share_secret, user_secret_file


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    """Also move the fallbacks below ``tmp_path``."""
    real_dirs = user_secret._private_dirs

    def private_dirs():
        for path in real_dirs():
            yield path if path.is_relative_to(tmp_path) else tmp_path / "root" / path.relative_to("/")

    monkeypatch.setattr(user_secret, "_private_dirs", private_dirs)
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


def test_commands_find_the_newest_shared_secrets(tmp_path):
    for number in range(user_secret.MAX_LINKS + 3):
        file = tmp_path / f"checkpoints{number}" / "secret"
        assert share_secret(file)
        link_shared_secret(str(file))
    found = [read_secret(each) for each in known_secret_files()]
    assert len(found) == 1 + user_secret.MAX_LINKS and read_secret(str(file)) in found


@pytest.mark.parametrize(
    ("endpoint", "conf", "nodes", "on_network", "own", "is_tentative"),
    [
        ("host0:1", {}, (1, 1), "", "home", False),
        ("localhost:1", {}, (2, 3), "", "home", False),
        ("127.0.0.1:1;127.0.0.2:1", {"store_type": "etcd"}, (2, 3), "", "home", False),
        ("host0:1", {}, (1, 2), "home", "home", False),
        ("host0:1", {"store_type": "etcd"}, (2, 2), "files", "files", False),
        ("host0:1", {}, (2, 2), "", "home", True),
        ("host0:1", {}, (1, 2), "", None, False),
        ("host0:1", {"store_type": "etcd"}, (2, 2), "", None, False),
        ("localhost:1", {"secret_file": "None"}, (1, 1), "home", None, False),
    ],
)
def test_the_secret_of_a_run(tmp_path, monkeypatch, endpoint, conf, nodes, on_network, own, is_tentative):
    mounts = {"/": "ext4", str(tmp_path / (on_network or "other")): "nfs4"}
    partitions = [SimpleNamespace(mountpoint=path, fstype=kind) for path, kind in mounts.items()]
    monkeypatch.setattr(user_secret.psutil, "disk_partitions", lambda **_: partitions)
    choice = choose_secret(
        parse_store(endpoint, "run", conf), min_nodes=nodes[0], max_nodes=nodes[1], checkpoint_dir=f"{tmp_path}/files"
    )
    assert (choice.own and Path(choice.own).relative_to(tmp_path).parts[0], choice.is_tentative) == (own, is_tentative)
    is_one_host = nodes[1] == 1 or not endpoint.startswith("host0")
    assert (None in choice.accepted) == (not is_one_host or "secret_file" in conf)
