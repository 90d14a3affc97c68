"""``lmres rehearse -- COMMAND`` as a user runs it: real runs, real faults, and the user's files afterwards."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import uuid
from pathlib import Path

import psutil
import pytest

from lmres.rehearsal.layers import changes_in
from lmres.rehearsal.mounts import layers_in
from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.rehearsing import forked_torchrun
from tests.support.messages import mentions

PROGRAM = Path(__file__).parents[1] / "programs" / "rehearsed.py"
EPOCH_STEPS = 12
TIMEOUT_S = 400
ALONE = (sys.executable, "train.py")
TORCHRUN = (sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2", "train.py")
ALL_FAULTS = {"in_epoch", "epoch_end", "evaluation", "own_checkpoint", "preemption"}
UNPRIVILEGED = ("unshare", "--map-user=1000", "--map-group=1000", "--")
WITHOUT_NAMESPACES = (
    *("unshare", "--map-root-user", "--", "sh", "-c"),
    'for kind in user mnt; do echo 0 > /proc/sys/user/max_${kind}_namespaces; done; exec "$@"',
    "sh",
)

pytestmark = [
    pytest.mark.timeout(2 * TIMEOUT_S),
    pytest.mark.skipif(
        subprocess.run(["unshare", "-Urm", "true"], check=False, capture_output=True).returncode != 0,
        reason="needs user namespaces",
    ),
]


def listing(folder):
    return {path: (path.is_file() and path.read_bytes(), path.stat().st_mtime_ns) for path in folder.rglob("*")}


class User:
    """A project with the outputs of an earlier training. Each command must leave it unchanged, and no process."""

    def __init__(self, folder):
        self.home = folder / "user"
        self.project = self.home / "project"
        self.logs = folder / "logs"
        (self.project / "out").mkdir(parents=True)
        shutil.copy(PROGRAM, self.project / "train.py")
        (self.project / "out" / "train.log").write_text("of an earlier training\n")
        (self.project / "out" / "stale.txt").write_text("the setup deletes this\n")
        (self.project / "policy.yaml").write_text("schema_version: 1\nworkers.preload: true\n")
        self.mark = uuid.uuid4().hex

    def processes(self):
        found = []
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error):
                if process.environ().get("TEST_MARK") == self.mark:
                    found.append(process)
        return found

    @contextlib.contextmanager
    def rehearsing(self, *command, options=(), prefix=()):
        before = listing(self.home)
        shutil.rmtree(self.logs, ignore_errors=True)
        words = [
            *prefix,
            sys.executable,
            "-m",
            "lmres.cli.main",
            "rehearse",
            "--policy=policy.yaml",
            f"--logs={self.logs}",
        ]
        env = os.environ | {"TEST_MARK": self.mark, "OMP_NUM_THREADS": "1"}
        with subprocess.Popen(
            [*words, *options, "--", *command],
            cwd=self.project,
            env=env,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        ) as process:
            try:
                yield process
            finally:
                process.terminate()
        assert self.processes() == []
        assert listing(self.home) == before

    def rehearse(self, *command, code, options=(), prefix=()):
        with self.rehearsing(*command, options=options, prefix=prefix) as process:
            output, progress = process.communicate(timeout=TIMEOUT_S)
        assert process.returncode == code, progress + output
        return output, progress

    def result(self, *command, code, options=(), prefix=()):
        output, _ = self.rehearse(*command, code=code, options=("--json", *options), prefix=prefix)
        return json.loads(output)

    def quick_result(self, *arguments, code, ranks=1):
        """Return the result for a launch whose agents are forked."""
        folder = self.logs.with_name("bin")
        with forked_torchrun(folder) as option:
            torchrun = (str(folder / "torchrun"), "--standalone", f"--nproc-per-node={ranks}", "train.py")
            return self.result(*torchrun, *arguments, code=code, options=[option])


@pytest.fixture
def user(tmp_path):
    return User(tmp_path)


def test_a_right_program_passes_all_faults_and_changes_no_file(user):
    with (user.project / "policy.yaml").open("a") as policy:
        policy.write(f"checkpoint.durable.directory: {user.home / 'checkpoints'}\n")
    output, progress = user.rehearse(*TORCHRUN, f"--out={user.home / 'elsewhere'}", code=0)
    assert "60 steps, 4 epoch ends, 5 evaluations, 5 own checkpoints" in output
    assert output.count("same batches, weights and files") == len(ALL_FAULTS)
    assert mentions(progress, "reference run", "killing rank", "preempting")

    result = json.loads((user.logs / "result.json").read_text())
    assert (result["verdict"], result["runs"], result["not_reached"]) == ("same", 2, [])
    assert {fault["kind"] for fault in result["faults"]} == ALL_FAULTS
    assert all(fault["step"] - 2 <= fault["resumed_from"] <= fault["step"] + 2 for fault in result["faults"])
    assert sorted(path.name for path in user.logs.iterdir()) == ["reference-run", "result.json", "run-with-faults"]
    assert (user.logs / "run-with-faults" / "job-2" / "log.txt").exists()


@pytest.mark.parametrize("form", [(), ("--two-calls",)], ids=["unchanged", "two_calls"])
def test_steps_end_an_endless_program_and_the_result_says_what_was_not_reached(user, form):
    result = user.result(*ALONE, "--epochs=1000000", *form, code=0, options=["--steps=11"], prefix=UNPRIVILEGED)
    assert (result["verdict"], result["steps"]) == ("same", 11)
    assert {fault["kind"] for fault in result["faults"]} == {"in_epoch", "preemption"}
    assert len(result["not_reached"]) == 3 and mentions(str(result["not_reached"]), "checkpoint", "epoch", "evaluation")


@pytest.mark.parametrize(
    ("ranks", "hidden", "acts"),
    [
        *((1, hidden, acts) for hidden in ("c", "process", "variable") for acts in ("step", "epoch")),
        (2, "c", "rate"),
        (2, "variable", "batch"),
    ],
)
def test_a_loss_that_changes_the_training_fails_at_its_first_step(user, ranks, hidden, acts):
    result = user.quick_result(f"--hidden={hidden}", f"--acts={acts}", code=1, ranks=ranks)
    resumes = [fault["resumed_from"] for fault in result["faults"]]
    if acts == "step":
        expected = resumes[0] + 1
    else:  # the first count after a resume that has lost one
        counted = next(step for step in resumes if step >= EPOCH_STEPS + (hidden == "variable"))
        expected = -(-(counted + (hidden != "variable")) // EPOCH_STEPS) * EPOCH_STEPS + 1
    assert (result["verdict"], result["first_different_step"]) == ("different", expected), result
    assert {"rate": "learning rate", "batch": "batch"}.get(acts, "loss") in result["difference"]
    if hidden == "variable":
        assert "`curriculum.level`" in result["variables"][0]
        assert result["fix"].endswith('session.add_state("curriculum", curriculum, fields=["level"])')
    else:
        assert "`progress['count']`" in result["variables"][0] and "add_state" in result["fix"]


@pytest.mark.parametrize(
    ("hidden", "acts"), [("c", "log"), ("process", "checkpoint"), ("variable", "log"), ("variable", "checkpoint")]
)
def test_a_loss_that_changes_only_a_file_fails_with_that_file(user, hidden, acts):
    result = user.quick_result(f"--hidden={hidden}", f"--acts={acts}", code=1)
    assert (result["verdict"], result["first_different_step"]) == ("different", None)
    ((name, detail),) = result["different_files"].items()
    assert name == {"log": "out/train.log", "checkpoint": "out/last.pt"}[acts] and "count" in detail


@pytest.mark.parametrize("noise", ["seed", "kernels", "times"])
def test_noise_is_neither_wrong_nor_exact(user, noise):
    result = user.quick_result(f"--noise={noise}", code=0)
    assert result["verdict"] == "within_noise" and result["noisy_files"]
    assert result["noise"] == ([] if noise == "times" else ["loss", "weights", "optimizer state"])


@pytest.mark.parametrize(("noise", "acts"), [("seed", "batch"), ("kernels", "epoch"), ("times", "log")])
def test_noise_does_not_hide_a_loss(user, noise, acts):
    result = user.quick_result(f"--noise={noise}", "--hidden=c", f"--acts={acts}", code=1)
    assert result["verdict"] == "different"
    assert result["first_different_step"] or list(result["different_files"]) == ["out/*/train.log"]


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL], ids=["ctrl_c", "kill"])
def test_an_interrupted_rehearsal_leaves_nothing(user, number):
    records = user.logs / "reference-run" / "steps.jsonl"
    with user.rehearsing(*TORCHRUN, "--epochs=1000", "--step-s=0.05") as process:
        wait_until("the second epoch", lambda: records.exists() and '"step": 15' in records.read_text())
        process.send_signal(number)
        _, progress = process.communicate(timeout=TIMEOUT_S)
        if number == signal.SIGKILL:
            wait_until("the end of the run's processes", lambda: not user.processes())
    if number == signal.SIGINT:
        assert process.returncode == 130 and mentions(progress, "interrupted", "unchanged")
        assert [path.name for path in user.logs.iterdir()] == ["reference-run"]


def test_a_full_disk_is_named(user):
    disk = user.logs.with_name("disk")
    disk.mkdir()
    small_disk = ("unshare", "-Urm", "sh", "-c", f'mount -t tmpfs -o size=16m tmpfs {disk} && exec "$@"', "sh")
    _, message = user.rehearse(*ALONE, "--fills=3", code=1, options=[f"--logs={disk}/logs"], prefix=small_disk)
    assert mentions(message, "is full", "--logs") and "Traceback" not in message


@pytest.mark.parametrize(
    ("command", "options", "words"),
    [
        ((*ALONE, "--fails-at=20"), (), ("reference run", "ValueError: a bug of the program")),
        ((*ALONE, "--no-such-option"), (), ("reference run", "unrecognized arguments")),
        ((*ALONE, "--epochs=0"), (), ("no optimizer step",)),
        (("sleep", "1000"), ("--wait=3",), ("no step for 3", "--wait")),
        (ALONE, ("--steps=2",), ("too few",)),
    ],
    ids=["fails", "bad_argument", "never_trains", "never_ends", "too_short"],
)
def test_a_program_that_cannot_be_rehearsed_gets_the_reason(user, command, options, words):
    output, message = user.rehearse(*command, code=1, options=options)
    assert mentions(message, *words) and not output


def test_what_cannot_be_compared_is_refused(user):
    _, message = user.rehearse(*TORCHRUN[:3], "--nnodes=2", "train.py", code=64)
    assert mentions(message, "2 hosts", "--nnodes=1")
    (user.project / "policy.yaml").write_text("schema_version: 1\nmode: quorum\n")
    assert "mode: restart" in user.result(*TORCHRUN, code=64)["error"]


def test_without_overlays_each_run_needs_its_own_folder(user):
    _, message = user.rehearse(*ALONE, code=64, prefix=WITHOUT_NAMESPACES)
    assert mentions(message, "would change your files", "{folder}")
    command = (*ALONE, "--out={folder}", "--hidden=c", "--acts=log")
    assert list(user.result(*command, code=1, prefix=WITHOUT_NAMESPACES)["different_files"]) == ["{folder}/train.log"]


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_the_changes_of_a_run_are_those_that_it_sees(tmp_path):
    for name in ("moved/a", "moved/deep/b", "moved/gone", "cleared/c", "cleared/same", "touched", "deleted"):
        (tmp_path / "real" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "real" / name).write_text(name)
    script = """cd real; mv moved new; rm new/gone deleted; touch touched; ln -s a new/link
        rm -r cleared; mkdir cleared; printf cleared/same > cleared/same"""
    (tmp_path / "layers").mkdir()
    command = [sys.executable, "-m", "lmres.rehearsal.mounts", "layers", "--", "/bin/sh", "-ec", script]
    subprocess.run(command, cwd=tmp_path, check=True, timeout=TIMEOUT_S)
    changes = (change for target, layer in layers_in(tmp_path / "layers") for change in changes_in(layer, target))
    assert {str(seen.relative_to(tmp_path / "real")): path is not None for seen, path in changes} == {
        **dict.fromkeys(("new/a", "new/deep/b", "new/link"), True),
        **dict.fromkeys(("moved", "deleted", "cleared/c"), False),
    }


def test_trackers_are_offline_and_a_dataset_is_not_copied(user):
    with (user.project / "dataset.bin").open("wb") as dataset:
        dataset.truncate(8 << 20)
    script = f"cat dataset.bin > /dev/null; env; du -sk {user.logs}/layers"
    os.environ["MLFLOW_TRACKING_URI"] = "http://127.0.0.1:9"
    try:
        user.rehearse("sh", "-c", script, code=1)
    finally:
        del os.environ["MLFLOW_TRACKING_URI"]
    log = (user.logs / "reference-run" / "job-1" / "log.txt").read_text()
    assert "WANDB_MODE=offline" in log and "MLFLOW_TRACKING_URI" not in log
    (kibibytes,) = (int(line.split()[0]) for line in log.splitlines() if line.endswith("/layers"))
    assert kibibytes < 2048
