"""A state of format 4 has no record of loops. The program continues in the right one, or the state is refused."""

import re
import tarfile

import pytest

from tests.contract.resume_kit import Nursery
from tests.stored import loops

REFUSED = {"uncounted": "either of two loops", "unknown_library": "lacks the counters of the loop in unknown"}
PLAIN = [shape for shape in loops.STEPS if shape not in {*REFUSED, *loops.ENVIRONMENTS, "mapped"}]


class Shape:
    def __init__(self, nursery, name, folder):
        self._nursery, self._name, self._folder = nursery, name, folder
        self._images = loops.unpack(name, folder / "images")

    def live(self, mode, where, **given):
        given.setdefault("images", self._images)
        return self._nursery.life(mode, loops.PROGRAM, [self._name], self._folder / where, **given)

    def assert_continues(self):
        clean = self.live("clean", "clean")
        for step in loops.STEPS[self._name]:
            life = self.live("resume", f"from{step}", step=step)
            assert life.codes == [0], (step, life.noted("failure"), life.err)
            assert life.level[0] == "state" and "does not record the position in the training loop" in life.level[1]
            assert_ends_alike(life, clean)


def assert_ends_alike(life, clean):
    """Another processor than the one that wrote the state may round differently."""
    found, wanted = ([float(word) for word in each.last_words[0].split()[1:]] for each in (life, clean))
    assert found == pytest.approx(wanted, abs=1e-5)


@pytest.mark.parametrize("name", PLAIN)
def test_the_program_continues_in_the_loop_of_the_state(nursery, tmp_path, name):
    Shape(nursery, name, tmp_path).assert_continues()


@pytest.mark.parametrize("name", loops.ENVIRONMENTS)
def test_the_loop_of_a_library_continues(tmp_path, name):
    if not loops.python_of(name).exists():
        pytest.skip(f"needs the environment {loops.ENVIRONMENTS[name]}")
    nursery = Nursery(str(loops.python_of(name)), [name])
    try:
        Shape(nursery, name, tmp_path).assert_continues()
    finally:
        nursery.close()


@pytest.mark.parametrize("name", REFUSED)
def test_a_state_whose_place_is_unknown_is_refused_before_any_step(nursery, tmp_path, name):
    life = Shape(nursery, name, tmp_path).live("resume", "run", step=9)
    ((_, message, kind),) = life.noted("failure")
    assert kind == "StateMismatch" and REFUSED[name] in message
    assert "step" not in life.out[0] and life.files == [{}]


def test_steps_of_map_go_on_from_the_state_and_say_what_is_lost(nursery, tmp_path):
    life = Shape(nursery, "mapped", tmp_path).live("resume", "run", step=9)
    assert life.codes == [0] and [note[1] for note in life.noted("restored")] == [9]
    assert "steps run inside map()" in life.level[1] and "may run more steps" in life.level[1]


def test_the_file_of_an_earlier_phase_stays(nursery, tmp_path):
    (tmp_path / "run" / "r0").mkdir(parents=True)
    (tmp_path / "run" / "r0" / "head.pt").write_bytes(b"of the first phase")
    life = Shape(nursery, "own_optimizers", tmp_path).live("resume", "run", step=14)
    assert life.codes == [0] and life.files == [{"head.pt": b"of the first phase"}]
    assert "one iteration of the finished loop" in life.level[1]


def test_the_next_state_knows_the_loop_that_was_left(nursery, tmp_path):
    shape = Shape(nursery, "same_names", tmp_path)
    first = shape.live("resume", "first", step=9, keep=[13])
    second = shape.live("resume", "second", step=13)
    assert second.level == ("exact", "") and second.last_words == first.last_words
    assert second.out[0].count("step") == 20 - 13


def test_the_policy_exact_continues_and_claims_no_more_than_it_knows(nursery, tmp_path):
    life = Shape(nursery, "same_names", tmp_path).live("resume", "run", step=3, settings={"accept": "exact"})
    ((_, level, step, _, verified),) = life.noted("returned")
    assert (life.codes, level, step, verified) == ([0], "state", 3, "none")


def test_the_files_are_small_and_have_no_path():
    assert loops.ARCHIVE.stat().st_size < 100_000
    with tarfile.open(loops.ARCHIVE) as archive:
        for entry in archive:
            assert not re.findall(rb"(?<![\w/])(?:/[\w.-]{2,}){2,}", archive.extractfile(entry).read()), entry.name
