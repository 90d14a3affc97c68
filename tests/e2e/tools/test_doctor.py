"""The trials of ``lmres doctor``, on a sound host and with planted faults."""

import json
import os
import subprocess
import sys
import uuid
from contextlib import suppress

import psutil

from tests.e2e.kit.cluster import wait_until

TRIALS = ("vault", "capture", "quorum", "directory")
FAULTS = """
import os, subprocess, sys

command = open("/proc/self/cmdline").read()
if "quorum.py" in command:
    import torch.distributed

    def refuse(*args, **kwargs):
        raise TypeError("planted in the group")

    torch.distributed.init_process_group = refuse
else:
    start = subprocess.Popen.__init__

    def start_broken_vault(self, args, *more, **kwargs):
        if "lmres.gemini.vault.main" in str(args):
            args = [sys.executable, "-S", "-c", "raise OSError('planted in the vault')"]
        start(self, args, *more, **kwargs)

    subprocess.Popen.__init__ = start_broken_vault
"""
HANGS = """
import time

if any(word in open("/proc/self/cmdline").read() for word in ("probes", "restart.py", "quorum.py")):
    time.sleep(600)
"""


def doctor(folder, *, directory="new/files", planted="", limit_s=240):
    """Return the exit code and the results of the trials. Check that they stay on loopback and leave nothing."""
    temporary, policy, mark = folder / "tmp", folder / "policy.yaml", uuid.uuid4().hex
    temporary.mkdir()
    policy.write_text(f"schema_version: 1\ncheckpoint: {{durable: {{directory: {directory}}}}}\n")
    (folder / "sitecustomize.py").write_text(planted)
    before = set(folder.rglob("*"))
    env = {"TMPDIR": str(temporary), "PYTHONPATH": str(folder), "PYTHONDONTWRITEBYTECODE": "1", "TEST_MARK": mark}
    command = [sys.executable, "-m", "lmres.cli.main", "doctor", "--json", f"--policy={policy}", "--rdzv-id=next"]
    listening = set()

    def has_ended():
        with suppress(psutil.Error):
            for child in psutil.Process(process.pid).children(recursive=True):
                listening.update(c.laddr.ip for c in child.net_connections("tcp") if c.status == psutil.CONN_LISTEN)
        with suppress(subprocess.TimeoutExpired):
            process.wait(0.5)
        return process.returncode is not None

    with subprocess.Popen(
        [*command, f"--trial-limit={limit_s}"], cwd=folder, env=os.environ | env, stdout=subprocess.PIPE
    ) as process:
        try:
            wait_until("the end of the doctor", has_ended, 280)
        finally:
            process.terminate()
        checks = {check["check"]: check for check in json.load(process.stdout)["checks"]}
    assert listening <= {"127.0.0.1", "::1"}
    assert [p for p in psutil.process_iter(["environ"]) if (p.info["environ"] or {}).get("TEST_MARK") == mark] == []
    assert set(folder.rglob("*")) == before
    return process.returncode, {name: checks[name] for name in TRIALS}


def test_all_trials_pass_on_this_host(tmp_path):
    _, found = doctor(tmp_path)
    assert [check["status"] for check in found.values()] == ["ok"] * 4, found
    assert "renamed" in found["directory"]["found"]


def test_each_trial_shows_the_real_error(tmp_path):
    code, found = doctor(tmp_path, directory="policy.yaml/files", planted=FAULTS)
    assert code == 1 and all(check["status"] == "fail" and check["advice"] for check in found.values()), found
    errors = ("planted in the vault", "planted in the vault", "planted in the group", "Not a directory")
    for name, error in zip(TRIALS, errors, strict=True):
        assert error in found[name]["found"]


def test_trials_that_hang_are_ended(tmp_path):
    code, found = doctor(tmp_path, planted=HANGS, limit_s=1)
    assert code == 1 and all("--trial-limit" in check["found"] for check in found.values()), found


def test_the_gpu_trial_says_that_there_is_no_gpu():
    command = [sys.executable, "-m", "lmres.cli.main", "doctor", "--gpu"]
    env = os.environ | {"CUDA_VISIBLE_DEVICES": ""}
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == 1, done.stderr
    assert "no GPU is available (CUDA_VISIBLE_DEVICES=)" in done.stdout
    assert "ddp_resume" not in done.stdout
