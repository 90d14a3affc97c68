"""Whether a container ends with its agent, and the variables that say so."""

import shutil
import subprocess
import sys
from dataclasses import dataclass
from unittest.mock import Mock

import pytest

from lmres.errors import ConfigError
from lmres.system import container
from lmres.system.container import (
    LEAVE_VARIABLE,
    STORE_VARIABLE,
    is_main_process,
    leave_exit_code,
    store_ends_with_agent,
)

ASK = f'{sys.executable} -c "import lmres.system.container as c; print(c.store_ends_with_agent({{}}))"'


@dataclass
class Ancestor:
    """A process above the agent. It may have an older child, one of the same name, or the jobs of a terminal."""

    pid: int
    name: str
    has_older: bool = False
    has_twin: bool = False
    has_jobs: bool = False


def process(pid: int, name: str, parent: int = 0, created: int = 1) -> Mock:
    found = Mock(pid=pid, ppid=lambda: parent, cmdline=lambda: [name], create_time=lambda: created)
    found.name = lambda: name
    return found


@pytest.mark.parametrize(
    ("pid", "ancestors", "expected"),
    [
        (1, [], True),
        (7, [Ancestor(pid=1, name="tini")], True),
        (7, [Ancestor(pid=6, name="bash", has_older=True), Ancestor(pid=1, name="dumb-init")], True),
        (7, [], False),  # kubectl exec
        (7, [Ancestor(pid=6, name="bash")], False),  # a shell of kubectl exec
        (7, [Ancestor(pid=1, name="systemd")], False),
        (7, [Ancestor(pid=6, name="bash"), Ancestor(pid=5, name="sshd")], False),
        (7, [Ancestor(pid=1, name="tini", has_older=True)], False),  # an orphan
        (7, [Ancestor(pid=1, name="bash", has_twin=True)], False),  # several agents
        (7, [Ancestor(pid=1, name="bash", has_jobs=True)], False),
    ],
)
def test_the_main_process_of_a_container(pid: int, ancestors: list[Ancestor], expected: bool, monkeypatch) -> None:
    parents = [*(each.pid for each in ancestors), 0]
    child = process(pid, "python", parents[0])
    found = {pid: child}
    for each, above in zip(ancestors, parents[1:], strict=True):
        others = [process(98, "sleep", created=0)] * each.has_older + [process(99, child.name())] * each.has_twin
        parent = found[each.pid] = process(each.pid, each.name, above)
        parent.children.return_value = [child, *others]
        parent.terminal.return_value = "/dev/pts/0" if each.has_jobs else None
        child = parent
    monkeypatch.setattr(container, "psutil", Mock(Process=found.get, Error=LookupError))
    monkeypatch.setattr(container, "os", Mock(getpgid=lambda pid: pid, getsid=lambda _: 1))
    assert is_main_process(found[pid]) == expected


@pytest.mark.parametrize(
    ("first", "script", "expected"),
    [
        (["--as-pid-1"], f"exec {ASK}", "True"),
        (["--as-pid-1"], f"{ASK} | cat", "True"),
        ([], f"{ASK}; true", "True"),  # bwrap is the init
        (["--as-pid-1"], f"{sys.executable} -c 'import time; time.sleep(60)' & sleep 0.5; {ASK}; true", "False"),
        (["--as-pid-1"], f"(setsid {ASK} &) | cat", "False"),
        (["--as-pid-1"], f"printf run.sh > /proc/$$/comm; {ASK}; true", "True"),
    ],
    ids=["first", "below a shell", "below an init", "beside another", "adopted", "below a script"],
)
def test_in_a_process_namespace(first: list[str], script: str, expected: str) -> None:
    walls = ["bwrap", "--unshare-pid", "--die-with-parent", "--dev-bind", "/", "/", "--proc", "/proc", *first]
    if shutil.which("bwrap") is None or subprocess.run([*walls, "true"], timeout=60, check=False).returncode:
        pytest.skip("bwrap is missing, or may not create namespaces here")
    done = subprocess.run([*walls, "sh", "-c", script], capture_output=True, text=True, timeout=60, check=False)
    assert done.stdout.strip() == expected, done.stderr


def test_the_variables() -> None:
    assert [store_ends_with_agent({STORE_VARIABLE: value}) for value in "01"] == [False, True]
    assert (leave_exit_code({}), leave_exit_code({LEAVE_VARIABLE: "143"})) == (None, 143)
    with pytest.raises(ConfigError, match=STORE_VARIABLE):
        store_ends_with_agent({STORE_VARIABLE: "perhaps"})


@pytest.mark.parametrize("value", ["0", "256", "-1", "TERM", "²", "1000"])
def test_a_leave_code_that_is_no_failure_is_refused(value: str) -> None:
    with pytest.raises(ConfigError, match=LEAVE_VARIABLE):
        leave_exit_code({LEAVE_VARIABLE: value})
