"""Only a checkpoint that is certainly incomplete is moved."""

from lmres.rendezvous.agent.user_checkpoints import move_torn


def made(folder, *names):
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(b"" if name.endswith("empty.pt") else b"whole")


def test_the_folder_of_a_run_stays(tmp_path):
    made(tmp_path, "runs/bs32_epochs10/empty.pt", "runs/bs32_epochs10/best.pt", "runs/bs32_epochs20/log")
    names = ("runs/bs32_epochs20/best.pt", "runs/bs32_epochs10/empty.pt")
    assert len(move_torn(str(tmp_path / name) for name in names)) == 1
    assert (tmp_path / "runs/bs32_epochs10/best.pt").exists() and (tmp_path / "runs/bs32_epochs20/log").exists()


def test_only_the_newest_step_is_torn_by_a_missing_file(tmp_path):
    made(tmp_path, "out/step_8/model.pt", "out/step_9/model.pt", "out/step_9/optim.pt", "out/step_10/model.pt")
    move_torn(str(tmp_path / f"out/step_{step}/optim.pt") for step in (8, 9, 10))
    assert sorted(each.name for each in (tmp_path / "out").iterdir()) == ["step_8", "step_9"]
