"""Programs that refuse their old output folder, or take a new one at each start, recover without wasted work."""

import pytest

from tests.e2e.kit.prefixed import Shell

PROGRAM = """
import glob, os, select, shutil, signal, sys
import torch

SETUP
torch.manual_seed(0)
model = torch.nn.Linear(8, 8)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
for step in range(1, 61):
    model(torch.ones(8)).sum().backward()
    optimizer.step()
    if step % 10 == 0:
        os.makedirs(f"{out}/step{step}")
        torch.save(model.state_dict(), f"{out}/step{step}/model.pt")
        for old in sorted(glob.glob(f"{out}/step*"))[:-2]:
            shutil.rmtree(old)
    select.select([], [], [], 0.05)
    if step in KILLS and not os.path.exists(f"killed{step}"):
        os.close(os.open(f"killed{step}", os.O_CREAT))
        select.select([], [], [], 1)
        os.kill(os.getpid(), signal.SIGKILL)
"""


def run(shell, setup, kills):
    (shell.folder / "train.py").write_text(PROGRAM.replace("SETUP", setup).replace("KILLS", str(kills)))
    (shell.folder / "policy.yaml").write_text("schema_version: 1\ncheckpoint: {interval_steps: 1}\n")
    assert shell.run("lmres run --policy policy.yaml -- torchrun train.py") == [0]
    recoveries = shell.events("recovery_completed")
    assert [each["level"] for each in recoveries] == ["exact", "exact"]
    return recoveries


@pytest.mark.parametrize("refusal", ["raise FileExistsError", "sys.exit('it exists')", "sys.exit(0)"])
def test_a_refusal_costs_one_attempt_once(tmp_path, refusal):
    setup = f"out = 'out'\nis_taken = os.path.exists(out)\nif is_taken: {refusal}\nos.mkdir(out)"
    with Shell(tmp_path / "run", is_forked=True) as shell:
        first, second = run(shell, setup, (8, 45))
        assert (first["generation"], second["generation"]) == (3, 4)
        assert "SIGKILL" in first["cause"] and "SIGKILL" in second["cause"]


def test_a_setup_that_needs_its_earlier_work_gets_it_back_at_the_next_attempt(tmp_path):
    """The first setup cannot be repeated, because it consumes a file. The program also refuses its checkpoints."""
    setup = """
if not os.path.exists('data'):
    os.rename('download', 'data')
out = 'out'
assert not glob.glob('out/step*')
"""
    with Shell(tmp_path / "run", is_forked=True) as shell:
        (shell.folder / "download").touch()
        first, second = run(shell, setup, (18, 45))
        assert (first["generation"], second["generation"]) == (4, 5)


def test_a_worker_that_dies_in_its_setup_leaves_nothing_that_ends_the_run(tmp_path):
    setup = "out = 'out'\nos.mkdir(out)\nif os.environ['LMRES_GENERATION'] == '1': os.kill(os.getpid(), 9)"
    with Shell(tmp_path / "run", is_forked=True) as shell:
        (shell.folder / "train.py").write_text(PROGRAM.replace("SETUP", setup).replace("KILLS", "()"))
        assert shell.run("lmres run -- torchrun --max-restarts=2 train.py") == [0]
        assert (shell.folder / "out/step60/model.pt").exists()


def test_checkpoints_reach_a_new_folder_as_links_within_the_limit_of_the_program(tmp_path):
    setup = "out = f'output/run{len(glob.glob(\"output/*\"))}'\nos.makedirs(out)"
    with Shell(tmp_path / "run", is_forked=True) as shell:
        run(shell, setup, (28, 58))
        files = {str(path.relative_to(shell.folder / "output")): path for path in shell.folder.glob("output/*/*/*")}
        assert sorted(files) == ["run1/step50/model.pt", "run2/step50/model.pt", "run2/step60/model.pt"]
        assert files["run1/step50/model.pt"].samefile(files["run2/step50/model.pt"])
