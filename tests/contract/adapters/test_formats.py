"""A program continues from the files that each release has written (``tests/stored``). All are forks of one process.

``tests/stories`` and ``tests/e2e/checkpoints/test_formats.py`` do the same under real agents, for some of them.
"""

import functools

import pytest

from lmres.gemini.files import layout
from lmres.gemini.protocol.inventory import PART_NAMES
from tests.stored import kit
from tests.stored.make import RANKS, RUN_ID, STEP

LATER = STEP + 5


def read_images(files, images):
    """Read the stored state as a vault does, and put it where the nursery looks for it."""
    images.mkdir()
    scanned = layout.scan(files / "durable", RUN_ID)
    assert not scanned.problems and {(each.step, each.rank) for each in scanned.copies} == {(STEP, 0), (STEP, 1)}
    for image in scanned.copies:
        for part in PART_NAMES:
            writer = next(each for each in scanned.copies if part in each.has and each.part(part) == image.part(part))
            data = bytearray(image.part(part).length)
            layout.read_part(files / "durable", RUN_ID, writer, part, memoryview(data))
            (images / f"{STEP}-{part}{image.rank}").write_bytes(data)


def last_words(life):
    assert set(life.codes) == {0}, (life.noted("failure"), life.err)
    return [files[f"final-{rank}"] for rank, files in enumerate(life.files)]


@pytest.fixture(scope="module")
def clean(nursery, tmp_path_factory):
    folder = tmp_path_factory.mktemp("clean")
    return last_words(nursery.life("clean", kit.PROGRAM, [], folder, ranks=RANKS, env={"FINAL_DIR": "."}))


@pytest.mark.parametrize("name", kit.NAMES)
@pytest.mark.parametrize(
    ("start", "ranks"), [pytest.param("own", RANKS, marks=pytest.mark.default), ("anew", RANKS), ("anew", RANKS + 1)]
)
def test_a_program_continues_from_the_files_of_each_release(nursery, clean, tmp_path, name, start, ranks):
    """``own``: it loads its own checkpoint first. The second resume is from a state of the present format."""
    files, images = kit.unpack(name, tmp_path), tmp_path / "images"
    read_images(files, images)
    env = {"FILES": str(files), "FINAL_DIR": "."}
    resume = functools.partial(nursery.life, "resume", kit.PROGRAM, [start], ranks=ranks, images=images, env=env)
    first = resume(tmp_path / "first", step=STEP, keep=[LATER])
    second = resume(tmp_path / "second", step=LATER)

    assert last_words(first) == last_words(second) and second.level == ("exact", "")
    assert [note[1] for note in first.noted("restored")] == [STEP] * ranks and not first.noted("off")
    if ranks != RANKS:
        assert first.level[0] == "state" and len({words.split()[0] for words in last_words(first)}) == 1
    elif name in kit.WITHOUT_LOOPS:
        assert (
            last_words(first) == clean
            and first.level[0] == "state"
            and "does not record the position in the training loop" in first.level[1]
        )
    else:
        assert last_words(first) == clean and first.level == ("exact", "")
