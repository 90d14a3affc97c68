"""Edits on the disk do not reach a running job, whatever fails."""

import os
import shutil
import signal
import stat
import sys
from pathlib import Path

import pytest

from lmres.drill.cluster import Node, wait_until
from lmres.link.code import CODE_DIR
from tests.e2e.kit import cluster as e2e
from tests.e2e.kit.prefixed import WAIT_S, Shell
from tests.e2e.kit.running import PROGRAMS

TRAIN = """\
import sys
print("began", "warm" if "torch._dynamo" in sys.modules else "cold", flush=True)
import hashlib, io, json, os, tarfile, time
from pathlib import Path
import constants
import torch, yaml
from parts.losses import loss_of

HERE = Path(__file__).parent
assert (HERE / "parts" / "model.toml").is_file() and (HERE / "parts" / "model.toml").read_text() == "width = 4"
config = yaml.safe_load((HERE / "config.yaml").read_text())
with tarfile.open(fileobj=(archive := io.BytesIO()), mode="w") as file:  # the fork server has imported tarfile
    file.add(HERE / "constants.py")
assert b"SCALE = 2.0\\n" in archive.getvalue()
print("pointer", (HERE / "pointer.json").read_text(), flush=True)


def wait_for_permission(step):
    while json.loads((HERE / "control.json").read_text())["until"] < step:
        time.sleep(0.02)


torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), lr=config["lr"])
for step in range(1, 31):
    wait_for_permission(step)
    loss = loss_of(model(torch.randn(8, 4) * constants.SCALE + config["shift"]))
    if step > 3:
        from late import penalty
        loss = loss + penalty(model)
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    if step == 5 and torch.distributed.get_rank() == 0:
        (HERE / "pointer.tmp").write_text("5")
        (HERE / "pointer.tmp").replace(HERE / "pointer.json")
    print("step", step, flush=True)
print("result", hashlib.sha256(repr(model.module.weight.tolist()).encode()).hexdigest(), flush=True)
torch.distributed.destroy_process_group()
"""
FILES = {
    "train.py": TRAIN,
    "constants.py": "SCALE = 2.0\n",
    "late.py": "def penalty(model):\n    return model.module.weight.abs().mean()\n",
    "parts/__init__.py": "",
    "parts/losses.py": "def loss_of(output):\n    return output.square().mean()\n",
    "parts/model.toml": "width = 4",
    "config.yaml": "lr: 0.01\nshift: 0.5\n",
    "pointer.json": "0",
}


def write_project(folder: Path) -> Path:
    (folder / "parts").mkdir(parents=True)
    for name, text in FILES.items():
        (folder / name).write_text(text)
    return folder


def allow(project: Path, step: int) -> None:
    (project / "control.tmp").write_text(f'{{"until": {step}}}')
    (project / "control.tmp").replace(project / "control.json")


def printed(node: Node, word: str) -> list[str]:
    return [line.split()[1] for line in node.log_lines() if line.startswith(f"{word} ")]


@pytest.fixture(scope="module")
def unedited_result(tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    folder = tmp_path_factory.mktemp("unedited")
    project = write_project(folder / "project")
    allow(project, 30)
    program = [str(project / "train.py")]
    with e2e.cluster(folder, nnodes="2:2", program=program, policy="workers: {code: disk}") as run:
        first, _ = run.form("a", "b")
        assert first.wait_exit() == 0
        return printed(first, "result")


@pytest.mark.parametrize("start", ["warm", "cold"])
def test_recoveries_ignore_edits(tmp_path: Path, unedited_result: list[str], start: str) -> None:
    project = write_project(tmp_path / "project")
    allow(project, 10)
    policy = f"workers: {{warm: {start == 'warm'}, preload: {start == 'warm'}}}"
    with e2e.cluster(tmp_path, program=[str(project / "train.py")], policy=policy, is_forked=False) as run:
        first, second = run.form("a", "b")
        first.wait_step(10)
        copies = first.state_dir / CODE_DIR
        assert {stat.S_IMODE(path.stat().st_mode) for path in (copies, *copies.rglob("*"))} == {0o700, 0o600}

        (project / "train.py").write_text(TRAIN[: TRAIN.index("config.yaml")])
        (project / "constants.py").write_text("SCALE = 3.25\n")
        (project / "late.py").write_text("def penalty(model):\n    return 0\n")
        (project / "config.yaml").write_text("lr: 0.5\nshift: 1.5\n")
        shutil.rmtree(project / "parts")
        os.kill(first.worker_pids(1)[0], signal.SIGKILL)
        first.wait_event("generation_started", generation=2)
        allow(project, 20)
        first.wait_step(20)

        (project / "train.py").unlink()
        standby = run.start("c")
        wait_until("the standby's copies", lambda: list((standby.state_dir / CODE_DIR).glob("*/journal")))
        second.kill()
        standby.wait_event("generation_started", generation=3)
        allow(project, 30)

        for node in (first, standby):
            assert node.wait_exit() == 0
            assert printed(node, "result") == unedited_result
            assert node.log.count("run lmres update to apply them") == 1
        assert printed(first, "began") == [start if sys.version_info < (3, 15) else "cold"] * 3
        assert printed(first, "pointer") == printed(second, "pointer") + printed(standby, "pointer") == ["0", "5", "5"]
        assert [event["level"] for event in first.events("recovery_completed")] == ["exact", "exact"]
        assert not list(tmp_path.glob(f"*/state/{CODE_DIR}"))


def test_a_node_without_the_version_does_not_train(tmp_path: Path, unedited_result: list[str]) -> None:
    project = write_project(tmp_path / "project")
    allow(project, 10)
    program = [str(project / "train.py")]
    with e2e.cluster(tmp_path, program=program, conf={"secret_file": "none"}) as run:
        first, second = run.form("a", "b")
        first.wait_step(10)
        (project / "constants.py").write_text("SCALE = 3.25\n")
        second.kill_node()
        late = run.start("c")
        late.wait_event("agent_parked")
        assert "it lacks the job's version of" in late.log and not late.events("generation_started")

        (project / "constants.py").write_text(FILES["constants.py"])
        late.wait_event("generation_started", generation=2)
        allow(project, 30)
        assert late.wait_exit() == 0
        assert printed(late, "result") == unedited_result


def test_a_new_job_tells_noise_from_an_edit(tmp_path: Path) -> None:
    source = "import os, random\nos.environ['STEP_S'] = '0.05'\nnonce = random.SystemRandom().random()\n"
    source += "exec(open('settings.py').read())\n"
    settings = "max_tokens = 2e9\ncorpus = 's3://bucket/v2e9'\n"
    source += (PROGRAMS / "state" / "stumbles.py").read_text()
    line = "lmres run --id same --checkpoints files -- torchrun train.py --steps 9000"
    with Shell(tmp_path / "run", is_forked=True) as shell:
        shutil.copy(PROGRAMS / "state" / "common.py", shell.folder)
        (shell.folder / "train.py").write_text(source)
        for number, text in enumerate((settings, settings, settings.replace("2e9", "3e9"))):
            (shell.folder / "settings.py").write_text(text)
            job = shell.start(line)
            wait_until("a snapshot", lambda: shell.log.count("the run is protected") > number)  # noqa: B023
            assert shell.run("lmres stop") == [0] and job.wait(WAIT_S) == 77
        _, _, unchanged, edited = shell.log.split("lmres run: run same")
        assert "no edit explains these differences from the earlier job: nonce" in unchanged
        assert "not exactly" not in unchanged
        assert "not exactly: max_tokens was 2000000000.0, is 3000000000.0\n" in edited
        assert "other names or paths: corpus has changed" in edited
