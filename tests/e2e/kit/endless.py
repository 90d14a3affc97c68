"""Runs of ``programs/ddp.py`` that train until the test tells them to stop, so that no fault comes too late."""

from __future__ import annotations

from pathlib import Path

from tests.e2e.kit.cluster import Cluster, wait_until


def until_told(folder: Path) -> dict[str, str]:
    """Return the program's environment."""
    return {"STEPS": "1000000", "STOP_FILE": str(folder / "stop")}


def tell_to_stop(made: Cluster, *, once_resumed: int | None = None) -> None:
    """Let the program end by itself two steps later. ``once_resumed``: first wait until that generation trains."""
    if once_resumed is not None:
        wait_until(
            f"a step of generation {once_resumed}",
            lambda: made.all_events("training_resumed", generation=once_resumed),
        )
    Path(made.env["STOP_FILE"]).touch()
