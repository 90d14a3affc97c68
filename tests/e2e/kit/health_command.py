"""A health command whose answer the test decides."""

from __future__ import annotations

from pathlib import Path

from lmres.system.atomic_files import write_atomically

HEALTH_COMMAND = "test ! -e {folder}/$LMRES_NODE_ID || {{ cat {folder}/$LMRES_NODE_ID; exit 1; }}"


class HealthCommand:
    """Makes hosts unhealthy and healthy again, for the health command to see."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        folder.mkdir()

    def policy(self, more: str = "") -> str:
        command = HEALTH_COMMAND.format(folder=self.folder)
        return f"detection: {{health: {{interval_s: 0.2, command: '{command}'}}}}\n{more}"

    def set_unhealthy(self, name: str, reason: str = "fan 3 stands still") -> None:
        write_atomically(self.folder / name, f"{reason}\n".encode())  # the command must not find an empty file

    def set_healthy(self, name: str) -> None:
        (self.folder / name).unlink()
