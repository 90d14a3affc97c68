"""A program that records its step in a CUDA graph computes the same under lmres, and is told that it is unprotected."""

from __future__ import annotations

from pathlib import Path

from lmres.drill.cluster import exit_on_signals
from tests.e2e.kit.cluster import DEBUG, Cluster
from tests.gpu.part import options, row

PROGRAM = Path(__file__).with_name("graph_program.py")
REPLAYS = 120


def train(folder: Path, policy: str | None) -> tuple[str, list[str]]:
    """Return the final digest, and the reasons for which protection was turned off."""
    env = {"CUBLAS_WORKSPACE_CONFIG": ":4096:8"}
    program = (str(PROGRAM), str(REPLAYS))
    with Cluster(folder, "1:1", program=program, env=env, policy=policy, preload=False, own_tmp=True) as cluster:
        node = cluster.start("a")
        assert node.wait_exit() == 0, node.log
        cluster.assert_nothing_left(within_s=15)
    (digest,) = (line for line in node.log_lines() if line.startswith("digest "))
    return digest, [event["reason"] for event in node.events("protection_off")]


def main() -> None:
    exit_on_signals()
    folder = options().folder
    expected, _ = train(folder / "graph-baseline", None)
    digest, reasons = train(folder / "graph-protected", DEBUG)
    assert digest == expected, f"the result under lmres is {digest}, not {expected}"
    assert any("CUDA graph" in reason for reason in reasons), f"no event says that snapshots are off: {reasons}"
    row(f"{REPLAYS} replays of a recorded step give the same result under lmres", "yes")


if __name__ == "__main__":
    main()
