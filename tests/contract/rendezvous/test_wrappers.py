"""A training below real wrappers: which process attaches, how its end is seen, and how it is stopped."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import zipfile
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from lmres.adapters.bootstrap.helper_detection import cannot_train
from lmres.rendezvous.agent.faults import UNKNOWN_SIGNAL_DETAIL
from lmres.rendezvous.agent.monitors.watched_worker import WatchedWorker
from lmres.rendezvous.agent.worker_group import WorkerGroup
from lmres.rendezvous.workers import admission
from lmres.rendezvous.workers.process import WorkerProcess
from lmres.scout.hangs.timeout import StallHistory
from tests.contract.rendezvous.agent_kit import QUICK, context
from tests.contract.rendezvous.workers_kit import read_when_there
from tests.contract.rendezvous.wrappers_kit import PTH, make_python
from tests.support.memory_store import MemoryStore
from tests.support.processes import gone
from tests.support.repository import ROOT
from tests.support.waiting import BOUND_S, until

FILES = {
    "train.py": """
import os, signal, subprocess, sys, time, torch
from torch.optim.optimizer import step
def save(*_):
    time.sleep(0.3)
    print('saved', flush=True)
    sys.exit(0)
signal.signal(signal.SIGTERM, save)
subprocess.run([sys.executable, 'helper.py'], check=True)
if os.fork() == 0:
    sys.exit(0)
os.wait()
step()
with open('pid', 'w') as file: file.write(str(os.getpid()))
exec(sys.argv[1] if sys.argv[1:] else 'time.sleep(600)')
""",
    "helper.py": "import own, sys\nexec(sys.argv[1] if sys.argv[1:] else '')",
    "own.py": "import torch",
    "count.py": "import torch\nprint(8)",
    "launcher.py": "import subprocess, sys\nsubprocess.run([sys.executable, 'train.py'], check=True)",
    "late.py": "import subprocess, sys\nsubprocess.run([sys.executable, 'helper.py'])\nimport train",
    "beside.py": """
