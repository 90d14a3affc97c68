"""The bootstrap in real worker processes: which processes attach, what a crash reports, what the program sees."""

from __future__ import annotations

import ast
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from lmres.adapters.runtime import agent_link
from lmres.link.environment import BOOTSTRAP_DIR, bootstrap_env
from lmres.rendezvous.workers.process import WorkerProcess
from lmres.rendezvous.workers.wrapped import AttachListener
from tests.contract.rendezvous.workers_kit import Watched, read_when_there
from tests.support.waiting import BOUND_S, until

CRASH = "class Broken(Exception): pass\nraise Broken('the first cause')\n"


class Attached(Watched):
    """Starts workers in the same way as an agent with a policy."""

    def __init__(self, tmp_path: Path) -> None:
        super().__init__(prepare_env=bootstrap_env)
        self.path = tmp_path

    def write(self, name: str, text: str) -> str:
        file = self.path / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        return str(file)

    def script(self, text: str, *args: str, env: dict[str, str] | None = None) -> WorkerProcess:
        """Start a worker that runs ``text`` and writes its output to ``out`` and ``err``."""
        return self.command(sys.executable, self.write("script.py", text), *args, env=env)

    def command(self, *args: str, env: dict[str, str] | None = None) -> WorkerProcess:
        with (self.path / "out").open("w") as out, (self.path / "err").open("w") as err:
            return self.launch(*args, env={"PYTHONPATH": "", **(env or {})}, stdout=out, stderr=err)

    def output(self, worker: WorkerProcess, status: int = 0) -> tuple[str, str]:
        assert worker.wait(BOUND_S) == status, (self.path / "err").read_text()
        return (self.path / "out").read_text(), (self.path / "err").read_text()

    def kinds(self) -> list[str]:
        """Return all reports of the only worker until it exits."""
        self.exit()
        return self.order[:-1]


@pytest.fixture
def workers(tmp_path: Path) -> Iterator[Attached]:
    made = Attached(tmp_path)
    yield made
    made.close()


def test_the_users_path_is_kept() -> None:
    assert bootstrap_env({"A": "b"}) == {"A": "b", "PYTHONPATH": BOOTSTRAP_DIR}
    assert bootstrap_env({"PYTHONPATH": "/x:/y"}) == {"PYTHONPATH": f"{BOOTSTRAP_DIR}:/x:/y"}


# -- who attaches ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("how", ["script", "module", "command", "exec"])
def test_a_worker_attaches(workers: Attached, how: str) -> None:
    script = workers.write("script.py", "print('ran')")
    args = {
        "script": ("-u", script),
        "module": ("-m", "script"),
        "command": ("-c", "print('ran')"),
        "exec": (),
    }[how]
    if how == "exec":  # as a NUMA wrapper does
        worker = workers.command("/bin/sh", "-c", f"exec {sys.executable} {script}")
    else:
        worker = workers.command(sys.executable, *args, env={"PYTHONPATH": str(workers.path)})
    workers.report("attached")
    assert workers.output(worker) == ("ran\n", "")


@pytest.mark.parametrize("how", ["isolated", "no site", "not python", "a child of a shell"])
def test_processes_that_do_not_attach_are_not_disturbed(workers: Attached, how: str) -> None:
    python = sys.executable
    args = {
        "isolated": (python, "-I", "-c", "print('ran')"),
        "no site": (python, "-S", "-c", "print('ran')"),
        "not python": ("/bin/echo", "ran"),
        "a child of a shell": ("/bin/sh", "-c", f"{python} -c 'print(\"ran\")'; true"),
    }[how]
    worker = workers.command(*args)
    assert workers.output(worker) == ("ran\n", "")
    assert workers.kinds() == []


CHILDREN = """
import multiprocessing, os, subprocess, sys
def child():
    raise RuntimeError('in a child')
if __name__ == '__main__':
    fork_status = 0
    pid = os.fork()
    if pid == 0:
        raise RuntimeError('in a fork')
    print(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
    for method in ('fork', 'spawn', 'forkserver'):
        process = multiprocessing.get_context(method).Process(target=child)
        process.start()
        process.join()
        print(process.exitcode)
    for options in ({}, {'start_new_session': True}, {'start_new_session': True, 'close_fds': False}):
        print(subprocess.run([sys.executable, '-c', 'raise RuntimeError(1)'], **options).returncode)
"""


