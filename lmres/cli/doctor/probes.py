"""The trials that need no torch. Each may hang, so it runs as a process and prints its result."""

import sys
from pathlib import Path

import msgspec

from lmres.cli.doctor.finding import CheckResult
from lmres.errors import VaultError
from lmres.gemini.client.agent import Vault
from lmres.gemini.files.storage import probe
from lmres.gemini.protocol.messages import Assignment, VaultOptions
from lmres.system.storage_url import is_url

RESULT = "result: "
VAULT_ADVICE = "no state would be kept: allow what the message names (limits, seccomp profile), or use another Python"
DIRECTORY_ADVICE = "no file would be written: check the mount and its rights, or change checkpoint.durable.directory"
BUCKET_ADVICE = "no file would be written: do as the message says, or change checkpoint.durable.directory"


def try_vault(folder: str | Path) -> CheckResult:
    """Start a vault in this folder, let it set up the shared memory of a rank, and end it."""
    options = VaultOptions(run_id="doctor", node_id="doctor", address="127.0.0.1")
    try:
        vault = Vault.start(options, state_dir=Path(folder), on_event=lambda event: None)
        try:
            vault.assign(Assignment(generation=1, ranks=(0,), world_size=1, topology="1x1", members=("doctor",)))
            limit = vault.status()["memory_limit_bytes"]
        finally:
            vault.end()
    except VaultError as error:
        return CheckResult("fail", str(error), VAULT_ADVICE)
    return CheckResult("ok", f"a vault started and got shared memory; by default it may use {limit / 2**30:.1f} GiB")


def try_directory(directory: str | Path) -> CheckResult:
    """Write, rename and remove a file, as the writer of snapshots does."""
    found = probe(directory)
    if found.problem:
        return CheckResult("fail", found.problem, BUCKET_ADVICE if is_url(directory) else DIRECTORY_ADVICE)
    if is_url(directory):
        return CheckResult("ok", f"a file was written, read and removed in {directory}")
    if not found.renames:
        return CheckResult("ok", f"{directory} has no rename, so files are written under their final names; that works")
    return CheckResult("ok", f"a file was written, renamed and removed in {directory}")


if __name__ == "__main__":
    found = {"vault": try_vault, "directory": try_directory}[sys.argv[1]](sys.argv[2])
    print(RESULT + msgspec.json.encode(found).decode())
