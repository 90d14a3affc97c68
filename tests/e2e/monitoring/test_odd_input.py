"""Odd and oversized input neither delays a recovery nor breaks a command, and a useless disk is named."""

import json
import os
import shutil
import subprocess
import tarfile
from pathlib import Path

import pytest

from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.prefixed import WAIT_S, Shell
from tests.e2e.kit.running import PROGRAMS

SHOWN = "bad name \\udcff.jpg"
TRAINING = """
import torch
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for step in range(5):
    model(torch.ones(4)).sum().backward()
    optimizer.step()
print("the training has ended")
"""


def test_huge_and_undecodable_text_and_many_files_need_one_attempt(tmp_path: Path) -> None:
    with Shell(tmp_path, is_forked=True) as shell:
        shutil.copy(PROGRAMS / "odd_input.py", tmp_path / "train.py")
        run = shell.start("lmres run -- torchrun --standalone train.py >output 2>&1")
        wait_until(
            "a snapshot", lambda: shell.events("checkpoint_verified") or shell.events("checkpoint_captured"), WAIT_S
        )
        (tmp_path / "fail").touch()
        wait_until("the recovery", lambda: shell.events("recovery_completed"), WAIT_S)
        assert [(event["generation"], event["level"]) for event in shell.events("recovery_completed")] == [(2, "exact")]
        assert "bad name \udcff.jpg" in shell.ask("incidents --html live.html")["incidents"][0]["cause"]
        shell.ask("stop")
        run.wait(WAIT_S)

        (state_dir,) = (path.parent for path in tmp_path.glob("lmres-*/events.jsonl"))
        ended = shell.ask(f"incidents --events {state_dir} --html ended.html --trace trace.json")
        assert not ended["unreadable"] and "bad name \udcff.jpg" in ended["incidents"][0]["cause"]
        assert shell.ask("report --to report.tar.gz")["missing"][1:] == []
    for name in ("live.html", "ended.html"):
        assert json.dumps(SHOWN)[1:-1] in (tmp_path / name).read_text()
    with tarfile.open(tmp_path / "report.tar.gz") as archive:
        assert SHOWN.encode() in archive.extractfile("lmres-report/incidents.txt").read()
        assert max(entry.size for entry in archive) < 1 << 20
    (tmp_path / "output").unlink()


@pytest.mark.skipif(os.geteuid() != 0, reason="mounts a file system")
@pytest.mark.parametrize("place", ["state", "checkpoints"])
@pytest.mark.parametrize("disk", ["full", "read-only"])
def test_a_useless_disk_at_the_start_is_named(place: str, disk: str, tmp_path: Path) -> None:
    mount = {
        "full": "mount -t tmpfs -o size=4k,mode=700 none disk && head -c 4096 /dev/zero >disk/filler",
        "read-only": "mount -t tmpfs -o ro,mode=700 none disk",
    }[disk]
    cause = {"full": "No space left", "read-only": "Read-only"}[disk]
    option = {"state": "", "checkpoints": "--checkpoints disk/files"}[place]
    variable = {"state": f"TMPDIR={tmp_path}/disk PET_RDZV_CONF=state_dir={tmp_path}/disk/state", "checkpoints": ""}[
        place
    ]
    with Shell(tmp_path) as shell:
        if subprocess.run(["unshare", "--mount", "true"], check=False).returncode:
            pytest.skip("needs a mount namespace")
        (tmp_path / "disk").mkdir()
        (tmp_path / "train.py").write_text(TRAINING)
        (code,) = shell.run(
            f"unshare --mount bash -c '{mount} && {variable} lmres run {option} --alone -- python train.py'"
        )
        assert cause in shell.log and "Traceback" not in shell.log and "internal" not in shell.log
        assert (code, "the training has ended" in shell.log) in ((0, True), (64, False), (75, False))