def test_children_neither_attach_nor_hold(workers: Attached) -> None:
    worker = workers.script(CHILDREN, env={"LMRES_HOLD_S": "600"})
    out, err = workers.output(worker)
    assert out.split() == ["1"] * 7
    assert err.count("RuntimeError: in a child") == 3
    assert "lmres" not in err
    assert workers.kinds() == ["attached"]


@pytest.mark.parametrize("users", ["", "/users/one:/users/two"])
def test_children_see_the_users_environment(workers: Attached, users: str) -> None:
    names = ("PYTHONPATH", "LMRES_WORKER_FDS", "LMRES_WORKER_LINK", "LMRES_BOOTSTRAP")
    report = f"import os, sys; print([(n, os.environ[n]) for n in {names} if n in os.environ], sys.path[1:])"
    worker = workers.script(
        f"import subprocess, sys, torch\n{report}\nsys.stdout.flush()\n"
        f"subprocess.run([sys.executable, '-c', {report!r}])\n",
        env={"PYTHONPATH": users},
    )
    out, _ = workers.output(worker)
    plain = subprocess.run(
        [sys.executable, "-c", report],
        env={**os.environ, "PYTHONPATH": users},
        capture_output=True,
        text=True,
        timeout=BOUND_S,
        check=True,
    )
    expected = plain.stdout.replace("[('PYTHONPATH', '')]", "[]")
    assert out.splitlines() == [expected.strip()] * 2


def test_closed_descriptors_do_no_harm(workers: Attached) -> None:
    worker = workers.script(f"import os\nos.closerange(3, 4096)\nopen('/dev/null')\n{CRASH}")
    _, err = workers.output(worker, 1)
    assert err.endswith("Broken: the first cause\n")
    assert workers.kinds() == ["attached"]


def test_development_mode_prints_no_warnings(workers: Attached) -> None:
    worker = workers.command(sys.executable, "-X", "dev", "-W", "error", "-c", "print('ran')")
    workers.report("attached")
    assert workers.output(worker) == ("ran\n", "")


# -- the user's own sitecustomize --------------------------------------------------------------------------------------


def test_the_users_sitecustomize_runs_once_and_is_the_only_visible_one(workers: Attached) -> None:
    site = workers.write("site/sitecustomize.py", "import os\nprint('customized', __file__)\nMINE = 1\n")
    worker = workers.script(
        "import sitecustomize, sys\nprint(sitecustomize.MINE, sitecustomize.__file__, 'lmres' in ''.join(sys.path))",
        env={"PYTHONPATH": str(workers.path / "site")},
    )
    assert workers.output(worker)[0] == f"customized {site}\n1 {site} False\n"
    workers.report("attached")


def test_without_a_users_sitecustomize_it_is_as_in_plain_python(workers: Attached) -> None:
    """Plain Python has none, or the one that a Linux distribution put into the standard library."""
    text = (
        "import sys\ntry:\n    import sitecustomize\nexcept ImportError as error:\n    print(error.name)\n"
        "print(getattr(sys.modules.get('sitecustomize'), '__file__', None))"
    )
    plain = subprocess.run([sys.executable, "-c", text], capture_output=True, text=True, timeout=60, check=True)
    assert workers.output(workers.script(text)) == (plain.stdout, "")
    workers.report("attached")


@pytest.mark.parametrize("text", ["1 / 0", "import does_not_exist"])
def test_a_broken_sitecustomize_is_reported_as_usual(workers: Attached, text: str) -> None:
    workers.write("site/sitecustomize.py", text)
    environment = {"PYTHONPATH": str(workers.path / "site")}
    worker = workers.script("print('ran')", env=environment)
    out, err = workers.output(worker)
    plain = subprocess.run(
        [sys.executable, "-c", "print('ran')"],
        env={**os.environ, **environment},
        capture_output=True,
        text=True,
        timeout=BOUND_S,
        check=True,
    )
    assert (out, err) == (plain.stdout, plain.stderr)
    workers.report("attached")


