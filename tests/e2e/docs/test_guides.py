"""The guides of the manual: the blocks that a page marks as ``bash`` are pasted into one shell, in their order.

Where the page tells its reader to wait, the test waits.
"""

import contextlib
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest
from safetensors import safe_open

from lmres.rendezvous.event_table import COMMON_FIELDS, EVENTS
from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.frameworks import PYTHON
from tests.e2e.kit.slurm import CONTROLLER, slurm
from tests.support.pages import blocks
from tests.support.repository import ROOT

WAIT_S = 180
GUIDES = ROOT / "docs" / "guides"


def bash_blocks(guide: str) -> list[str]:
    return [text for language, text in blocks(GUIDES / f"{guide}.md") if language == "bash"]


class Reader:
    """A person with a page and a shell. The shell ends at the first command that fails."""

    def __init__(self, guide: str, home: Path, shell: subprocess.Popen[str], changes: Mapping[str, str]) -> None:
        self.home, self.folder, self.shell = home, home / f"lmres-{guide}", shell
        self.blocks = bash_blocks(guide)
        if "](loop.md#kill-a-worker)" in (GUIDES / f"{guide}.md").read_text(encoding="utf-8"):
            self.blocks[1:1] = bash_blocks("loop")[1:-1]
        for old, new in changes.items():
            assert any(old in text for text in self.blocks), old
            self.blocks = [text.replace(old, new) for text in self.blocks]

    def type(self, commands: str) -> str:
        """Run commands, and return what they print."""
        done, output = self.home / "done", self.home / "output"
        done.unlink(missing_ok=True)
        print(f"{{\n{commands}\n}} >{output} </dev/null; : >{done}", file=self.shell.stdin, flush=True)
        wait_until(f"the end of: {commands}", lambda: done.exists() or self.shell.poll() is not None, WAIT_S)
        assert done.exists(), f"exit code {self.shell.returncode} of: {commands}\n{output.read_text()}"
        return output.read_text()

    def paste(self) -> str:
        """Run the next block of the page."""
        return self.type(self.blocks.pop(0))

    def ask(self, command: str) -> Any:
        on = "on " * (self.folder.name == "lmres-slurm")  # the guide's function for a command on a node
        return json.loads(self.type(f"{on}lmres {command} --json"))

    def events(self, name: str) -> list[dict[str, Any]]:
        """Return these events of all agents, the oldest first."""
        # Not a search of all folders: it fails when an agent removes one meanwhile.
        paths = self.home.glob("lmres-*/events.jsonl")
        lines = (line for path in paths for line in path.read_text().split("\n")[:-1])
        return sorted((e for e in map(json.loads, lines) if e["event"] == name), key=lambda event: event["time"])

    def wait_for(self, name: str, count: int = 1) -> list[dict[str, Any]]:
        wait_until(f"{count} times {name}", lambda: len(self.events(name)) >= count, WAIT_S)
        return self.events(name)

    def wait_restorable(self, above: int) -> int:
        def lowest() -> int:
            nodes = [node for node in self.ask("status")["nodes"] if node["role"] == "active"]
            step = min((node["state"] or {}).get("safe_step") or 0 for node in nodes)
            return step if step > above else 0

        return wait_until(f"a restorable step above {above}", lowest, WAIT_S)

    def exported(self) -> list[str]:
        with safe_open(self.folder / "weights" / "model.safetensors", "numpy") as file:
            return list(file.keys())


@contextlib.contextmanager
def reading(
    guide: str, home: Path, python: Path, changes: Mapping[str, str], prefix: Sequence[str] = (), **more: str
) -> Iterator[Reader]:
    """Open a shell in the clone, with the environment of ``python`` active."""
    assert python.exists(), f"{python} is missing; run tests/run.sh --release frameworks"
    (programs := home / "bin").mkdir()
    for name, module in (("python", ""), ("torchrun", "-m torch.distributed.run"), ("lmres", "-m lmres.cli.main")):
        (programs / name).write_text(f'#!/bin/sh\nexec {python} {module} "$@"\n')
        (programs / name).chmod(0o755)
    env = {**os.environ, "HOME": str(home), "TMPDIR": str(home), "PATH": f"{programs}:{os.environ['PATH']}", **more}
    env |= {"HF_HUB_OFFLINE": "1", "OMP_NUM_THREADS": "1"}
    env["XDG_RUNTIME_DIR"] = str(home)  # so lmres finds no run of another test
    command = [*prefix, "bash", "-e", "-o", "pipefail"]
    with subprocess.Popen(
        command, cwd=ROOT, env=env, stdin=subprocess.PIPE, text=True, start_new_session=True
    ) as shell:
        try:
            reader = Reader(guide, home, shell, changes)
            reader.type("trap 'kill 0' EXIT")  # the runs have no end, and pytest may be killed
            yield reader
            assert reader.blocks == []
            for name, declared in EVENTS.items():
                assert {key for event in reader.events(name) for key in event} <= {*COMMON_FIELDS, *declared.fields}, (
                    name
                )
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)
            for log in home.glob("lmres-*/*log"):
                print(log.read_text(errors="replace")[-6000:])


