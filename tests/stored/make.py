"""Let one version of lmres write its files: ``python -m tests.stored.make NAME [REVISION]``. See the README."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import tarfile
from contextlib import AbstractContextManager
from pathlib import Path
from tempfile import TemporaryDirectory

from lmres.drill.cluster import Cluster, ends_of_logs, wait_until
from lmres.gemini.files import layout
from tests.e2e.kit.replicas import Run, training

HERE = Path(__file__).resolve().parent
PROGRAMS = HERE / "programs"
RUN_ID, STEP, RANKS = "stored", 14, 2


def settings(files: Path) -> dict:
    """Return the settings of a cluster that keeps its states in this folder."""
    policy = f"checkpoint: {{interval_steps: 1, durable: {{directory: {files / 'durable'}, interval_steps: {STEP}}}}}\n"
    return {"nnodes": "1:1", "nproc": RANKS, "run_id": RUN_ID, "policy": f"schema_version: 1\n{policy}"}


def write(source: Path, scratch: Path, files: Path) -> None:
    env = {"PYTHONPATH": str(source), "STORING": "1", "FILES": str(files), "STEP_S": "0.2", "HOLD_AT": str(STEP + 3)}

    def written() -> list[int]:
        return [copy.step for copy in layout.scan(files / "durable", RUN_ID).copies]

    with Cluster(scratch / "run", program=[str(PROGRAMS / "train.py")], env=env, **settings(files)) as cluster:
        cluster.start("a")
        try:
            wait_until("the files", lambda: written().count(STEP) == RANKS, 60)
        finally:
            print(ends_of_logs(cluster.folder))
    for folder in sorted(files.glob("durable/*/step-*"))[:-1]:  # the early one, for replay
        shutil.rmtree(folder)
    for folder in files.glob("durable/*/.history"):  # the records of the jobs name this host's paths
        shutil.rmtree(folder)
    if any(source.glob("lmres/*/enabled")):
        command = [sys.executable, str(PROGRAMS / "enabled.py"), str(files / "enabled")]
        subprocess.run(command, env={**os.environ, **env}, check=True, timeout=60)


def managed(folder: Path, files: Path, **env: str) -> AbstractContextManager[Run]:
    """Return a training of two replicas with a ``Manager``, which keeps its states in ``files``."""
    policy = f"quorum: {{world: dynamic}}\ncheckpoint: {{durable: {{directory: {files}}}}}\n"
    env["WIDTH"] = "2"
    return training(folder, "a", "b", program="quorum_managed.py", policy=policy, run_id=RUN_ID, env=env)


def write_managed(source: Path, scratch: Path, files: Path) -> None:
    with managed(scratch, files, PYTHONPATH=str(source)) as run:
        run.pid(0), run.pid(1)
        for node in run.agents.nodes.values():
            node.signal(signal.SIGTERM)
        for node in run.agents.nodes.values():
            node.wait_exit()


def main(name: str, revision: str = "") -> None:
    with TemporaryDirectory() as folder:
        scratch, source = Path(folder), HERE.parent.parent
        files = scratch / "__pycache__"  # holds no outputs, so no snapshot has the path of this folder
        files.mkdir()
        if revision:
            packed = subprocess.check_output(["git", "archive", revision, "lmres"], cwd=source)
            source = scratch / "source"
            source.mkdir()
            subprocess.run(["tar", "-x"], input=packed, cwd=source, check=True)
        os.chdir(scratch)  # ``python -m`` looks for lmres in the working directory first
        (write_managed if name.startswith("managed/") else write)(source, scratch, files)
        with tarfile.open(HERE / f"{name}.tar.xz", "w:xz") as archive:
            for path in sorted(path for path in files.rglob("*") if path.is_file() and not path.name.startswith(".")):
                entry = tarfile.TarInfo(str(path.relative_to(files)))  # without an owner and a time
                entry.size = path.stat().st_size
                with path.open("rb") as file:
                    archive.addfile(entry, file)


if __name__ == "__main__":
    main(*sys.argv[1:])