# -- a crash -----------------------------------------------------------------------------------------------------------


def test_a_crash_is_reported_held_and_released(workers: Attached) -> None:
    worker = workers.script("print('buffered')\n" + CRASH, env={"LMRES_HOLD_S": "600"})
    said = workers.report("crashed")
    assert said["type"] == "__main__.Broken"
    assert said["message"] == "the first cause"
    assert said["last_lines"][-1] in ("Broken: the first cause", "__main__.Broken: the first cause")
    assert said["step"] == 0
    assert 0 <= time.monotonic_ns() // 1_000_000 - said["monotonic_ms"] < BOUND_S * 1000
    workers.report("holding")
    # All output that a dying process would print has been printed.
    assert (workers.path / "out").read_text() == "buffered\n"
    assert (workers.path / "err").read_text().endswith("Broken: the first cause\n")
    assert worker.exit_status() is None
    worker.release()
    workers.output(worker, 1)
    assert workers.kinds() == ["attached", "crashed", "holding"]


DYING_LOADER = """
import multiprocessing.reduction, os, time, torch

def die_slowly(connection, *_):
    connection.close()
    time.sleep(0.2)
    os.kill(os.getpid(), 9)

def start(_):
    multiprocessing.reduction.send_handle = die_slowly

list(torch.utils.data.DataLoader([1], num_workers=1, worker_init_fn=start, multiprocessing_context="fork"))
"""


def test_a_loader_worker_that_is_killed_while_it_hands_over_a_batch_is_the_cause(workers: Attached) -> None:
    workers.script(DYING_LOADER, env={"LMRES_HOLD_S": "600"})
    assert "is killed by signal: Killed" in workers.report("crashed")["message"]
    workers.report("holding")
    assert "EOFError" in (workers.path / "err").read_text()


def test_a_hold_ends_by_itself(workers: Attached) -> None:
    worker = workers.script(CRASH, env={"LMRES_HOLD_S": "0.2"})
    workers.output(worker, 1)
    assert workers.kinds() == ["attached", "crashed", "holding"]


def test_a_held_process_obeys_sigterm(workers: Attached) -> None:
    text = "import signal, sys\nsignal.signal(signal.SIGTERM, lambda *_: sys.exit(9))\n"
    worker = workers.script(text + CRASH, env={"LMRES_HOLD_S": "600"})
    workers.report("holding")
    os.kill(worker.pid, signal.SIGTERM)
    workers.output(worker, 9)


def test_the_hold_ends_when_the_agent_closes_the_channel(workers: Attached) -> None:
    worker = workers.script(CRASH, env={"LMRES_HOLD_S": "600"})
    workers.report("holding")
    workers.monitor.close()
    assert worker.wait(BOUND_S) == 1


@pytest.mark.parametrize(
    ("text", "status"),
    [
        ("raise SystemExit(7)", 7),
        ("import sys; sys.exit('why')", 1),
        ("raise KeyboardInterrupt", -signal.SIGINT),
        ("", 0),
    ],
)
def test_a_normal_exit_is_not_held(workers: Attached, text: str, status: int) -> None:
    worker = workers.script(text, env={"LMRES_HOLD_S": "600"})
    workers.output(worker, status)
    assert workers.kinds() == ["attached"]


def plain_error_file(tmp_path: Path, text: str) -> dict[str, Any]:
    """Return the file that torch's own @record writes for the same exception."""
    script = tmp_path / "recorded.py"
    script.write_text(
        "from torch.distributed.elastic.multiprocessing.errors import record\n"
        f"@record\ndef main():\n    exec({text!r})\nmain()\n"
    )
    file = tmp_path / "recorded.json"
    subprocess.run(
        [sys.executable, str(script)],
        env={**os.environ, "TORCHELASTIC_ERROR_FILE": str(file)},
        timeout=120,
        capture_output=True,
        check=False,
    )
    return dict(json.loads(file.read_text()))