def follow(guide: str, home: Path, python: Path, changes: Mapping[str, str]) -> list[str]:
    """Follow a guide for one host. Return the names of the exported tensors."""
    with reading(guide, home, python, changes) as reader:
        reader.paste()
        reader.wait_for("checkpoint_captured")
        safe = reader.wait_restorable(3)
        assert "is on one host only" in reader.paste()

        reader.paste()
        (recovery,) = reader.wait_for("recovery_completed")
        plan = reader.events("plan_committed")[-1]
        assert (plan["failure_class"], recovery["level"]) == ("process_crash", "exact"), recovery
        assert plan["recovery_step"] >= safe
        assert "exact" in reader.paste()
        assert reader.events("resume_degraded") == []

        reader.paste()
        assert reader.type("wait $! || echo $?") == "77\n", "the exit code after lmres stop"
        kept = max(reader.ask("checkpoints verify checkpoints")["steps"], key=lambda each: each["step"])
        assert kept["step"] > plan["recovery_step"]
        return reader.exported()


@pytest.mark.parametrize("option", ["", "--fsdp"], ids=["ddp", "fsdp2"])
def test_a_plain_loop(tmp_path: Path, option: str) -> None:
    assert "head.weight" in follow("loop", tmp_path, Path(sys.executable), {" --steps": f" {option} --steps"})


@pytest.mark.parametrize(
    ("guide", "tensor"),
    [("transformers", "transformer.wte.weight"), ("lightning", "head.weight"), ("torchtitan", "tok_embeddings.weight")],
)
def test_a_framework(tmp_path: Path, guide: str, tensor: str) -> None:
    assert tensor in follow(guide, tmp_path, PYTHON, {})
    assert guide != "lightning" or [path.name for path in tmp_path.glob("*/lightning_logs/*")] == ["version_0"]


def test_your_own_trainer(tmp_path: Path) -> None:
    assert "head.weight" in follow("own-trainer", tmp_path, PYTHON, {})


def test_an_update_and_its_history_in_the_next_job(tmp_path: Path) -> None:
    with reading("update", tmp_path, Path(sys.executable), {}) as reader:
        _, _, launch = reader.blocks[0].partition("\n")
        reader.paste()
        reader.wait_for("checkpoint_captured")
        reader.wait_restorable(3)
        assert "- char_lm.py" in reader.paste()

        applied = reader.paste()
        assert "- char_lm.py" in applied and "0.001" in applied and "NOT" not in applied, applied
        switch = reader.events("plan_committed")[-1]["recovery_step"]
        rejected = reader.paste()
        assert "loss.backwards()" in rejected and "exit code 1" in rejected, rejected
        reader.paste()
        reader.wait_restorable(reader.events("plan_committed")[-1]["recovery_step"])
        assert f"version 2: steps {switch + 1}-" in reader.type("lmres status --verbose")
        assert "update_rolled_back" in reader.type("lmres incidents")
        assert f"steps 1-{switch}: version 1" in reader.paste()

        reader.type("wait $! || true")
        stopped = reader.events("checkpoint_saved")[-1]["step"]
        reader.type(launch)
        wait_until("the next job", lambda: any(e["step"] > stopped for e in reader.events("training_resumed")), WAIT_S)
        reader.wait_restorable(stopped)
        newest = reader.ask("checkpoints list")["steps"][0]
        reader.type("lmres stop --wait; wait $! || true")

        history = newest["code_versions"]
        assert [(span["version"], span["first_step"], span["last_step"]) for span in history] == [
            (1, 1, switch),
            (2, switch + 1, stopped),
            (1, stopped + 1, newest["step"]),
        ]
        assert history[0]["digest"] != history[1]["digest"] == history[2]["digest"]


def test_slurm(tmp_path: Path) -> None:
    with slurm(tmp_path / "slurm", "h1", "h2", "h3") as cluster:
        login, config = cluster.hosts.named(CONTROLLER, cluster.folder), str(cluster.folder / "slurm.conf")
        with reading("slurm", tmp_path, Path(sys.executable), {}, login, SLURM_CONF=config) as reader:
            reader.paste()
            reader.wait_for("recovery_completed", 2)  # the rehearsal, on two nodes
            assert "is in memory" in reader.paste()
            reader.wait_restorable(100)

            reader.paste()
            recoveries = reader.wait_for("recovery_completed", 4)[2:]
            assert [each["level"] for each in recoveries] == ["exact"] * 2
            plan = reader.events("plan_committed")[-1]
            assert (plan["failure_class"], plan["action"]) == ("node_lost", "replace")
            assert "exact" in reader.paste()

            before = len(reader.events("training_resumed"))
            reader.paste()
            first = reader.wait_for("training_resumed", before + 2)[-1]["step"]
            saved = reader.events("checkpoint_saved")[-1]
            assert (first, saved["problem"]) == (saved["step"] + 1, "")
            job = reader.type('echo "$job"').strip()
            assert "Restarts=1" in cluster.ask("scontrol", "show", "job", job)

            reader.paste()
            assert "head.weight" in reader.exported()
            wait_until("the end of the job", lambda: cluster.state(job) == "CANCELLED", WAIT_S)
