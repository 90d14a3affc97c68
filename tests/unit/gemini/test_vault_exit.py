"""The exit code of the vault process."""

import socket
import subprocess
import sys
from pathlib import Path


def test_a_vault_that_crashes_exits_with_an_error(tmp_path: Path) -> None:
    invalid_options = "{}"
    with socket.socket(socket.AF_UNIX) as listener:
        arguments = [str(listener.fileno()), str(tmp_path / "vault.sock"), invalid_options]
        vault = subprocess.run(
            [sys.executable, "-m", "lmres.gemini.vault.main", *arguments],
            pass_fds=[listener.fileno()],
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
    assert "Traceback" in vault.stdout + vault.stderr
    assert vault.returncode == 1
