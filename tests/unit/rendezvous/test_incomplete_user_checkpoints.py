"""Only a checkpoint that is certainly incomplete is moved."""

import shutil
import subprocess
import sys

import pytest

from lmres.rendezvous.agent import user_checkpoints
from lmres.rendezvous.agent.user_checkpoints import move_torn


def made(folder, *names):
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(b"" if name.endswith("empty.pt") else b"whole")


def test_the_folder_of_a_run_stays(tmp_path):
    made(tmp_path, "runs/bs32_epochs10/empty.pt", "runs/bs32_epochs10/best.pt", "runs/bs32_epochs20/log")
    names = ("runs/bs32_epochs20/best.pt", "runs/bs32_epochs10/empty.pt")
    assert len(move_torn(str(tmp_path / name) for name in names)) == 1
    assert (tmp_path / "runs/bs32_epochs10/best.pt").exists() and (tmp_path / "runs/bs32_epochs20/log").exists()


def test_only_the_newest_step_is_torn_by_a_missing_file(tmp_path):
    made(tmp_path, "out/step_8/model.pt", "out/step_9/model.pt", "out/step_9/optim.pt", "out/step_10/model.pt")
    move_torn(str(tmp_path / f"out/step_{step}/optim.pt") for step in (8, 9, 10))
    assert sorted(each.name for each in (tmp_path / "out").iterdir()) == ["step_8", "step_9"]


def files_in(folder):
    return sorted(path.name.partition(".2")[0] for path in folder.rglob("*") if path.is_file())


def test_retries_keep_one_torn_copy_of_each_path(tmp_path):
    for _ in range(3):
        made(tmp_path, "out/a/empty.pt", "out/b/empty.pt", "out/step_5/model.pt", "out/step_5/empty.pt")
        assert all(move_torn(str(tmp_path / "out" / name / "empty.pt") for name in ("a", "b", "step_5")))
    assert files_in(tmp_path) == ["a.empty.pt", "b.empty.pt", "empty.pt", "model.pt"]


def test_the_only_readable_copy_of_a_file_is_never_deleted(tmp_path):
    for names in (("model.pt", "empty.pt"), ("empty.pt",)):
        made(tmp_path / "out/step_5", *names)
        move_torn([str(tmp_path / "out/step_5/empty.pt")])
    assert files_in(tmp_path) == ["empty.pt", "model.pt"]


def test_a_checkpoint_that_another_agent_has_just_moved_is_not_reported_as_deleted(tmp_path, monkeypatch):
    made(tmp_path, "out/step_5/model.pt", "out/step_5/empty.pt")
    monkeypatch.setattr(user_checkpoints, "_has_room", lambda folder, _: (folder / "step_5").rename(tmp_path / "moved"))
    assert move_torn([str(tmp_path / "out/step_5/empty.pt")]) == []


FILLS_THE_DISK = """
import os, sys
from lmres.rendezvous.agent.user_checkpoints import move_torn

os.makedirs(f"{sys.argv[1]}/out")
path = f"{sys.argv[1]}/out/last.pt"
for size in (100, 1 << 24, 1 << 24):
    with open(path, "wb", buffering=0) as file:
        file.write(b"PK\\3\\4" + bytes(size))  # a short write, if the disk is full
    move_torn([path])
    print(sum(len(files) for _, _, files in os.walk(sys.argv[1])))

os.makedirs(f"{sys.argv[1]}/out/shards")
with open(f"{sys.argv[1]}/out/shards/__1_0.distcp", "wb", buffering=0) as file:
    file.write(bytes(1 << 24))
move_torn([f"{sys.argv[1]}/out/shards"], keep_shards=True)
print(sum(len(files) for _, _, files in os.walk(sys.argv[1])))
"""


@pytest.mark.slow
def test_a_full_disk_keeps_no_torn_copy(tmp_path):
    unshare = ["unshare", "--map-root-user", "--mount", "sh", "-ec"]
    mount = 'mount -t tmpfs -o size=4m none "$0"'
    if not shutil.which("unshare") or subprocess.run([*unshare, mount, tmp_path], check=False, timeout=60).returncode:
        pytest.skip("needs a mount namespace for a small disk")
    command = [*unshare, f'{mount}; "$1" -c "$2" "$0"', tmp_path, sys.executable, FILLS_THE_DISK]
    result = subprocess.run(command, capture_output=True, text=True, check=False, timeout=120)
    assert result.stdout.split() == ["1", "0", "0", "1"] and "disk is full" in result.stderr, result.stderr
