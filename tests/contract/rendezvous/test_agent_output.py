"""An agent whose standard error is blocked goes on."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.default

LINES = 2000
PROGRAM = f"""
from lmres.rendezvous.agent.reporting.log_output import log, setup_logging
setup_logging("info")
for number in range({LINES}):
    log.info("line %d %s", number, "x" * 200)
print("logged", flush=True)
input()
"""


def test_a_blocked_standard_error_blocks_nothing() -> None:
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, "-c", PROGRAM], stdin=pipe, stdout=pipe, stderr=pipe, text=True) as agent:
        assert agent.stdout is not None
        assert agent.stdout.readline() == "logged\n"  # nothing has been read from its standard error
        _, errors = agent.communicate("\n", timeout=60)
    assert [line.split()[3] for line in errors.splitlines()] == [str(number) for number in range(LINES)]


@pytest.mark.parametrize("before", ["", "a whole line\n", "\r 40%|####      | 4/10"])
def test_a_line_does_not_continue_a_progress_bar(tmp_path, before) -> None:
    with (tmp_path / "log").open("w", newline="") as file:
        print(before, end="", file=file, flush=True)
        subprocess.run([sys.executable, "-c", PROGRAM], input=b"\n", stderr=file, check=True, timeout=60)
    lines = (tmp_path / "log").read_bytes().split(b"\n")[bool(before) : -1]
    assert len(lines) == LINES and all(line.startswith(b"[lmres ") for line in lines)
