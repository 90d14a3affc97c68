"""A recovery needs neither a reader of the agents' output nor a file in a temporary folder."""

import contextlib
import json
import os
import shutil
import signal
from pathlib import Path

import psutil
import pytest

from tests.e2e.kit.cluster import Cluster, wait_until
from tests.e2e.kit.running import Run
from tests.e2e.kit.troubled import assert_restored_once, kill_rank, node_of, plans, troubled, wait_held


class Pipe:
    """The output of all agents and workers. The test's own end does not block, theirs does."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.reader, self.writer = os.pipe()
        os.set_blocking(self.reader, False)
        self.text = b""
        spawn = Cluster.spawn
        monkeypatch.setattr(Cluster, "spawn", lambda made, command, env, _: spawn(made, command, env, self.writer))

    def fill(self) -> None:
        own = os.open(f"/proc/self/fd/{self.writer}", os.O_WRONLY | os.O_NONBLOCK)
        with contextlib.suppress(BlockingIOError):
            while True:
                os.write(own, b"\n")
        os.close(own)

    def read(self) -> bytes:
        with contextlib.suppress(BlockingIOError):
            while part := os.read(self.reader, 1 << 20):
                self.text += part
        return self.text


def have_ended(run: Run) -> bool:
    return not run.cluster.living()


@pytest.mark.parametrize("pipe_is", ["full", "closed"])
def test_output_that_nobody_reads(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, pipe_is: str) -> None:
    pipe = Pipe(monkeypatch)
    (tmp_path / "gate").touch()
    with troubled(tmp_path, "held") as run:
        for name in "ab":  # only the last words of the program go to a file
            run.cluster.start(name, args={"--redirects": "1", "--log-dir": str(tmp_path / "logs")})
        wait_held(tmp_path)
        pipe.fill() if pipe_is == "full" else os.close(pipe.reader)
        kill_rank(run, 1)
        (tmp_path / "gate").unlink()
        assert_restored_once(run)
        if pipe_is == "closed":
            assert {e["node_id"] for e in run.cluster.all_events("output_dropped", stream="stderr")} == {"a", "b"}


def test_dropped_lines_are_counted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pipe = Pipe(monkeypatch)
    (tmp_path / "gate").touch()
    with troubled(tmp_path, "chatter") as run:
        for name in "ab":
            run.cluster.start(name, args={"--tee": "3", "--log-dir": str(tmp_path / "logs")})
        wait_held(tmp_path)
        kill_rank(run, 1)
        for node in run.cluster.nodes.values():
            node.wait_event("training_resumed", generation=2)
        wait_until("both agents say it", lambda: pipe.read().count(b"stdout, because nothing read it") == 2)
        (tmp_path / "gate").unlink()
        wait_until("the agents end", lambda: pipe.read() and have_ended(run))
        assert_restored_once(run)
        dropped = [e["lines"] for e in run.cluster.all_events("output_dropped", stream="stdout")]
        assert sum(dropped) + pipe.text.count(b"x" * 999) == 12_000
        assert all(b"%d lines" % count in pipe.text for count in dropped)


def vault_of(run: Run, rank: int) -> psutil.Process:
    children = psutil.Process(node_of(run, rank).process.pid).children()
    return next(child for child in children if "gemini.vault.main" in " ".join(child.cmdline()))


@pytest.mark.parametrize("failure", ["killed", "raises", "vault too"])
def test_all_temporary_files_are_removed(tmp_path: Path, failure: str) -> None:
    (tmp_path / "calm").touch()
    with troubled(tmp_path, "raises") as run:
        for name in "ab":
            run.cluster.start(name, args={"--log-dir": str(tmp_path / "logs")})
        wait_held(tmp_path)
        victim, vault = node_of(run, 1).worker_pids(1)[0], vault_of(run, 1)
        Path(run.cluster.policy or "").write_text("no policy any more")
        (tmp_path / "logs").rename(tmp_path / "gone")
        shutil.rmtree(tmp_path / "gone")
        for node in run.cluster.nodes.values():
            node.state_dir.rename(tmp_path / "gone")
            shutil.rmtree(tmp_path / "gone")
            node.__post_init__()  # its events begin anew
        if failure == "vault too":
            vault.kill()
        (tmp_path / "calm").unlink() if failure == "raises" else os.kill(victim, signal.SIGKILL)
        assert_restored_once(run)
        assert ("ValueError" in plans(run)[2]["reason"]) == (failure == "raises")
        sources = {e["rank"]: e["source"] for e in run.cluster.all_events("checkpoint_restored")}
        assert (sources[1] == "local") == (failure != "vault too")
        for node in run.cluster.nodes.values():
            assert json.loads((node.state_dir / "restart_context.json").read_text())["generation"] == 2
            assert node.state_dir.stat().st_mode & 0o777 == 0o700
        run.cluster.assert_nothing_left()


def test_a_folder_that_can_not_be_made_again(tmp_path: Path) -> None:
    """As ``$XDG_RUNTIME_DIR`` after a logout. Even a new vault does without it."""
    with troubled(tmp_path, "held") as run:
        run.cluster.form("a", "b")
        wait_held(tmp_path)
        victim, vault = node_of(run, 1).worker_pids(1)[0], vault_of(run, 1)
        Path(run.cluster.policy or "").unlink()
        for node in run.cluster.nodes.values():
            os.kill(node.process.pid, signal.SIGSTOP)  # else it may make the folder before the file is there
            node.state_dir.rename(tmp_path / f"gone-{node.name}")
            node.state_dir.touch()
            os.kill(node.process.pid, signal.SIGCONT)
        vault.kill()
        os.kill(victim, signal.SIGKILL)
        run.assert_bitwise()
        assert all("resumes at step" in node.log for node in run.cluster.nodes.values()), run.logs()