import subprocess, sys
child = subprocess.Popen([sys.executable, 'helper.py', 'print(flush=True); input()'], stdin=-1, stdout=-1)
child.stdout.readline()
import train
""",
    "src/sitecustomize.py": "",
}


class Script:
    """A worker group with one worker, which runs a shell script."""

    def __init__(self, folder: Path, pythons: dict[str, str]) -> None:
        self.folder, self._pythons = folder, pythons
        self.notes: list[dict[str, Any]] = []
        self.events: list[dict[str, Any]] = []
        self.errors: list[BaseException] = []
        events = SimpleNamespace(emit=lambda event, generation, **fields: self.events.append(fields))
        guardian = SimpleNamespace(pid=None, register=lambda pid: None)
        self.group = WorkerGroup(
            context(guardian=guardian, policy=QUICK, events=events),
            MemoryStore(),
            token=os.urandom(8).hex(),
            fork_server=None,
            on_message=lambda worker, message: self.notes.append(msgspec.to_builtins(message)),
            on_error=self.errors.append,
        )
        self.group.monitor.start()

    def start(self, text: str, **more: str) -> WorkerProcess:
        for name, content in FILES.items():
            (self.folder / name).parent.mkdir(exist_ok=True)
            (self.folder / name).write_text(content)
        path = f"{Path(self._pythons['OURS']).parent}:{os.environ['PATH']}"
        env = {"PATH": path, "RANK": "0", "HOME": str(self.folder), **self._pythons}
        self.group.begin_generation(1, 1, more)
        return self.group.monitor.launch(("bash", "-c", f"cd {self.folder}\n{text}"), env, local_rank=0)

    def trainer(self) -> int:
        pid = int(read_when_there(self.folder / "pid"))
        until(lambda: self.group.started_ms and any(n["kind"] == "first_step" for n in self.notes), "the first step")
        return pid

    def cause(self) -> Any:
        return until(lambda: self.group.faults.evidence, "a fault")[0].cause

    def reasons(self) -> list[str]:
        return [note["reason"] for note in self.notes if note["kind"] == "protection_lost"]

    def stop(self) -> None:
        self.group.stop()
        until(lambda: not self.group.alive, "the end of the workers")


@pytest.fixture(scope="module")
def pythons(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    folder = tmp_path_factory.mktemp("pythons")
    return {"OURS": make_python(folder / "ours"), "OTHER": make_python(folder / "other", has_lmres=False)}


@pytest.fixture
def script(tmp_path: Path, pythons: dict[str, str]) -> Iterator[Script]:
    made = Script(tmp_path, pythons)
    yield made
    made.stop()
    for worker in made.group.monitor.workers():
        worker.wait(BOUND_S)
    made.group.close()
    assert made.errors == []


WRAPPERS = [
    "exec python train.py",
    "python train.py; sleep 600",
    "python train.py 2>&1 | tee log",
    "python train.py & wait",
    "setsid -w python train.py",
    "env A=b timeout 600 python train.py",
    "numactl --show >/dev/null && pin='numactl --localalloc'; $pin python train.py; true",
    "uv run --no-project --offline --python $OURS python train.py",
    "exec python launcher.py",
    "exec python late.py",
    "exec python beside.py",
    "python helper.py 'import os; os.kill(os.getpid(), 9)'; python train.py; true",
    "LMRES_RESUME_STEP=5 LMRES_WORKER_LINK=lmres-$$-gone python helper.py && python train.py",
    "exec $OTHER -c \"import subprocess; subprocess.run(['bash', '-c', 'python train.py'], stdout=-1)\"",
    "exec python -c \"import os, sys; os.execv(sys.executable, [sys.executable, 'train.py'])\"",
    "export PYTHONPATH=/src; python train.py; true",
    "export PYTHONPATH=$PWD/src:$PYTHONPATH; exec python train.py",
    "python -c 'print(1)'; $OTHER -c pass; python -c 'import torch'; python count.py; python train.py",
    "python helper.py; python helper.py 1/0; python helper.py 'sys.exit(3)'; python train.py | cat",
    'LMRES_ATTACH=0 python helper.py \'import time; open("up", "w"); time.sleep(600)\' &\n'
    "until [ -e up ]; do sleep 0.01; done; python train.py",
]


@pytest.mark.parametrize("text", WRAPPERS)
def test_the_training_is_attached_and_its_death_is_the_workers(script: Script, text: str) -> None:
    if (program := text.split(maxsplit=1)[0]) in ("numactl", "uv") and not shutil.which(program):
        pytest.skip(f"{program} is not installed")
    worker = script.start(text)
    pid = script.trainer()
    page = worker.progress.read(pid)
    assert page is not None and page.step == 1
    assert worker.training_pid == pid and script.group.current == (worker,)
    assert pid == worker.pid or script.events[-1]["pid"] == pid
    assert not script.group.faults.evidence and not script.reasons()
    os.kill(pid, signal.SIGKILL)
    cause = script.cause()
    assert (cause.pid, cause.exit_status, cause.step) == (pid, -signal.SIGKILL, 1)
    script.stop()
    assert worker.wait(BOUND_S) == -signal.SIGKILL, "torch sees the failure"
    assert len(script.group.faults.evidence) == 1 and not script.group.succeeded_generation


@pytest.mark.parametrize(
    ("ending", "status"),
    [("raise SystemExit(7)", 7), ("os._exit(5)", 5), ("1 / 0", 1), ("os.abort()", -signal.SIGKILL)],
)
def test_a_failure_is_seen_behind_a_pipe(script: Script, ending: str, status: int) -> None:
    script.start(f"ulimit -c 0; python train.py '{ending}' | cat; sleep 600")
    cause = script.cause()
    assert cause.exit_status == status
    assert (cause.detail == UNKNOWN_SIGNAL_DETAIL) == (status < 0)
    assert (cause.exception is not None) == (ending == "1 / 0")


@pytest.mark.parametrize("ending", ["pass", "sys.exit()", "os._exit(0)", 'os.execvp("true", ["true"])'])
def test_a_good_end_is_a_success(script: Script, ending: str) -> None:
    worker = script.start(f"python train.py '{ending}' | cat")
    until(lambda: script.group.succeeded_generation, "the success")
    assert worker.wait(BOUND_S) == 0 and not script.group.faults.evidence and not script.reasons()


@pytest.mark.parametrize("again", [False, True])
def test_a_program_that_executes_itself_again_does_not_start_warm(script: Script, again: bool) -> None:
    """A fork server would make the imports that follow the exec, for a worker that loses them at once."""
    first = "import os, sys; os.execv(sys.executable, [sys.executable, *sys.argv[1:]])"
    script.start(f"exec python {f'-c {first!r}' * again} train.py 'step()'")
    until(lambda: script.group.succeeded_generation, "the success")
    assert ("modules" in [note["kind"] for note in script.notes]) != again


def test_an_error_in_the_setup_counts_if_no_training_follows(script: Script) -> None:
    worker = script.start("python helper.py 1/0 | cat")
    assert script.cause().exception.type_name == "ZeroDivisionError"
    assert worker.wait(BOUND_S) == 1


@pytest.mark.parametrize(("first", "is_replica"), [("train.py", False), ("helper.py", True)])
def test_a_process_that_comes_too_late_is_named(script: Script, first: str, is_replica: bool) -> None:
    more = {"LMRES_REPLICA": "builtins:print settings"} if is_replica else {}
    end = "; true" if is_replica else ""  # else bash makes the last command the worker itself
    script.start(f"python {first} pass; python train.py 'second = 1'{end}", **more)
    until(lambda: script.group.succeeded_generation, "the success")
    assert "second = 1" in script.reasons()[0] and first in script.reasons()[0]
    assert len(script.events) == 1


def test_the_training_can_save_and_print_after_sigterm(script: Script) -> None:
    script.start("python train.py | cat | tee log; touch next")
    pid = script.trainer()
    script.stop()
    assert (script.folder / "log").read_text() == "saved\n"
    assert gone(pid) and not (script.folder / "next").exists() and not script.group.faults.evidence


def test_the_watch_follows_the_attached_process(script: Script) -> None:
    worker = script.start("until [ -e go ]; do sleep 0.01; done; python helper.py; python train.py; true")
    seen = WatchedWorker(worker, 0, StallHistory(), restores=False)
    seen.poll(0, is_exempt=False)
    (script.folder / "go").touch()
    os.kill(pid := script.trainer(), signal.SIGSTOP)
    until(lambda: seen.poll(1, is_exempt=False) or seen.is_stopped, "the watch to see the stop")
    found = seen.observation(1, ())
    assert seen.is_watched and (found.pid, found.step) == (pid, 1)


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("python -uI -c 'import time; time.sleep(600)'; true", "option -I"),
        ("python -X dev -S -c 'import time; time.sleep(600)'", "option -S"),
        ("env -i $OURS train.py; true", "LMRES_WORKER_LINK"),
        ("$OTHER train.py; true", "cannot import lmres"),
        ("exec -a docker sleep 600", "container"),
        ("sleep 600; true", "sleep 600"),
        ("true", "exited"),
    ],
)
def test_the_reason_is_given_if_nothing_attaches(
    script: Script, monkeypatch: pytest.MonkeyPatch, text: str, words: str
) -> None:
    monkeypatch.setattr(admission, "INSPECT_INTERVAL_S", 0.1)
    monkeypatch.setattr(admission, "ATTACH_TIMEOUT_S", 0.5 if words == "sleep 600" else BOUND_S)
    script.start(text)
    assert words in until(script.reasons, "a reason")[0]
    until(lambda: script.group.started_ms, "the start to be reported")


def test_a_launcher_that_imports_torch_gets_a_warning(script: Script, monkeypatch, caplog) -> None:
    monkeypatch.setattr(admission, "ATTACH_TIMEOUT_S", 0.2)
    (script.folder / "libtorch_python.so").write_text("the tests' stand-in for torch maps no library")
    child = "import mmap, time\nfile = open('libtorch_python.so', 'r+b')\nlibrary = mmap.mmap(file.fileno(), 0)\n"
    (script.folder / "child.py").write_text(f"{child}time.sleep(600)")
    script.start("exec python -c \"import own, subprocess, sys; subprocess.run([sys.executable, 'child.py'])\"")
    until(lambda: "child.py` does the training, that is not protected" in caplog.text, "the warning")


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        ("<string>", "import torch; print(torch.cuda.device_count())", True),
        ("<string>", "from project.cli import run; run()", False),
        ("<stdin>", "import torch\ndef f(loss): loss.backward()", False),
        ("get.py", "from transformers import AutoModel\nAutoModel.from_pretrained('m')", True),
        ("get.py", "import datasets\ndatasets.load_dataset('d', split='train')", True),
        ("run.py", "from transformers import Trainer", False),
        ("run.py", "import torch\ndef f():\n    import project", False),
        ("run.py", "import torch, runpy", False),
        ("run.py", "import torch\nfrom . import loop", False),
    ],
)
def test_helpers_are_known_by_their_code(name: str, text: str, expected: bool) -> None:
    assert cannot_train(compile(text, name, "exec")) == expected


@pytest.mark.parametrize("build", ["build_wheel", "build_editable"])
def test_the_pth_file_is_installed(tmp_path: Path, build: str) -> None:
    pytest.importorskip("setuptools", minversion="70.1")
    for name in ("setup.py", "pyproject.toml", "README.md", "LICENSE", "lmres/__init__.py", PTH.relative_to(ROOT)):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, tmp_path / name)
    code = f"from setuptools import build_meta; build_meta.{build}('dist')"
    done = subprocess.run([sys.executable, "-c", code], cwd=tmp_path, capture_output=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr
    with zipfile.ZipFile(next(tmp_path.glob("dist/*.whl"))) as wheel:
        assert wheel.read(PTH.name) == PTH.read_bytes()
