"""``lmres checkpoints list`` and ``verify`` on real files, and which step an export takes."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from torch import nn

from lmres.adapters.capture.state import TrainingState
from lmres.cli.main import main
from lmres.gemini.files import layout
from tests.contract.export import export_kit as kit
from tests.contract.export.export_kit import lmres
from tests.contract.gemini.files_kit import flip_bit
from tests.stored import kit as stored


@pytest.fixture(scope="module")
def state():
    return kit.trained(kit.Net())


def contents(folder: Path) -> dict[Path, object]:
    return {path: path.is_file() and (path.read_bytes(), path.stat().st_mtime_ns) for path in folder.rglob("*")}


def exported(tmp_path: Path, *arguments: object) -> tuple[str, int]:
    found = lmres("export", *arguments, "--to", tmp_path / "out", "--overwrite")
    return found["run_id"], found["step"]


def test_steps_are_listed_as_a_new_job_tries_them(tmp_path, state, capsys):
    ck = tmp_path / "ck"
    kit.save_all(ck, state, state, step=90)  # of a start of the training that was given up
    later = {"origin": 2, "history": 2}
    kit.save_all(ck, state, state, step=10, trust="verified", **later)
    (kit.save_all(ck, state, state, step=15, **later) / layout.BANNED).touch()
    kit.save_all(ck, state, state, step=20, finite=False, **later)
    kit.save(ck, state, ranks=2, step=30, **later)
    before = contents(ck)
    rows = [(s["step"], s["missing_ranks"], s["default"], s["verified"]) for s in lmres("list", ck)["steps"]]
    assert rows == [
        (30, [1], False, False),
        (20, [], False, False),
        (10, [], True, True),
        (90, [], False, False),
        (15, [], False, False),
    ]
    assert main(["checkpoints", "list", str(ck)]) == 0
    assert [line.split()[1] for line in capsys.readouterr().out.splitlines()[1:]] == ["30", "20", "10", "90", "15"]
    assert [[s["default"] for s in lmres("list", ck, "--step", n)["steps"]] for n in (10, 90)] == [[True], [False]]
    assert lmres("verify", ck)["ok"]
    assert not lmres("verify", ck, "--step", 30, code=1)["ok"]
    found = lmres("export", ck, "--to", tmp_path / "newest")
    assert (found["step"], len(found["notes"])) == (10, 2)
    assert [exported(tmp_path, ck, "--step", step)[1] for step in (20, 90)] == [20, 90]
    assert "rank 1" in lmres("export", ck, "--step", 30, "--to", tmp_path / "no", code=64)["error"]
    assert "90, 30" in lmres("export", ck, "--step", 7, "--to", tmp_path / "no", code=64)["error"]
    assert contents(ck) == before


@pytest.mark.parametrize("newest", [5, 6], ids=["at the same step", "at different steps"])
def test_runs_are_no_replicas_by_their_names(tmp_path, state, newest):
    ck = tmp_path / "ck"
    for run in ("lr0.1", "lr0.3"):
        kit.save(ck, state, run=run, step=1)
    kit.save(ck, TrainingState(roots=(nn.Linear(2, 2),)), run="lr0.1", step=5)
    kit.save(ck, state, run="lr0.3", step=newest)
    error = lmres("export", ck, "--to", tmp_path / "no", code=64)["error"]
    assert "'lr0.1', 'lr0.3'" in error and "--rdzv-id lr0 " in error and not (tmp_path / "no").exists()
    assert exported(tmp_path, ck, "--rdzv-id", "lr0.3") == ("lr0.3", newest)
    assert lmres("export", ck, "--rdzv-id", "lr0", "--to", tmp_path / "any")["step"] == newest


def test_a_run_is_chosen_by_its_id_or_its_folder(tmp_path, state):
    ck = tmp_path / "ck"
    kit.save(ck, state, run="job.0", step=4)
    kit.save(ck, state, run="job.1", step=6)
    kit.save(ck, state, run="job.1", step=4)
    (ck / "lost+found").mkdir()
    assert exported(tmp_path, ck) == ("job.1", 6)
    older, _ = (kit.save(ck, state, run="other/1", step=step) for step in (1, 2))
    assert "--rdzv-id" in lmres("export", ck, "--to", tmp_path / "no", code=64)["error"]
    assert "job.0" in lmres("list", ck, "--rdzv-id", "jo", code=64)["error"]
    assert exported(tmp_path, ck, "--rdzv-id", "job") == ("job.1", 6)
    assert exported(tmp_path, ck, "--rdzv-id", "job.0") == ("job.0", 4)
    assert exported(tmp_path, older.parent) == ("other/1", 2)
    assert exported(tmp_path, older) == ("other/1", 1)
    assert exported(tmp_path, shutil.copytree(older, tmp_path / "a copy")) == ("other/1", 1)
    lmres("export", ck, "--rdzv-id", "job", "--to", older.parent / "out", code=64)


def test_no_folder_and_an_empty_one(tmp_path):
    for action in ("list", "verify"):
        lmres(action, tmp_path / "absent", code=64)
    assert lmres("list", tmp_path)["steps"] == []
    assert "--rdzv-id selects" in lmres("verify", tmp_path, code=1)["notes"][0]
    assert "--rdzv-id selects" in lmres("export", tmp_path, "--to", tmp_path / "out", code=64)["error"]
    assert contents(tmp_path) == {}


def test_a_name_for_torch_load_is_refused(tmp_path, state):
    kit.save(tmp_path / "ck", state)
    assert "torch.load" in lmres("export", tmp_path / "ck", "--to", tmp_path / "model.pt", code=64)["error"]
    assert not (tmp_path / "model.pt").exists()


HARMS = {
    "a bit of a weight": ("rank-000000.safetensors", lambda path: flip_bit(path, -1)),
    "a bit of the header": ("rank-000000.safetensors", lambda path: flip_bit(path, 20)),
    "a bit of an own part": ("rank-000001.own", lambda path: flip_bit(path, -1)),
    "a bit of a manifest": ("rank-000001.json", lambda path: flip_bit(path, 100)),
    "the manifest of another rank": ("rank-000001.json", lambda p: shutil.copy(p.with_name("rank-000000.json"), p)),
    "a short file": ("rank-000000.safetensors", lambda path: path.write_bytes(path.read_bytes()[:-1])),
    "a missing file": ("rank-000001.own", Path.unlink),
}


@pytest.mark.parametrize("harm", HARMS)
def test_verify_names_each_damaged_file(tmp_path, state, harm, capsys):
    name, do = HARMS[harm]
    for step in (3, 2, 1):
        folder = kit.save(tmp_path, state, ranks=2, step=step)
        kit.save(tmp_path, state, rank=1, ranks=2, step=step, has=("own",))
        if step > 1:
            do(folder / name)
    found = [[Path(each["file"]).name for each in s["damaged"]] for s in lmres("verify", tmp_path, code=1)["steps"]]
    assert found == [[name], [name], []]
    assert main(["checkpoints", "verify", str(tmp_path)]) == 1
    assert capsys.readouterr().out.count(name) == 2
    assert lmres("verify", folder)["ok"]


@pytest.mark.parametrize("form", ["safetensors", "dcp"])
@pytest.mark.parametrize("at", [3, 20, 200, -1], ids=["length", "header", "names", "last byte"])
def test_a_damaged_step_is_not_exported(tmp_path, state, form, at):
    flip_bit(kit.save(tmp_path / "ck", state) / "rank-000000.safetensors", at)
    before = contents(tmp_path)
    lmres("export", tmp_path / "ck", "--to", tmp_path / "new" / "out", "--format", form, code=75)
    assert contents(tmp_path) == before


def test_a_manifest_that_is_being_written_is_no_damage(tmp_path, state):
    kit.save(tmp_path, state, step=1)
    folder = kit.save(tmp_path, state, step=2)
    (folder / "rank-000000.json").write_text("{")
    (folder / f"{layout.DRAFT_PREFIX}rank-000000.json.1234").touch()
    assert [(s["run_id"], s["complete"]) for s in lmres("verify", tmp_path)["steps"]] == [("run", False), ("run", True)]


def test_list_and_verify_do_not_import_torch(tmp_path):
    code = (
        "import sys; from lmres.cli.main import main; "
        "codes = [main(['checkpoints', action, sys.argv[1]]) for action in ('list', 'verify')]; "
        "sys.exit(any(codes) or 'torch' in sys.modules)"
    )
    subprocess.run([sys.executable, "-c", code, stored.unpack("f634b89", tmp_path) / "durable"], check=True, timeout=60)


def rolled_back(capsys, *arguments: object, code: int = 0) -> str:
    assert main(["rollback", *map(str, arguments)]) == code
    return " ".join("".join(capsys.readouterr()).split())


def next_steps(ck: Path) -> list[int]:
    return [step["step"] for step in lmres("list", ck)["steps"] if step["default"]]


def test_a_rollback_between_jobs_changes_the_next_step_and_can_be_undone(tmp_path, state, capsys):
    ck = tmp_path / "ck"
    kit.save_all(ck, state, state, step=5)  # of an earlier lineage
    folders = [kit.save_all(ck, state, state, step=step, origin=2, history=2) for step in (10, 20, 30)]
    kit.save(ck, state, ranks=2, step=40, origin=2, history=2)
    before = contents(ck)
    assert "rank 1" in rolled_back(capsys, 40, "--checkpoints", ck, code=64)
    assert "40, 30, 20" in rolled_back(capsys, 7, "--checkpoints", ck, code=64)
    assert contents(ck) == before

    assert "Step 30 is set aside" in rolled_back(capsys, 10, "--checkpoints", ck, "--skip", 3)
    assert next_steps(ck) == [10] and (folders[0].parent / "skipped-11-13").exists()
    for step in (30, 5, 20):
        rolled_back(capsys, step, "--checkpoints", ck)
        assert next_steps(ck) == [step]
    assert lmres("verify", ck)["ok"]


def test_a_rollback_between_jobs_takes_all_replicas_back(tmp_path, state, capsys):
    ck = tmp_path / "ck"
    for run_id, steps in (("job.0", (10, 20, 30)), ("job.1", (10, 30)), ("other", (20, 30))):
        for step in steps:
            kit.save_all(ck, state, step=step, run=run_id)
    assert "choose one" in rolled_back(capsys, 20, "--checkpoints", ck, code=64)
    rolled_back(capsys, 20, "--checkpoints", ck, "--rdzv-id", "job")
    assert next_steps(ck) == [20, 10, 30]
