"""Programs that refuse their old output folder, or take a new one at each start, recover without wasted work."""

from tests.e2e.kit.prefixed import Shell

PROGRAM = """
import glob, os, select, shutil, signal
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


def test_a_refusal_that_the_source_does_not_show_costs_one_attempt_once(tmp_path):
    setup = "out = 'out'\nis_taken = os.path.exists(out)\nif is_taken: raise FileExistsError\nos.mkdir(out)"
    with Shell(tmp_path / "run", is_forked=True) as shell:
        first, second = run(shell, setup, (8, 45))
        assert (first["generation"], second["generation"]) == (3, 4)
        assert "SIGKILL" in first["cause"] and "SIGKILL" in second["cause"]


def test_checkpoints_reach_a_new_folder_as_links_within_the_limit_of_the_program(tmp_path):
    setup = "out = f'output/run{len(glob.glob(\"output/*\"))}'\nos.makedirs(out)"
    with Shell(tmp_path / "run", is_forked=True) as shell:
        run(shell, setup, (28, 58))
        files = {str(path.relative_to(shell.folder / "output")): path for path in shell.folder.glob("output/*/*/*")}
        assert sorted(files) == ["run1/step50/model.pt", "run2/step50/model.pt", "run2/step60/model.pt"]
        assert files["run1/step50/model.pt"].samefile(files["run2/step50/model.pt"])
