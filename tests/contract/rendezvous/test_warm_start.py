"""Warm workers behave the same as cold ones for a program and for torch. In doubt, the worker starts cold."""

import base64
import contextlib
import os
import re
import shutil
import signal
import sys
import textwrap
import time
import zlib
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from lmres.link.environment import WATCH_VARIABLE, bootstrap_env
from lmres.link.modules import unpack, without_value
from lmres.rendezvous.workers import warm_start
from lmres.rendezvous.workers.fork_safety import WorkerLaunch
from lmres.rendezvous.workers.stop import stop_workers
from lmres.rendezvous.workers.warm_start import _MAX_EXCLUDED, DEFAULT_IMPORTS, ForkProcess
from tests.contract.rendezvous.warm_kit import Pair, Ran, forked
from tests.contract.rendezvous.workers_kit import read_when_there, wait_gone
from tests.support.processes import gone
from tests.support.repository import ROOT
from tests.support.waiting import BOUND_S, until


@pytest.fixture
def pair(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Pair]:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    made = Pair(tmp_path)
    yield made
    made.close()


HIDE = "import os; from lmres.adapters.bootstrap.attach import _clear_agent_variables as hide; hide(os.environ)"
"""What ``import torch`` does to the environment. Until then a cold worker has variables for a launcher's children."""

ALL_THERE_IS = """
    HIDE
    import gc, os, resource, signal, site, subprocess, sys, threading, warnings
    import re
    show = lambda *words: print(re.sub("0x[0-9a-f]+", "ADDRESS", " | ".join(map(str, words))))
    show(sys.argv, sys.orig_argv, sys.path, sys.executable, sys.prefix, sys.flags, sys._xoptions, sys.warnoptions)
    show(__name__, globals().get("__file__"), __package__, __spec__ and __spec__.name, type(__loader__), __doc__)
    show(sorted(globals()), __builtins__, sys.modules["__main__"].__dict__ is globals(), "sitecustomize" in sys.modules)
    show(list(os.environ.items()), os.getenv("RANK"), open("/proc/self/oom_score_adj").read())
    show(subprocess.run(["/usr/bin/env"], capture_output=True, text=True).stdout)
    show(os.getcwd(), os.getpid() == os.getsid(0) == os.getpgrp(), os.umask(0o22), os.nice(0), os.sched_getscheduler(0))
    show([resource.getrlimit(n) for n in range(16)], sorted(os.sched_getaffinity(0)))
    show([signal.getsignal(n) for n in range(1, 65)], signal.pthread_sigmask(signal.SIG_BLOCK, []))
    for name in ("stdin", "stdout", "stderr"):
        stream = getattr(sys, name)
        show(name, stream is getattr(sys, "__%s__" % name), type(stream), stream.name, stream.mode, stream.encoding,
             stream.errors, stream.line_buffering, stream.write_through, stream.isatty(), stream.seekable(),
             type(stream.buffer), stream.fileno(), stream.newlines)
    show(sys.stdout.tell() > 0, warnings.filters, gc.isenabled(), gc.get_threshold(), threading.active_count())
    show(sys.getrecursionlimit(), hash("a"), site.ENABLE_USER_SITE, sys.dont_write_bytecode)
    show([type(f) for f in sys.meta_path])
    pinning = ("lmres.adapters.code", "lmres.adapters.interpose", "lmres.link.code")  # needed only to pin files
    pinning += ("lmres.system.warning_filters",)  # or to fork the server's checks
    show([name for name in sorted(sys.modules) if name.startswith("lmres") and not name.startswith(pinning)])
    show(sys.path_hooks, sys.getswitchinterval())
    show(len(os.listdir("/proc/self/fd")), open("/proc/self/cmdline", "rb").read(), open("/proc/self/comm").read())
    show(open("/proc/self/environ").read().split("\\0").count("LMRES_WORKER_TOKEN=" + os.environ["LMRES_WORKER_TOKEN"]))
    show(sys.gettrace(), sys.getprofile(), sys.exc_info(), sys.stdin.buffer.raw.closefd)
    type("Environ", (), {})
    try:
        os.environ["NOT THERE"]
    except KeyError as error:
        show(error.args, len(os.environ), os.environ.copy() == dict(os.environ))
""".replace("HIDE", HIDE)


@pytest.mark.parametrize(
    "how",
    [
        "script",
        "link",
        "module",
        "package",
        "submodule",
        "folder",
        "dev mode",
        "warnings",
        "optimized",
        "path",
        "safe path",
    ],
)
def test_a_program_sees_the_same_as_after_a_cold_start(pair: Pair, how: str, monkeypatch: pytest.MonkeyPatch) -> None:
    script = pair.write("main.py", ALL_THERE_IS)
    env: dict[str, str] = {}
    args = [script]
    monkeypatch.chdir(pair.folder)
    if how == "link":
        (pair.folder / "link.py").symlink_to(script)
        args = ["link.py"]
    elif how in ("module", "package", "submodule"):
        monkeypatch.chdir(pair.program)
        pair.write("pack/__init__.py", "")
        pair.write("pack/__main__.py", ALL_THERE_IS)
        pair.write("pack/sub.py", ALL_THERE_IS)
        args = ["-m", {"module": "main", "package": "pack", "submodule": "pack.sub"}[how]]
    elif how == "folder":
        pair.write("__main__.py", ALL_THERE_IS)
        args = [str(pair.program)]
    elif how == "dev mode":
        env = {"PYTHONDEVMODE": "1"}
    elif how == "warnings":
        env = {"PYTHONWARNINGS": "error"}
    elif how == "optimized":
        env = {"PYTHONOPTIMIZE": "1", "PYTHONDONTWRITEBYTECODE": "1"}
    elif how == "path":
        env = {"PYTHONPATH": f"{pair.folder}:/nowhere"}
    elif how == "safe path":
        env = {"PYTHONSAFEPATH": "1"}
    cold, warm = pair.both(*args, "--flag", "a b", "é\udcff", env=env)
    assert cold.status == 0, cold.err
    assert warm.out == cold.out
    assert warm == cold


