"""The output of a restarted program is as complete as that of a clean run, also in a new place."""

import shutil
from pathlib import Path

import pytest

from tests.contract.resume_kit import Life, Nursery, Trial


def files(folder: Path) -> dict[str, bytes]:
    """Return the files. ``torch.save`` writes a random number into each, so only the names of those are compared."""
    found = {str(path.relative_to(folder)): path for path in folder.rglob("*")}
    return {name: path.read_bytes() if path.is_file() and path.suffix != ".pt" else b"" for name, path in found.items()}


class Job:
    """All ranks write to the same folders. A restart finds them as they were at a chosen step."""

    def __init__(self, nursery: Nursery, folder: Path, *parts: str, ranks: int = 1) -> None:
        self.root = folder / "record" / "r0"
        self._folder = folder
        self._trial = Trial(nursery, folder, "new_place.py", *parts, ranks=ranks)
        self.clean = self._trial.recorded(9, 12, env=self._env("first"))
        self.expected = files(self.root / "first")

    def _env(self, out: str) -> dict[str, str]:
        return {"OUT": str(self.root / out), "DATA": str(self.root / f"data-{out}"), "NOTE": out}

    def go_back(self, step: int) -> None:
        shutil.rmtree(self.root)
        shutil.copytree(self._folder / "images" / f"{step}-r0", self.root)

    def restart(self, step: int, out: str, keep: tuple[int, ...] = ()) -> Life:
        images = self._folder / "images"
        life = self._trial.live("resume", "record", step=step, images=images, keep=keep, env=self._env(out))
        assert life.codes == [0] * self._trial.ranks, (life.noted("failure"), life.err)
        assert life.last_words == self.clean.last_words
        return life

    def assert_complete(self, out: str) -> None:
        expected = {**self.expected, "settings": out.encode()} if "settings" in self.expected else self.expected
        assert files(self.root / out) == expected


@pytest.mark.parametrize(("parts", "ranks"), [((), 1), ((), 2), (("late",), 1)])
def test_a_new_folder_gets_the_earlier_output(nursery: Nursery, tmp_path: Path, parts: tuple[str], ranks: int) -> None:
    job = Job(nursery, tmp_path, *parts, ranks=ranks)
    job.go_back(9)
    before = files(job.root / "first")
    job.restart(9, "second")
    job.assert_complete("second")
    deleted = {name for name in before if name.startswith("checkpoints/") and name not in job.expected}
    remaining = files(job.root / "first")
    assert remaining.items() <= before.items() and before.keys() - remaining.keys() <= deleted
    assert list(files(job.root / "data-second")) == ["input-data-second"]


def test_several_restarts_in_a_row(nursery: Nursery, tmp_path: Path) -> None:
    job = Job(nursery, tmp_path)
    job.go_back(9)
    job.restart(9, "second", keep=(13,))
    job.go_back(13)
    shutil.rmtree(job.root / "first")
    job.restart(13, "third")
    job.assert_complete("third")


def test_lost_steps_have_added_and_removed_files(nursery: Nursery, tmp_path: Path) -> None:
    job = Job(nursery, tmp_path)
    job.go_back(12)
    job.restart(9, "second", keep=(10,))
    assert files(job.root / "second").keys() == job.expected.keys()
    at_step_10 = files(tmp_path / "images" / "10-r0" / "second" / "checkpoints")
    assert {name.partition("/")[0] for name in at_step_10} == {"best.pt", "last.pt", "single-10.pt", "step-10"}
    assert set((job.root / "second" / "log.txt").read_bytes().split(b"\n")) == set(job.expected["log.txt"].split(b"\n"))


def test_lost_steps_are_repeated_in_the_same_folder(nursery: Nursery, tmp_path: Path) -> None:
    job = Job(nursery, tmp_path)
    job.go_back(12)
    job.restart(9, "first")
    assert files(job.root / "first").keys() == job.expected.keys()


def test_files_that_are_named_by_a_variable(nursery: Nursery, tmp_path: Path) -> None:
    trial = Trial(nursery, tmp_path, "new_names.py")
    first = trial.recorded(9, env={"STAMP": "120000"})
    second = trial.resumed(9, env={"STAMP": "120500"})
    assert second.codes == [0], second.err
    assert second.last_words == first.last_words
    assert second.files[0]["log-120500.txt"] == first.files[0]["log-120000.txt"]
    assert second.files[0]["best-120500.pt"] == first.files[0]["best-120000.pt"]


@pytest.mark.parametrize("name", ["step-{}/state", "step-{}/model/state", "state-{}"])
@pytest.mark.parametrize("step", [3, 7])
def test_a_wrong_position_forges_no_checkpoint(nursery: Nursery, tmp_path: Path, name: str, step: int) -> None:
    trial = Trial(nursery, tmp_path, "hidden_position.py", name)
    trial.recorded(step, env={"BEGIN": "0"})
    second = trial.resumed(step, env={"BEGIN": "70"})
    assert second.codes == [0], second.err
    written = {path: data for path, data in second.files[0].items() if data != b"(folder)"}
    numbers = [*range(2, step + 1, 2), *range(71 + step, 81, 2)]
    assert written == {"out/" + name.format(number): str(number).encode() for number in numbers}