def shape(value: Any) -> Any:
    """Return the keys and the types of the values."""
    return {key: shape(inner) for key, inner in value.items()} if isinstance(value, dict) else type(value)


def test_the_error_file_is_like_torchs(workers: Attached) -> None:
    file = workers.path / "error.json"
    text = "raise ValueError('naïve')"
    worker = workers.script(text, env={"LMRES_HOLD_S": "0", "TORCHELASTIC_ERROR_FILE": str(file)})
    workers.output(worker, 1)
    ours, torchs = json.loads(file.read_text()), plain_error_file(workers.path, text)
    assert shape(ours) == shape(torchs)
    assert ours["message"]["message"] == torchs["message"]["message"] == "ValueError: naïve"
    assert ours["message"]["extraInfo"]["py_callstack"].startswith("Traceback (most recent call last):\n")
    assert [path.name for path in workers.path.glob("error.json*")] == ["error.json"]


def test_an_existing_error_file_is_kept(workers: Attached) -> None:
    file = workers.path / "error.json"
    file.write_text("recorded")
    worker = workers.script(CRASH, env={"LMRES_HOLD_S": "0", "TORCHELASTIC_ERROR_FILE": str(file)})
    workers.output(worker, 1)
    assert file.read_text() == "recorded"


HOOK = """
import sys
before = sys.excepthook
def mine(kind, value, trace):
    print('mine', value)
    before(kind, value, trace)
sys.excepthook = mine
"""


def test_the_hook_of_the_users_sitecustomize_runs(workers: Attached) -> None:
    workers.write("site/sitecustomize.py", HOOK)
    worker = workers.script(CRASH, env={"PYTHONPATH": str(workers.path / "site"), "LMRES_HOLD_S": "0"})
    out, err = workers.output(worker, 1)
    assert out == "mine the first cause\n"
    assert err.count("Traceback") == 1
    assert workers.kinds() == ["attached", "crashed", "holding"]


def test_a_crash_is_reported_if_the_users_hook_calls_ours(workers: Attached) -> None:
    worker = workers.script(HOOK + CRASH, env={"LMRES_HOLD_S": "0"})
    out, err = workers.output(worker, 1)
    assert out == "mine the first cause\n"
    assert err.count("Traceback") == 1
    assert workers.kinds() == ["attached", "crashed", "holding"]


@pytest.mark.parametrize(
    ("body", "status", "shown"),
    [
        (
            "1 / 0",
            1,
            ["Error in sys.excepthook:", "ZeroDivisionError", "Original exception was:", "Broken: the first cause"],
        ),
        ("sys.exit(5)", 5, []),
    ],
)
def test_a_failing_hook_is_printed_and_the_process_held(
    workers: Attached, body: str, status: int, shown: list[str]
) -> None:
    workers.write("site/sitecustomize.py", f"import sys\ndef mine(*_):\n    {body}\nsys.excepthook = mine\n")
    environment = {"PYTHONPATH": str(workers.path / "site"), "LMRES_HOLD_S": "600"}
    worker = workers.script(CRASH, env=environment)
    workers.report("holding")
    err = (workers.path / "err").read_text()
    at = [err.index(text) for text in shown]
    assert at == sorted(at)
    worker.release()
    workers.output(worker, status)


@pytest.mark.parametrize(
    "text",
    [
        "class Broken(Exception):\n    def __str__(self): raise ValueError\nraise Broken",
        "raise ValueError('\\ud800\\x00' * 100_000)",
        "def f(): f()\nf()",
        "raise BaseExceptionGroup('g', [KeyboardInterrupt()])"
        if sys.version_info >= (3, 11)
        else "raise BaseException",
        "def broken(:",
        "import sys\nsys.stderr = sys.stdout = None\nraise ValueError",
    ],
)
def test_any_exception_can_be_reported(workers: Attached, text: str) -> None:
    worker = workers.script(text, env={"LMRES_HOLD_S": "600"})
    said = workers.report("crashed")
    assert len(said["message"]) <= 4096
    assert len(said["last_lines"]) <= 20
    workers.report("holding")
    worker.release()
    workers.output(worker, 1)


