"""Run programs on the simulated device: as one process, as several ranks, and under real agents.

A program does ``import fakecuda`` before it uses CUDA. Never import it into pytest's own process: it changes torch for
good. All processes are forked from the helper of ``tests.e2e.kit.forked``, so none imports torch again.
"""

from __future__ import annotations

import os
import subprocess
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from tests.e2e.kit import running as e2e
from tests.e2e.kit.cluster import Cluster, wait_until
from tests.e2e.kit.forked import run_python, start_python
from tests.e2e.kit.forked_workers import DEVICE_PACKAGES

PROGRAMS = Path(__file__).parent / "programs"
ON_DEVICE = {"PYTHONPATH": DEVICE_PACKAGES}
"""The environment in which a program finds ``fakecuda``."""
PORTING = f"{DEVICE_PACKAGES}/fakecuda/__main__.py"
"""The script that runs a CPU program on the device. Its arguments are the program and the program's arguments."""
PRELUDE = "import fakecuda, torch, torch.distributed as dist\n"
TIMEOUT_S = 120

Program = str | Path
"""A file, or source text. Text may be indented, and has the names of ``PRELUDE``."""


def run(
    program: Program, *arguments: str, env: Mapping[str, str] | None = None, check: bool = True
) -> subprocess.CompletedProcess[str]:
    """Run one process to its end. ``check``: it must succeed."""
    with TemporaryDirectory() as folder:
        command = [_file(program, folder), *arguments]
        done = run_python(command, env={**ON_DEVICE, **(env or {})}, timeout=TIMEOUT_S)
    assert not check or done.returncode == 0, _report([done])
    return done


def run_ranks(
    program: Program,
    ranks: int,
    *arguments: str,
    env: Mapping[str, str] | None = None,
    check: bool = True,
    **helper: Any,
) -> list[subprocess.CompletedProcess[str]]:
    """Run one process for each rank, without agents. ``check``: all must succeed, so the first failure ends the run.
    ``helper``: ``python`` and ``imported``, as for ``start_python``."""
    with TemporaryDirectory() as name, ExitStack() as started:
        folder = Path(name)

        def start(command: Sequence[str], log: str, **more: str) -> Any:
            full = {**os.environ, **e2e.AS_WORKER, **ON_DEVICE, **more, **(env or {})}
            with (folder / f"{log}.out").open("w") as out, (folder / f"{log}.err").open("w") as err:
                process = start_python(command, full, out.fileno(), err.fileno(), **helper)
            started.callback(process.wait, 10)
            started.callback(process.kill)
            return process

        def results() -> list[subprocess.CompletedProcess[str]]:
            texts = [[(folder / f"{rank}.{end}").read_text() for end in ("out", "err")] for rank in range(ranks)]
            return [subprocess.CompletedProcess(command, w.poll(), *t) for w, t in zip(workers, texts, strict=True)]

        def is_over() -> bool:
            codes = [worker.poll() for worker in workers]
            return None not in codes or (check and any(codes))

        start([str(e2e.PROGRAMS / "store.py")], "store")
        port = wait_until("the store's port", lambda: (folder / "store.out").read_text().strip())
        size = {"WORLD_SIZE": str(ranks), "LOCAL_WORLD_SIZE": str(ranks), "MASTER_PORT": port}
        command = [_file(program, name), *arguments]
        workers = [start(command, str(rank), RANK=str(rank), LOCAL_RANK=str(rank), **size) for rank in range(ranks)]
        try:
            wait_until("the end of all ranks", is_over, TIMEOUT_S)
        except BaseException:
            print(_report(results()))  # pytest shows it with the failure
            raise
        done = results()
    assert not check or all(each.returncode == 0 for each in done), _report(done)
    return done


def cluster(folder: Path, program: Program, *arguments: str, **settings: Any) -> Cluster:
    """Return a cluster of real agents whose workers run this program. ``settings``: see ``Cluster``."""
    folder.mkdir(parents=True, exist_ok=True)
    env = {**ON_DEVICE, **settings.pop("env", {})}
    return Cluster(folder / "run", program=[_file(program, str(folder)), *arguments], env=env, **settings)


@contextmanager
def running(folder: Path, program: Path, *arguments: str, **settings: Any) -> Iterator[e2e.Run]:
    """``tests.e2e.kit.running.running`` on the device. The clean run of ``assert_bitwise`` gets none of ``env``."""
    env = {**ON_DEVICE, **settings.pop("env", {})}
    with e2e.running(folder, str(program), *arguments, env=env, **settings) as made:
        yield made


def _file(program: Program, folder: str) -> str:
    if isinstance(program, Path):
        return str(program)
    path = Path(folder, "program.py")
    path.write_text(PRELUDE + textwrap.dedent(program))
    return str(path)


def _report(processes: Sequence[subprocess.CompletedProcess[str]]) -> str:
    return "\n".join(
        f"--- process {number}, exit code {each.returncode}:\n{each.stdout[-2000:]}{each.stderr[-4000:]}"
        for number, each in enumerate(processes)
    )
