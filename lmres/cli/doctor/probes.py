"""The ``lmres doctor`` trials of the vault and the checkpoint directory, which do not need torch.

Either trial can hang, so ``trials`` runs this module as a subprocess, which prints its result as JSON.
"""

import sys
from pathlib import Path

import msgspec

from lmres.cli.doctor.finding import CheckResult
from lmres.errors import VaultError
from lmres.gemini.client.agent import Vault
from lmres.gemini.files.storage import probe
from lmres.gemini.protocol.messages import Assignment, VaultOptions
from lmres.system.formatting import format_bytes
from lmres.system.storage_url import is_url

RESULT_PREFIX = "result: "
VAULT_ADVICE = "snapshots would fail: lift the restriction (resource limits, seccomp profile), or use another Python"
DIRECTORY_ADVICE = "checkpoints would fail: check the mount and its permissions, or change checkpoint.durable.directory"
BUCKET_ADVICE = "checkpoints would fail: fix the storage error, or change checkpoint.durable.directory"


def try_vault(folder: str | Path) -> CheckResult:
    """Check that a vault can start with ``folder`` as its state directory, and set up shared memory for one rank."""
    options = VaultOptions(run_id="doctor", node_id="doctor", address="127.0.0.1")
    try:
        vault = Vault.start(options, state_dir=Path(folder), on_event=lambda event: None)
        try:
            vault.assign(Assignment(generation=1, ranks=(0,), world_size=1, topology="1x1", members=("doctor",)))
            limit = vault.status()["memory_limit_bytes"]
        finally:
            vault.shutdown()
    except VaultError as error:
        return CheckResult("fail", str(error), VAULT_ADVICE)
    return CheckResult("ok", f"a vault started and got shared memory; by default it may use {format_bytes(limit)}")


def try_directory(directory: str | Path) -> CheckResult:
    """Check that the directory supports the checkpoint writer's operations: write, rename and remove a file."""
    result = probe(directory)
    if result.problem:
        return CheckResult("fail", result.problem, BUCKET_ADVICE if is_url(directory) else DIRECTORY_ADVICE)
    if is_url(directory):
        return CheckResult("ok", f"a file was written, read and removed in {directory}")
    if not result.renames:
        return CheckResult("ok", f"{directory} does not support rename, so files are written under their final names")
    return CheckResult("ok", f"a file was written, renamed and removed in {directory}")


if __name__ == "__main__":
    trial = {"vault": try_vault, "directory": try_directory}[sys.argv[1]]
    print(RESULT_PREFIX + msgspec.json.encode(trial(sys.argv[2])).decode())