ENDS = {
    "exit 3": "import sys; print('x'); sys.exit(3)",
    "exit text": "import sys; sys.exit('a message')",
    "exit none": "raise SystemExit",
    "_exit": "import os; os._exit(9)",
    "exception": "class Broken(Exception): pass\ndef f():\n    raise Broken('é')\nf()",
    "chained": "try:\n    1 / 0\nexcept ZeroDivisionError as e:\n    raise KeyError('k') from e",
    "interrupt": "raise KeyboardInterrupt",
    "syntax": "print('never'\n",
    "terminated": "import os, signal; os.kill(os.getpid(), signal.SIGTERM)",
    "interrupted": "import os, signal; os.kill(os.getpid(), signal.SIGINT); import time; time.sleep(9)",
    "aborted": "import os; os.abort()",
    "hook": "import sys\nsys.excepthook = lambda *a: print('mine', a[1])\nraise ValueError(1)",
    "atexit": "import atexit\natexit.register(lambda: print('bye'))\natexit.register(lambda: 1 / 0)",
    "thread": "import threading\nt = threading.Thread(target=lambda: 1 / 0)\nt.start()\nt.join()\nprint('on')",
    "recursion": "def f(): f()\nf()",
    "exec": "import os, sys; os.execv(sys.executable, [sys.executable, '-c', 'print(1); raise SystemExit(5)'])",
    "warning": "import warnings\nwarnings.warn('careful')\nimport logging\nlogging.warning('log')",
    "unraisable": "class A:\n    def __del__(self): 1 / 0\na = A()\ndel a\nprint('on')",
    "source": "import inspect\ndef f():\n    return 1  # here\nprint(inspect.getsource(f), inspect.getfile(f))",
}


@pytest.mark.parametrize("how", sorted(ENDS))
def test_a_program_ends_the_same_as_after_a_cold_start(pair: Pair, how: str) -> None:
    cold, warm = pair.both(pair.write("main.py", ENDS[how]))
    cold_err, warm_err = (re.sub("0x[0-9a-f]+", "ADDRESS", ran.err) for ran in (cold, warm))
    assert warm_err == cold_err
    assert (warm.status, warm.out, warm.reports) == (cold.status, cold.out, cold.reports)