# -- steps -------------------------------------------------------------------------------------------------------------

TRAINING = """
import importlib.util, os, pickle, sys
spec = importlib.util.find_spec('torch')
again = pickle.loads(pickle.dumps(spec.loader))
assert type(again) is importlib.machinery.SourceFileLoader, type(again)
assert (again.name, again.path) == (spec.loader.name, spec.loader.path)
assert 'torch' not in sys.modules
import torch
assert type(torch.__loader__) is type(torch.__spec__.loader) is importlib.machinery.SourceFileLoader
def optimizer():
    parameter = torch.nn.Parameter(torch.zeros(2))
    parameter.grad = torch.ones(2)
    return torch.optim.SGD([parameter], lr=0.1)
def mine(*what): sys.__excepthook__(*what)
sys.excepthook = mine
one, two = optimizer(), optimizer()
for _ in range(5): one.step()
for _ in range(3): two.step()
pickle.loads(pickle.dumps(one)).step()
for _ in range(4): two.step()
if os.fork() == 0:
    for _ in range(50): one.step()
    os._exit(0)
os.wait()
raise ValueError('after 11 steps')
"""


def test_optimizer_steps_are_counted(workers: Attached) -> None:
    worker = workers.script(TRAINING, env={"LMRES_HOLD_S": "600"})
    begun_ns = time.monotonic_ns()
    first = workers.report("first_step")
    assert first["step"] == 1
    said = workers.report("crashed")
    # The first step of the second optimizer, and that of the copy, belong to an earlier step. The user's hook replaced
    # ours, which was installed again at the next step.
    assert said["step"] == 11, (workers.path / "err").read_text()
    page = worker.progress.read(worker.pid)
    assert page is not None and page.step == 11
    assert begun_ns < page.step_ns < time.monotonic_ns()
    workers.report("holding")
    worker.release()
    _, err = workers.output(worker, 1)
    assert err.endswith("ValueError: after 11 steps\n")
    assert worker.progress.step == 11


def test_attaching_imports_nothing_heavy(workers: Attached) -> None:
    text = "import sys\nprint(sorted(sys.modules))"
    worker = workers.script(text)
    out, _ = workers.output(worker)
    plain = subprocess.run([sys.executable, "-c", text], capture_output=True, text=True, timeout=BOUND_S, check=True)
    more = set(ast.literal_eval(out)) - set(ast.literal_eval(plain.stdout))
    names = {name for name in more if not name.startswith("lmres")}
    assert names <= {"_socket", "binascii", "mmap", "select", "struct", "_struct", "zlib"}
    workers.report("attached")


def test_the_helper_waits(tmp_path: Path) -> None:
    (tmp_path / "there").write_text("text")
    assert read_when_there(tmp_path / "there") == "text"
    assert until(lambda: 1, "at once") == 1


@pytest.mark.parametrize(("step", "status", "printed"), [("0", 0, "trained\n"), ("7", 1, "")])
def test_a_python_without_lmres_says_so_and_does_not_begin_again(workers: Attached, step, status, printed) -> None:
    workers.write("other/lmres.py", "raise ImportError('broken')")
    workers.write("other/torch.py", "")
    env = {"PYTHONPATH": str(workers.path / "other"), "LMRES_RESUME_STEP": step}
    out, err = workers.output(workers.script("import torch\nprint('trained')", env=env), status)
    assert out == printed and "runs without protection" in err and "ImportError('broken')" in err


def test_a_worker_sends_nothing_to_a_socket_of_another_user(monkeypatch: pytest.MonkeyPatch) -> None:
    listener = AttachListener()
    owner = os.geteuid()
    monkeypatch.setattr(agent_link, "_agent_pid", 0)
    monkeypatch.setattr(os, "geteuid", lambda: owner + 1)
    with listener.socket:
        with pytest.raises(PermissionError, match=f"belongs to uid {owner}, expected {owner + 1}"):
            agent_link.request_attach(listener.name)
        connection, _ = listener.socket.accept()
        with connection:
            assert connection.recv(100) == b""