@pytest.mark.parametrize("args", [("missing.py",), ("-m", "no_such_module_here"), ("-m", "json")])
def test_a_program_that_cannot_run(pair: Pair, args: tuple[str, ...], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(pair.folder)
    cold, warm = pair.both(*args)
    assert cold.status != 0
    assert warm == cold


def test_the_fault_handler_writes_to_the_workers_stream(pair: Pair) -> None:
    script = pair.write("main.py", "import os, signal\nos.kill(os.getpid(), signal.SIGSEGV)\n")
    cold, warm = pair.both(script, env={"PYTHONFAULTHANDLER": "1"})
    assert cold.status == warm.status == -signal.SIGSEGV
    assert "main.py" in cold.err
    assert warm.err.splitlines()[3:5] == cold.err.splitlines()[3:5]


def test_children_of_every_kind(pair: Pair) -> None:
    script = pair.write(
        "main.py",
        """
        import multiprocessing, os, pickle, subprocess, sys
        from concurrent.futures import ProcessPoolExecutor
        class Thing:
            def __init__(self, n): self.n = n
        def work(thing):
            return Thing(thing.n + 1)
        if __name__ == "__main__":
            print(pickle.loads(pickle.dumps(Thing(3))).n, Thing.__module__)
            for method in ("spawn", "fork", "forkserver"):
                with multiprocessing.get_context(method).Pool(1) as pool:
                    print(method, pool.apply(work, (Thing(1),)).n)
            with ProcessPoolExecutor(1, mp_context=multiprocessing.get_context("spawn")) as pool:
                print(pool.submit(work, Thing(5)).result().n)
            from lmres.adapters.bootstrap.attach import _clear_agent_variables; _clear_agent_variables(os.environ)
            child = "import os, sys; print(sys.path, sorted(k for k in os.environ if 'LMRES' in k or 'PYTHON' in k))"
            print(subprocess.run([sys.executable, "-c", child], capture_output=True, text=True).stdout)
        """,
    )
    cold, warm = pair.both(script)
    assert cold.status == 0, cold.err
    assert warm == cold


def test_the_children_of_a_worker_are_stopped_with_it(pair: Pair, tmp_path: Path) -> None:
    """A forked child shows the environment in which the fork server was started. So the token must be written into
    it."""
    script = pair.write(
        "main.py",
        """
        import os, sys, time
        if os.fork() == 0:
            os.setsid()
            if os.fork() == 0:
                with open("pid.new", "w") as file: file.write(str(os.getpid()))
                os.rename("pid.new", sys.argv[1])
                time.sleep(600)
            os._exit(0)
        os.wait()
        time.sleep(600 if len(sys.argv) > 2 else 0)
        """.replace('"pid.new"', repr(str(tmp_path / "pid.new"))),
    )
    strays = []
    for warm in (False, True):
        stray = tmp_path / "stray"
        if warm:
            pair.warm_up()
        worker = pair.launch(script, str(stray))
        strays.append(int(read_when_there(stray)))
        stray.unlink()
        assert (forked(worker)) == warm
        worker.wait(BOUND_S)
        stop_workers([worker], 0.2)
        wait_gone(strays[-1])


def test_a_server_that_does_not_answer_is_replaced(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    script = pair.write("main.py", "print(1)")
    pair.finish(pair.launch(script))
    pair.warm_up()
    before = pair.pid
    assert before is not None
    monkeypatch.setattr(warm_start, "_REPLY_TIMEOUT_S", 0.3)
    monkeypatch.setattr(ForkProcess, "unavailable_reason", lambda self: None)  # it is stopped after this check
    os.kill(before, signal.SIGSTOP)
    worker = pair.launch(script)
    assert not forked(worker)
    assert pair.finish(worker).out == "1\n"
    pair.warm_up()
    assert pair.pid != before and gone(before)


def test_the_fork_server_survives_the_stop_of_workers(pair: Pair) -> None:
    script = pair.write("main.py", "import time; time.sleep(600)")
    worker = pair.launch(script)
    pair.warm_up()
    stop_workers([worker], 0.2)
    assert worker.exit_status() == -signal.SIGTERM
    assert pair.server.ready == 1
    spare = pair.pid
    assert spare is not None
    assert not gone(spare)
    assert Path(f"/proc/{spare}/oom_score_adj").read_text() == "1000\n", "it goes first when memory runs out"


# -- when it must start cold -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("outcome", ["succeeds", "fails", "hangs", "is stopped", "is cancelled"])
def test_a_launch_during_the_imports(pair: Pair, outcome: str, monkeypatch: pytest.MonkeyPatch) -> None:
    began, gate = pair.folder / "began", pair.folder / "gate"
    slow = f"open({str(began)!r}, 'w')\nimport time\nwhile not os.path.exists({str(gate)!r}): time.sleep(0.01)\n"
    env = _libraries(pair, slow=slow + ("1 / 0" if outcome == "fails" else ""))
    script = pair.write("main.py", "print(1)")
    pair.finish(pair.launch(script, env=env))
    assert pair.pid is None
    pair.server.add_imports(["slow"])
    pair.server.refresh()
    until(began.exists, "the slow import has begun")
    importing = pair.pid

    def while_the_launch_waits() -> bool:
        if outcome in ("succeeds", "fails"):
            gate.touch()
        return outcome == "is cancelled"

    pair.watched.monitor.is_stopping = while_the_launch_waits
    if outcome == "hangs":
        monkeypatch.setattr(warm_start, "IMPORT_TIMEOUT_S", 1.0)
    elif outcome == "is stopped":
        monkeypatch.setattr(warm_start, "IMPORT_TIMEOUT_S", 1e6)
        monkeypatch.setattr(warm_start, "_STALL_TIMEOUT_S", 0.3)
        os.kill(importing, signal.SIGSTOP)
    worker = pair.launch(script, env=env)
    assert pair.finish(worker).out == "1\n"
    if outcome == "succeeds":
        assert forked(worker)
    else:
        wait_gone(importing)


@pytest.mark.parametrize(
    ("change", "warm"),
    [
        ({"RANK": "5", "MASTER_PORT": "1"}, True),
        ({"LMRES_GENERATION": "9"}, True),
        ({"OMP_NUM_THREADS": "2"}, False),
        ({"CUDA_VISIBLE_DEVICES": "1"}, False),
        ({"SOMETHING": "else"}, False),
        ({"PYTHONPATH": "/else"}, False),
    ],
)
def test_another_environment(pair: Pair, change: dict[str, str], warm: bool) -> None:
    script = pair.write("main.py", f"{HIDE}; print(sorted(os.environ.items()))")
    pair.finish(pair.launch(script))
    pair.warm_up()
    assert pair.is_warm(script, env=change) == warm, pair.server._logged


def test_a_command_that_torchrun_does_not_make(pair: Pair) -> None:
    script = pair.write("main.py", "print(1)")
    pair.finish(pair.launch("-X", "utf8", script))
    pair.server.refresh()
    until(lambda: "spawn" in pair.server._logged, "the reason is logged")
    assert pair.spawned == [] and not pair.is_warm("-X", "utf8", script)


def test_other_surroundings(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    script = pair.write("main.py", "print(1)")
    pair.finish(pair.launch(script))
    pair.warm_up()
    mask = os.umask(0o077)
    try:
        assert not pair.is_warm(script)
    finally:
        os.umask(mask)
    monkeypatch.chdir(pair.folder)
    assert not pair.is_warm(script)
    assert not pair.is_warm(script, "other arguments")
    assert pair.server.ready == 1, pair.server._logged
    stale = pair.pid
    pair.server.refresh()
    until(lambda: pair.server.ready == 1 and pair.pid != stale, "one for the new arguments and folder is ready")
    assert pair.is_warm(script, "other arguments")


def test_an_agent_started_in_the_background(pair: Pair) -> None:
    """The shell makes such an agent ignore SIGINT, until torch handles the signal when it starts workers."""
    script = pair.write(
        "main.py", "import signal; print(signal.getsignal(signal.SIGINT) is signal.default_int_handler)"
    )
    before = signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        assert pair.finish(pair.launch(script)).out == "True\n"
        pair.warm_up()
        signal.signal(signal.SIGINT, signal.default_int_handler)
        assert pair.is_warm(script), pair.server._logged
    finally:
        signal.signal(signal.SIGINT, before)


def test_workers_with_other_streams_and_ranks_at_the_same_time(pair: Pair) -> None:
    """One fork server serves all: each worker has its own streams, variables and random numbers."""
    script = pair.write(
        "main.py",
        """
        import os, random, sys, uuid
        import numpy as np
        print(os.environ["RANK"], sys.stdout.seekable(), np.random.rand(), random.random())
        sys.stdin.read()
        """,
    )
    pair.server.add_imports(("numpy", "random"))
    pair.finish(pair.launch(script))
    pair.warm_up()
    ends = [os.pipe() for _ in range(3)]
    workers = []
    for rank, (_read, write) in enumerate(ends):
        env = {"PYTHONPATH": "", "OMP_NUM_THREADS": "1", "RANK": str(rank), "PYTHONHASHSEED": "7"}
        workers.append(pair.watched.launch(sys.executable, "-u", script, env=env, stdout=write))
        os.close(write)
    assert all(forked(worker) for worker in workers), pair.server._logged
    assert {worker.wait(BOUND_S) for worker in workers} == {0}
    lines = []
    for read, _write in ends:
        with open(read) as pipe:
            lines.append(pipe.read().split())
    assert [line[:2] for line in lines] == [[str(rank), "False"] for rank in range(3)]
    assert len({number for line in lines for number in line[2:]}) == 6
    assert len(pair.spawned) == 1


def test_a_file_that_hides_an_installed_module(pair: Pair) -> None:
    script = pair.write("main.py", "import decimal; print(decimal.__file__)")
    (pair.program / "decimal").mkdir()  # a folder without __init__ hides no module
    pair.finish(pair.launch(script))
    pair.warm_up()
    pair.write("decimal.py", "")
    worker = pair.launch(script)
    assert not forked(worker)
    assert str(pair.program) in pair.finish(worker).out


def test_a_changed_package(tmp_path: Path) -> None:
    """A package in a site folder counts as installed. This test changes only the recorded stamp of a file."""
    pair = Pair(tmp_path)
    try:
        script = pair.write("main.py", "print(1)")
        pair.finish(pair.launch(script))
        pair.warm_up()
        spare = pair.server._server
        assert spare is not None and spare.imports is not None
        next(iter(spare.imports.files.values()))[0] -= 1
        assert not pair.is_warm(script)
        until(lambda: pair.server.ready == 1, "it stays")
        pair.warm_up()
        until(lambda: len(pair.spawned) == 2 and pair.server.ready == 1, "a fresh one has taken its place")
        assert pair.is_warm(script)
    finally:
        pair.close()


def test_the_programs_own_modules_are_never_imported_early(pair: Pair) -> None:
    pair.write("own.py", f"open({str(pair.folder / 'ran')!r}, 'a').write('x')")
    script = pair.write("main.py", "import own")
    env = {"PYTHONPATH": str(pair.program)}
    pair.server.add_imports(("own", "decimal"))
    pair.finish(pair.launch(script, env=env))
    pair.warm_up()
    assert (pair.folder / "ran").read_text() == "x"
    assert len(pair.spawned) == 2  # the first process reported which module to skip
    assert pair.is_warm(script, env=env)
    assert (pair.folder / "ran").read_text() == "xx"


def _installed(pair: Pair, monkeypatch: pytest.MonkeyPatch, text: str) -> dict[str, str]:
    """Install a package in the user's site folder, which is moved into the test's folder."""
    if sys.prefix != sys.base_prefix:
        monkeypatch.setattr(sys, "executable", os.path.realpath(sys.executable))  # a venv has no user's site folder
        monkeypatch.setattr("lmres.rendezvous.workers.fork_safety.sys.executable", sys.executable)
    base = pair.folder / "base"
    folder = base / "lib" / f"python{sys.version_info[0]}.{sys.version_info[1]}" / "site-packages"
    folder.mkdir(parents=True)
    (folder / "installed_here.py").write_text(textwrap.dedent(text))
    return {"PYTHONUSERBASE": str(base)}


@pytest.mark.parametrize(
    ("text", "changed", "left_out", "warm"),
    [
        ("import os; os.environ.get('RANK')", {"RANK": "1"}, True, True),
        ("import os; os.environ.get('MASTER_PORT')", {"MASTER_PORT": "7"}, True, True),
        ("import os; dict(os.environ)", {"MASTER_PORT": "7"}, True, True),
        ("import random; random.random()", {}, False, True),
        (
            "import threading, time; threading.Thread(target=time.sleep, args=(60,), daemon=True).start()",
            {},
            True,
            True,
        ),
        ("import subprocess; subprocess.Popen(['/bin/sleep', '2'])", {}, True, True),
        ("1 / 0", {}, True, True),
        ("import os; os.environ['SET_BY_IMPORT'] = 'x'", {"MASTER_PORT": "7"}, False, True),
        ("print('printed at import')", {"MASTER_PORT": "7"}, False, True),
    ],
)
def test_what_an_import_does(
    pair: Pair, monkeypatch: pytest.MonkeyPatch, text: str, changed: dict[str, str], left_out: bool, warm: bool
) -> None:
    env = {**_installed(pair, monkeypatch, text), "PYTHONPATH": str(ROOT), "MASTER_PORT": "1"}
    known = ("json", "random", "threading", "subprocess", "installed_here", "decimal")
    pair.server.add_imports(known)
    script = pair.write(
        "main.py",
        """
        import os, sys
        print("early" if "installed_here" in sys.modules else "late", "decimal" in sys.modules)
        try:
            import installed_here
        except ZeroDivisionError:
            pass
        print(os.environ.get("SET_BY_IMPORT"))
        os._exit(0)
        """,
    )
    cold = pair.finish(pair.launch(script, env=env))
    assert cold.status == 0, cold.err
    pair.warm_up()
    assert len(pair.spawned) == 1 + left_out, pair.server._logged
    worker = pair.launch(script, env={**env, **changed})
    assert (forked(worker)) == warm
    ran = pair.finish(worker)
    if warm:
        early = "late" if left_out else "early"
        assert ran.out.replace(f"{early} True\n", "") == cold.out.replace("late False\n", "")
    else:
        assert ran.out == cold.out


REPORT = "from lmres.adapters.runtime import agent_link, reporter; reporter.report_modules(agent_link.current())"


def _learn(pair: Pair, *args: str, env: dict[str, str]) -> tuple[Ran, tuple[str, ...]]:
    """Run the program cold, and give what it reports to a fork server that knows nothing yet."""
    pair.server.reported_imports = ()
    cold = pair.finish(pair.launch(*args, env=env))
    assert cold.status == 0, cold.err
    names = unpack(base64.b64decode(pair.watched.report("modules")["packed"]))
    pair.server.add_imports(names)
    pair.warm_up()
    return cold, names


def _libraries(pair: Pair, **texts: str) -> dict[str, str]:
    folder = pair.folder / "packages"
    (folder / "some-1.0.dist-info").mkdir(parents=True)
    for name, text in texts.items():
        (folder / f"{name}.py").write_text(f"import os\n{text}")
    return {"PYTHONPATH": f"{folder}{os.pathsep}{ROOT}"}


READS = "SEEN = os.environ.get('SETTING'), os.environ.get('HUB_TOKEN')"
SETTINGS = {
    "before both": ("os.environ['SETTING'] = 'a: é'; import first, second", "first second"),
    "between": ("import first; os.environ['SETTING'] = ''; import second", "first second"),
    "after both": ("import first, second; os.environ['SETTING'] = os.environ['MKL_NUM_THREADS'] = '2'", "first second"),
    "for a while": ("os.environ['SETTING'] = 'a'; import first; del os.environ['SETTING']", "first second"),
    "by a library": ("import sets", "first second sets"),
    "by a library that each worker imports": ("import skipped", "first second"),
    "and then by a library": ("os.environ['SETTING'] = 'a'; import sets", "first second"),
    "a secret": ("os.environ['HUB_TOKEN'] = 'hush'", ""),
}


@pytest.mark.parametrize("how", SETTINGS)
def test_each_import_sees_the_variables_of_a_cold_start(pair: Pair, how: str) -> None:
    sets = "os.environ['SETTING'] = 'b'; import first"
    env = _libraries(pair, first=READS, second=READS, sets=sets, skipped=f"os.environ.get('RANK'); {sets}")
    code, early = SETTINGS[how]
    script = pair.write(
        "main.py",
        f"""
        import os, sys
        print(*sorted(sys.modules.keys() & {{"first", "second", "sets", "skipped"}}), file=sys.stderr)
        print({how == "by a library"} or os.environ.get("SETTING"))
        {code}
        import first, second
        print(first.SEEN, second.SEEN, os.environ.get("SETTING"))
        {REPORT}
        """,
    )
    cold, names = _learn(pair, script, env=env)
    assert b"hush".hex() not in " ".join(names)
    warm = pair.finish(pair.launch(script, env=env))
    assert (warm.out, warm.err) == (cold.out, f"{early}\n"), pair.server._logged


@pytest.mark.parametrize("is_same_worker", [True, False])
def test_the_server_follows_a_starting_worker(pair: Pair, is_same_worker: bool) -> None:
    """The complete list may come from another worker, which has set another value."""
    env = _libraries(pair, first=READS, second=READS, third=READS)
    script = pair.write(
        "main.py",
        f"""
        import os, sys
        print("third" in sys.modules, file=sys.stderr)
        os.environ["SETTING"] = "a"; import first
        os.environ["SETTING"] = "b"; import second
        os.environ["SETTING"] = "a"; import third
        print(first.SEEN[0], second.SEEN[0], third.SEEN[0])
        {REPORT}
        """,
    )
    pair.server.reported_imports = ()
    pair.finish(pair.launch(script, env=env))
    names = unpack(base64.b64decode(pair.watched.report("modules")["packed"]))
    for module in ("first", "second"):
        partial = names[: names.index(module) + 1]
        if not is_same_worker:
            partial = [name.replace(f"{zlib.crc32(b'a')}:61", f"{zlib.crc32(b'c')}:63") for name in partial]
        pair.server.follow_imports(partial)
        until(lambda: not pair.server._needs_refresh, f"{module} is imported")
        assert not pair.server.ready

    pair.server.add_imports(names)
    pair.warm_up()
    warm = pair.finish(pair.launch(script, env=env))
    assert (warm.out, warm.err) == ("a b a\n", "True\n")
    assert len(pair.spawned) == (1 if is_same_worker else 2)


def test_an_early_server_gives_way_if_the_program_needs_the_memory(pair: Pair) -> None:
    pair.server.reported_imports = ()
    pair.finish(pair.launch(pair.write("main.py", "print(1)")))
    pair.server.follow_imports(["json"])
    until(lambda: not pair.server._needs_refresh, "the imports are done")
    early = pair.pid
    warm_start.MIN_AVAILABLE_BYTES = 1 << 60  # ``pair`` restores it
    wait_gone(early)
    assert pair.spawned == [early]


def test_a_partial_list_has_only_complete_imports(pair: Pair) -> None:
    parts = {f"part_{number}": "" for number in range(150)}
    env = _libraries(pair, torch="", large=f"import {', '.join(parts)}", last="", lazy="print('loaded')", **parts)
    script = pair.write(
        "main.py",
        """
        import sys
        from importlib import util
        spec = util.find_spec("lazy")
        spec.loader = util.LazyLoader(spec.loader)
        sys.modules["lazy"] = util.module_from_spec(spec)
        spec.loader.exec_module(sys.modules["lazy"])
        import torch, large, last
        """,
    )
    ran = pair.finish(pair.launch(script, env={**env, "LOCAL_RANK": "0", "LMRES_ATTACH": "0"}))
    assert (ran.status, ran.out, ran.reports.count("partial_imports")) == (0, "", 2), ran.err
    first, second = (unpack(base64.b64decode(pair.watched.report("partial_imports")["packed"])) for _ in range(2))
    assert first[-1] == "torch"
    assert second[-151:] == ("large", *parts)


@pytest.mark.parametrize("code", ["os.environ['SETTING'] = rank", "if rank == '0': os.environ['SETTING'] = '0'"])
def test_a_worker_that_sets_another_value_starts_cold(pair: Pair, code: str) -> None:
    env = _libraries(pair, first=READS)
    text = f"import os\nrank = os.environ['RANK']\n{code}\nimport first\nprint(first.SEEN[0] == '0')"
    pair.write("main.py", f"{text}\nif rank == '0': {REPORT}")
    env["PYTHONPATH"] += f"{os.pathsep}{pair.program}"
    cold, _ = _learn(pair, "-m", "main", env=env)
    other = pair.finish(pair.launch("-m", "main", env={**env, "RANK": "1"}))
    assert (cold.out, other.out) == ("True\n", "False\n")
    assert "warm start failed" in other.err and "SETTING" in other.err
    assert other.reports == ["attached", "modules", "attached"]


def test_the_rank_that_lightning_reads_at_its_import(pair: Pair) -> None:
    env = _libraries(pair)
    file = pair.folder / "packages" / "torchmetrics" / "utilities" / "prints.py"
    file.parent.mkdir(parents=True)
    file.write_text("import os\ndef rank_zero_only(): ...\nrank_zero_only.rank = int(os.environ['LOCAL_RANK'])")
    pair.server.add_imports(["torchmetrics.utilities.prints"])
    code = "import sys; print(sys.modules['torchmetrics.utilities.prints'].rank_zero_only.rank)"
    script = pair.write("main.py", code)
    pair.finish(pair.launch(script, env={**env, "LOCAL_RANK": "0"}))
    pair.warm_up()
    assert pair.finish(pair.launch(script, env={**env, "LOCAL_RANK": "3"})).out == "3\n"


def test_a_variable_for_which_an_import_has_a_default(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    """The program sets another value before the import."""
    env = _installed(pair, monkeypatch, "import os; MODE = os.environ.setdefault('MODE', 'fast')")
    env["PYTHONPATH"] = str(ROOT)
    code = "import os; os.environ['MODE'] = 'safe'; import installed_here; print(installed_here.MODE)"
    script = pair.write("main.py", code)
    pair.server.add_imports(("installed_here", "$MODE=1"))
    cold, warm = pair.both(script, env=env)
    assert cold.out == warm.out == "safe\n"


def test_an_installed_module_that_the_program_has_itself(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    env = _installed(pair, monkeypatch, "import decimal")
    env["PYTHONPATH"] = str(ROOT)
    script = pair.write("main.py", "import sys; print('decimal' in sys.modules)")
    pair.server.add_imports(("installed_here", "!decimal"))
    cold, warm = pair.both(script, env=env)
    assert "its own module decimal" in pair.server._logged["stop"]
    assert cold.out == warm.out == "False\n"


def test_no_fork_before_a_worker_has_reported_what_the_program_sets(tmp_path: Path) -> None:
    pair = Pair(tmp_path, modules=())
    try:
        script = pair.write("main.py", "print(1)")
        pair.finish(pair.launch(script))
        pair.server.refresh()
        until(lambda: pair.server._server is not None and pair.server._server.imports, "the imports are done")
        assert not pair.server.ready and not pair.is_warm(script)
    finally:
        pair.close()


def test_a_variable_that_libraries_read_when_they_are_loaded(pair: Pair) -> None:
    """Only a later report names the variable, so the program may set it before any import."""
    env = _libraries(pair, torch="")
    script = pair.write("main.py", "print(1)")
    pair.finish(pair.launch(script, env=env))
    pair.server.add_imports(("torch", "$OMP_NUM_THREADS=1"))
    pair.server.refresh()
    until(lambda: "spawn" in pair.server._logged, "the reason is logged")
    assert "OMP_NUM_THREADS" in pair.server._logged["spawn"]
    assert not forked(pair.launch(script, env=env))


PRELOADED = "import os, sys; print(*sorted(sys.modules.keys() & {'first', 'second', 'third'}), file=sys.stderr)"


@pytest.mark.parametrize("variable", ["PYTORCH_CUDA_ALLOC_CONF", "OMP_NUM_THREADS", "SETTING"])
def test_a_variable_that_is_set_between_two_attempts_to_import_a_missing_package(pair: Pair, variable: str) -> None:
    optional = f"{READS}\ntry: import not_installed\nexcept ImportError: pass"
    env = _libraries(pair, first=READS, second=optional)
    code = f"""
        {PRELOADED}
        import first
        try: import not_installed
        except ImportError: pass
        os.environ[{variable!r}] = "2"
        import second
        print(first.SEEN, second.SEEN)
        {REPORT}
        """
    script = pair.write("main.py", code)
    cold, _ = _learn(pair, script, env=env)
    warm = pair.finish(pair.launch(script, env=env))
    assert (warm.out, warm.err) == (cold.out, "first second\n"), pair.server._logged


@pytest.mark.parametrize(("variable", "early"), [("OMP_NUM_THREADS", "first"), ("SETTING", "first third")])
def test_a_value_that_differs_costs_only_the_later_imports(pair: Pair, variable: str, early: str) -> None:
    env = _libraries(pair, first=READS, second=READS, third="")
    code = f"""
        {PRELOADED}
        import torch, first
        os.environ[{variable!r}] = str(2 + int(os.environ["RANK"]))
        import second, third
        print(first.SEEN[0], second.SEEN[0])
        {REPORT}
        """
    script = pair.write("main.py", code)
    _learn(pair, script, env=env)
    cold = pair.finish(pair.launch(script, env=env | {"RANK": "1"}))
    assert f"imports second with another value of {variable}" in cold.err
    pair.server.add_imports(unpack(base64.b64decode(pair.watched.report("modules")["packed"])))
    pair.warm_up()
    warm = pair.finish(pair.launch(script, env=env | {"RANK": "1"}))
    assert (warm.out, warm.err) == (cold.out, f"{early}\n"), pair.server._logged


def test_a_package_that_only_another_rank_imports_before_the_variable_is_set(pair: Pair) -> None:
    env = _libraries(pair, first="", second="")
    code = f"""
        {PRELOADED}
        if os.environ["RANK"] == "1": import first
        os.environ["OMP_NUM_THREADS"] = "2"
        import second
        {REPORT}
        """
    script = pair.write("main.py", code)
    _learn(pair, script, env=env)
    for _ in range(2):
        assert pair.finish(pair.launch(script, env=env | {"RANK": "1"})).err == "second\n"
        pair.server.add_imports(unpack(base64.b64decode(pair.watched.report("modules")["packed"])))
        pair.warm_up()


REPLACES_ITSELF = """
import importlib, sys
if not hasattr(sys, "is_loading"):
    sys.is_loading = True
    os.environ["LD_LIBRARY_PATH"] = os.environ["HOME"] + ":" + os.environ.get("LD_LIBRARY_PATH", "")
    module = sys.modules.pop(__name__)
    importlib.import_module(__name__)
    sys.modules[__name__] = module
"""


@pytest.mark.parametrize("has_values", [True, False])
def test_a_package_that_extends_the_library_path_as_opencv_does(pair: Pair, has_values: bool) -> None:
    """Without the values, this is a standby of a run that is not private. Its path is not the training node's."""
    env = _libraries(pair, first=REPLACES_ITSELF, second="") | {"HOME": "/a", "LD_LIBRARY_PATH": "/lib"}
    script = pair.write("main.py", f"{PRELOADED}; import first, second; print(os.getenv('LD_LIBRARY_PATH')); {REPORT}")
    pair.server.reported_imports = ()
    pair.finish(pair.launch(script, env=env))
    names = unpack(base64.b64decode(pair.watched.report("modules")["packed"]))
    if not has_values:
        names = tuple(map(without_value, names))
        env["HOME"] = "/b"
        pair.finish(pair.launch(script, env=env))
    pair.server.add_imports(names)
    pair.warm_up()
    warm = pair.finish(pair.launch(script, env=env))
    assert (warm.out, warm.err) == (f"{env['HOME']}:/lib\n", "first second\n"), pair.server._logged


STARTS_THREAD = "import threading, time; threading.Thread(target=time.sleep, args=(600,), daemon=True).start()"


def test_one_round_finds_the_modules_that_start_a_task_and_all_their_importers(pair: Pair) -> None:
    users = {f"user_{number}": "import first, middle" for number in range(12)}
    env = _libraries(
        pair,
        **users,
        first="import numpy",  # its BLAS library has threads too, which it stops for a fork
        middle="import pool, second",
        pool=STARTS_THREAD,
        second="import threading; thread = threading.Thread(); thread.start(); thread.join()",
        daemon="import subprocess; subprocess.Popen(['/bin/sleep', '5'])",
        ranked="os.environ.get('RANK')",
        third="",
    )
    env["OMP_NUM_THREADS"] = "2"
    names = [*users, "first", "middle", "pool", "second", "daemon", "ranked", "third"]
    script = pair.write("main.py", f"import sys; print(*sorted(sys.modules.keys() & {names}))")
    pair.finish(pair.launch(script, env=env))
    pair.server.add_imports(names)
    pair.warm_up()
    assert len(pair.spawned) == 2, pair.server._logged
    assert "import pool starts a thread" in pair.server._logged["exclude pool"]
    assert pair.finish(pair.launch(script, env=env)).out == "first second third\n"


@pytest.mark.parametrize(("findings", "servers"), [([], 2), (["pool", "user"], 1), (["torch", "pool", "user"], 2)])
def test_a_standby_is_ready_when_the_list_is_complete(pair: Pair, findings: list[str], servers: int) -> None:
    env = _libraries(pair, first="", pool=STARTS_THREAD, user="import pool")
    script = pair.write("main.py", PRELOADED)
    pair.finish(pair.launch(script, env=env))
    pair.server.reported_imports = ()
    pair.server.is_node_idle = True
    pair.server.adopt_exclusions(findings)
    names = ["user", "pool", "first"]
    pair.server.follow_imports(names)
    until(lambda: not pair.server._needs_refresh, "the partial list is imported")
    assert len(pair.spawned) == servers and not pair.server.ready
    pair.server.add_imports(names)
    pair.warm_up()
    assert len(pair.spawned) == servers
    assert pair.finish(pair.launch(script, env=env)).err == "first\n"


def test_preloaded_workers(tmp_path: Path) -> None:
    """The first workers wait for the imports and are forked too."""
    pair = Pair(tmp_path, preload=True)
    try:
        script = pair.write("main.py", "import sys; print('decimal' in sys.modules)")
        env = {**os.environ, "PYTHONPATH": "", "OMP_NUM_THREADS": "1", "PYTHONHASHSEED": "7"}
        pair.server._launch = WorkerLaunch(args=(sys.executable, "-u", script), env=bootstrap_env(env))
        pair.server.refresh()
        worker = pair.launch(script)
        assert forked(worker), pair.server._logged
        assert pair.finish(worker).out == "True\n"
        assert not pair.is_warm(script, "other arguments"), "the launch differs, and nobody waits in vain"
    finally:
        pair.close()


def test_packages_installed_in_a_folder_of_the_path(pair: Pair) -> None:
    """Packages from ``pip install --target`` are imported in advance and do not count as the program's own."""
    folder = pair.folder / "packages"
    (folder / "targeted").mkdir(parents=True)
    (folder / "targeted" / "__init__.py").write_text("")
    (folder / "targeted-1.0.dist-info").mkdir()
    env = {"PYTHONPATH": str(folder)}
    pair.server.add_imports(("targeted",))
    script = pair.write("main.py", "import sys; print('targeted' in sys.modules)")
    assert pair.finish(pair.launch(script, env=env)).out == "False\n"
    pair.warm_up()
    assert pair.finish(pair.launch(script, env=env)).out == "True\n"
    assert len(pair.spawned) == 1, pair.server._logged


@pytest.mark.parametrize("name", ["sitecustomize", "usercustomize"])
def test_user_code_that_runs_at_every_start_of_the_interpreter(pair: Pair, name: str) -> None:
    pair.write(f"{name}.py", "")
    script = pair.write("main.py", "print(1)")
    env = {"PYTHONPATH": str(pair.program)}
    pair.finish(pair.launch(script, env=env))
    pair.server.refresh()
    until(lambda: pair.gone, "the process has ended")
    assert name in pair.server._logged["stop"]
    assert not pair.is_warm(script, env=env)


def test_a_dead_process_is_replaced_and_a_stopped_one_is_not_used(pair: Pair) -> None:
    script = pair.write("main.py", "print(1)")
    pair.finish(pair.launch(script))
    pair.warm_up()
    first = pair.pid
    os.kill(first, signal.SIGKILL)
    until(lambda: pair.server.ready == 1 and pair.pid != first, "another is ready")
    assert first in pair.gone
    second = pair.pid
    os.kill(second, signal.SIGSTOP)
    until(lambda: Path(f"/proc/{second}/stat").read_text().rsplit(")", 1)[1].split()[0] == "T", "it is stopped")
    assert not pair.is_warm(script)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_does_not_make_a_waiting_process_run_the_program(pair: Pair, number: int) -> None:
    script = pair.write("main.py", f"open({str(pair.folder / 'ran')!r}, 'a').write('x')")
    pair.finish(pair.launch(script))
    pair.warm_up()
    first = pair.pid
    os.kill(first, number)
    pair.finish(pair.launch(script))
    assert pair.pid == first and first not in pair.gone
    assert (pair.folder / "ran").read_text() == "xx", "once for each worker"


def test_too_little_memory(tmp_path: Path) -> None:
    pair = Pair(tmp_path, min_available_bytes=1 << 60)
    try:
        script = pair.write("main.py", "print(1)")
        pair.finish(pair.launch(script))
        pair.server.refresh()
        until(lambda: "spawn" in pair.server._logged, "the reason is logged")
        assert pair.spawned == []
    finally:
        pair.close()


def test_a_process_that_cannot_become_the_worker_starts_cold_in_place(pair: Pair) -> None:
    script = pair.write("main.py", "import os; print(os.environ['RANK'], os.getsid(0) == os.getpid())")
    pair.finish(pair.launch(script))
    pair.warm_up()
    pair.server._token = pair.token + "too long for the room"
    worker = pair.launch(script)
    assert forked(worker)
    ran = pair.finish(worker)
    assert (ran.status, ran.out) == (0, "0 True\n")
    assert ran.reports == ["attached"]
    assert "warm start failed" in ran.err


def test_a_standby_that_has_not_run_the_program(pair: Pair) -> None:
    script = pair.write("main.py", "import os; print(os.environ['RANK'])")
    env = {**os.environ, "PYTHONPATH": "", "OMP_NUM_THREADS": "1", "PYTHONHASHSEED": "7"}
    launch = WorkerLaunch(args=(sys.executable, "-u", script), env=bootstrap_env(env))
    pair.server._launch = launch
    pair.warm_up()
    worker = pair.launch(script, env={"RANK": "3", "MASTER_PORT": "5", "LMRES_SLOT": "3"})
    assert forked(worker)
    assert pair.finish(worker).out == "3\n"


def test_one_round_finds_all_readers_of_the_rank_and_the_next_job_needs_none(pair, monkeypatch, tmp_path, caplog):
    own = _installed(pair, monkeypatch, "") | {"PYTHONPATH": str(ROOT)}
    (folder,) = (pair.folder / "base").glob("lib/*/site-packages")
    sources = {
        "__init__": "import importlib\ndef __getattr__(name):\n    if name != 'RANK': raise AttributeError(name)\n"
        "    globals()[name] = importlib.import_module('trainer.place').RANK\n    return RANK",
        "first": "from trainer import RANK",
        "second": "from trainer import RANK",
        "tools": "import os\ndef rank(): return os.environ['RANK']",
        "place": "from . import tools\nRANK = tools.rank()",
        "port": "import os; os.environ.get('MASTER_PORT')",
        "lazy": "import importlib; importlib.import_module('.place', __package__)",
        **{f"part{number}": "from .place import RANK" for number in range(_MAX_EXCLUDED + 1)},
    }
    (folder / "trainer").mkdir()
    for name, source in sources.items():
        (folder / "trainer" / f"{name}.py").write_text(source)
    script = pair.write(
        "main.py",
        """
        import sys
        print(sorted(name for name in sys.modules if name.startswith("trainer")))
        from trainer.part3 import RANK
        print(RANK)
        """,
    )
    names = [f"trainer.{name}" for name in reversed(sources) if name != "__init__"]
    (tmp_path / "next").mkdir()
    with caplog.at_level("DEBUG", "lmres"), contextlib.closing(Pair(tmp_path / "next", ())) as next_job:
        for job, servers in ((pair, 2), (next_job, 1)):
            job.finish(job.launch(script, env=own))
            job.server.add_imports(names)
            job.warm_up()
            assert len(job.spawned) == servers, job.server._logged
            worker = job.launch(script, env=own | {"RANK": "3"})
            assert forked(worker) and job.finish(worker).out == "['trainer', 'trainer.tools']\n3\n"
    assert "trainer.port reads MASTER_PORT" in caplog.text


def test_a_package_that_copies_the_environment_is_skipped_without_a_line_in_the_log(pair: Pair, caplog) -> None:
    """GitPython does that to run ``git version``. It names no variable, and the user cannot change it."""
    env = _libraries(pair, vcs="SEEN = os.environ.copy()")
    script = pair.write("main.py", "import vcs; print(vcs.SEEN['RANK'])")
    with caplog.at_level("DEBUG", "lmres"):
        pair.finish(pair.launch(script, env=env))
        pair.server.add_imports(["vcs"])
        pair.warm_up()
    worker = pair.launch(script, env=env | {"RANK": "3"})
    assert forked(worker) and pair.finish(worker).out == "3\n"
    (record,) = [record for record in caplog.records if "vcs" in record.getMessage()]
    assert record.levelname == "DEBUG" and "vcs reads the whole environment" in record.getMessage()


def test_a_restart_does_not_wait_for_a_server_that_will_be_replaced(pair: Pair, monkeypatch) -> None:
    env = _libraries(pair, slow="os.environ.get('RANK')\nimport time\ntime.sleep(600)")
    monkeypatch.setattr(warm_start, "_STALL_TIMEOUT_S", 1e6)
    monkeypatch.setattr(warm_start, "IMPORT_TIMEOUT_S", 1e6)
    script = pair.write("main.py", "print(1)")
    pair.finish(pair.launch(script, env=env))
    pair.server.add_imports(["slow"])
    pair.server.refresh()
    until(lambda: "reads RANK" in pair.server.delay_reason, "the server has seen the read")
    assert not pair.is_warm(script, env=env)


def test_a_standby_that_cannot_import_the_modules_of_other_nodes(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each of these modules fails here. The server must then use its first guess."""
    own = _installed(pair, monkeypatch, "1 / 0")
    (folder,) = (pair.folder / "base").glob("lib/*/site-packages")
    names = [f"installed_{number}" for number in range(_MAX_EXCLUDED + 1)]
    for name in names:
        shutil.copy(folder / "installed_here.py", folder / f"{name}.py")
    script = pair.write("main.py", "import sys; print('installed_0' in sys.modules)")
    own["PYTHONPATH"] = str(ROOT)
    env = {**os.environ, "OMP_NUM_THREADS": "1", "PYTHONHASHSEED": "7", **own}
    pair.server._launch = WorkerLaunch(args=(sys.executable, "-u", script), env=bootstrap_env(env))
    assert pair.server.add_imports(names)
    pair.warm_up()
    assert len(pair.spawned) == _MAX_EXCLUDED + 2, pair.server._logged
    assert not pair.server.add_imports(names)
    worker = pair.launch(script, env={"RANK": "3", **own})
    assert forked(worker)
    assert pair.finish(worker).out == "False\n"


def test_the_fork_server_dies_with_its_agent(tmp_path: Path) -> None:
    """The agent is killed. The parent-death signal and the closed channel end the fork server."""
    agent = tmp_path / "agent.py"
    agent.write_text(
        textwrap.dedent(f"""
        import pathlib, sys, time
        sys.path.insert(0, {str(ROOT)!r})
        from tests.contract.rendezvous.warm_kit import Pair
        folder = pathlib.Path({str(tmp_path)!r}) / "agent"
        folder.mkdir()
        pair = Pair(folder)
        pair.finish(pair.launch(pair.write("main.py", "print(1)")))
        pair.warm_up()
        (folder / "new").write_text(str(pair.pid))
        (folder / "new").rename(folder / "pid")
        time.sleep(600)
        """)
    )
    import subprocess

    process = subprocess.Popen([sys.executable, str(agent)])
    try:
        pid = int(read_when_there(tmp_path / "agent" / "pid"))
        assert not gone(pid)
    finally:
        process.kill()
        process.wait()
    wait_gone(pid)


def test_an_invalid_report_is_ignored() -> None:
    for packed in (b"", b"!", b"abc", zlib.compress(b"\xff")):
        assert unpack(packed) == ()


# -- with torch --------------------------------------------------------------------------------------------------------

TRAIN = """
    import hashlib, random, sys, time
    import numpy as np
    import torch
    from torch.utils.data import DataLoader, Dataset
    from lmres.adapters.runtime import agent_link as session, reporter

    class Numbers(Dataset):
        def __len__(self): return 16
        def __getitem__(self, i): return torch.full((8,), float(i)) + torch.rand(8)

    if __name__ == "__main__":
        first = torch.get_rng_state()
        torch.manual_seed(torch.initial_seed())
        print("untouched", torch.equal(first, torch.get_rng_state()))
        print(torch.get_num_threads(), torch.get_num_interop_threads(), torch.distributed.is_initialized(),
              torch.get_default_dtype(), torch.is_grad_enabled(), torch.cuda.is_initialized(),
              torch.are_deterministic_algorithms_enabled(), torch.backends.mkldnn.enabled)
        torch.manual_seed(3); random.seed(3); np.random.seed(3)
        model = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Dropout(0.3), torch.nn.Linear(8, 1))
        optimizer = torch.optim.AdamW(model.parameters())
        for workers in (0, 2):
            for batch in DataLoader(Numbers(), batch_size=4, shuffle=True, num_workers=workers):
                optimizer.zero_grad()
                model(batch + random.random() + np.random.rand()).square().mean().backward()
                optimizer.step()
        data = b"".join(p.detach().numpy().tobytes() for p in model.parameters())
        print(hashlib.sha256(data).hexdigest(), hashlib.sha256(torch.get_rng_state().numpy().tobytes()).hexdigest())
        print(torch.initial_seed(), session.current().step)
        if len(sys.argv) > 1:
            reporter.report_modules(session.current())
"""


@pytest.mark.parametrize("watched", [False, True])
def test_training_is_bitwise_the_same(tmp_path: Path, watched: bool) -> None:
    pair = Pair(tmp_path, modules=DEFAULT_IMPORTS)
    try:
        script = pair.write("main.py", TRAIN)
        cold, warm = pair.both(script, env={WATCH_VARIABLE: "{}"} if watched else None)
        assert cold.status == 0, cold.err
        assert warm.out == cold.out
        assert warm == cold
        assert "first_step" in warm.reports
        assert ("watch_status" in warm.reports) == watched
    finally:
        pair.close()


def test_the_modules_of_the_running_program_are_learned(tmp_path: Path) -> None:
    pair = Pair(tmp_path, modules=DEFAULT_IMPORTS)
    try:
        script = pair.write("main.py", TRAIN)
        cold = pair.finish(pair.launch(script, "report"))
        assert cold.status == 0, cold.err
        names = unpack(base64.b64decode(pair.watched.report("modules")["packed"]))
        assert len(names) > 1500
        assert {"torch", "torch._dynamo", "numpy", "hashlib", "torch.utils.data"} <= set(names)
        assert "__main__" not in names
        assert pair.server.add_imports(names)
        assert not pair.server.add_imports(names)
        began = time.monotonic()
        pair.warm_up()
        took_s = time.monotonic() - began
        assert len(pair.spawned) == 1, pair.server._logged
        assert psutil.Process(pair.pid).memory_info().rss > 50 * 1024**2, took_s
        worker = pair.launch(script, "report")
        assert forked(worker)
        warm = pair.finish(worker)
        assert (warm.status, warm.out, warm.err) == (cold.status, cold.out, cold.err)
    finally:
        pair.close()


def test_variables_and_patches_of_the_program_come_before_its_imports(pair: Pair) -> None:
    env = _libraries(pair, patched="from torch.cuda import device_count")
    script = pair.write(
        "main.py",
        f"""
        import os, sys
        print("torch" in sys.modules, file=sys.stderr)
        print(os.environ.get("MKL_NUM_THREADS"))
        os.environ.update(MKL_NUM_THREADS="2", OMP_NUM_THREADS="2", KMP_DUPLICATE_LIB_OK="TRUE")
        os.environ.setdefault("PYTORCH_ALLOC_CONF", "expandable_segments:True")
        import torch
        torch.cuda.device_count = lambda: 7
        import patched
        print(torch.__config__.parallel_info(), torch.get_num_threads(), patched.device_count(), __import__)
        {REPORT}
        """,
    )
    cold, _ = _learn(pair, script, env=env)
    warm = pair.finish(pair.launch(script, env=env))
    assert (warm.out, warm.err) == (cold.out, "True\n"), pair.server._logged
