"""The oracle notices each planted difference, and accepts only what repeated steps may do."""

import shutil
from pathlib import Path

import pytest
import torch

from tests.generated import oracle
from tests.generated.choices import AXES, draw
from tests.generated.snippets import OUTPUTS
from tests.generated.source import source_of

LINES = [
    "[0] step 1 loss 0.5 samples [1, 2]",
    "[1] step 1 loss 0.7 samples [3, 4]",
    "[0] step 2 loss 0.4 samples [5, 6]",
]
DONE = "[0] done after 2 steps: weights 0123"
LOG = "\n".join([*LINES, DONE, ""])


def outputs(folder, name="out"):
    out = folder / name
    (out / "empty").mkdir(parents=True)
    torch.save({"weight": torch.ones(3), "step": 2}, out / "model.pt")
    (out / "eval.json").write_text("{}\n")
    (out / "train.log").write_text("a\nb\nc\n")
    return out


def observe(folder, log=LOG):
    return oracle.Observed(log, oracle.read_folder(folder))


@pytest.fixture
def clean(tmp_path):
    outputs(tmp_path / "clean")
    return observe(tmp_path / "clean")


PLANTED = {
    "out/model.pt: `weight`": lambda out: torch.save({"weight": torch.ones(3) + 1e-7, "step": 2}, out / "model.pt"),
    "out/eval.json: it repeats": lambda out: (out / "eval.json").write_text("{}\n{}\n"),
    "out/empty: it is missing": lambda out: (out / "empty").rmdir(),
    "out/train.log.before-restart-1: a run without": lambda out: (out / "train.log.before-restart-1").touch(),
    "out/train.log: it has the additional line": lambda out: (out / "train.log").write_text("a\nb\nbb\nc\n"),
}
"""``tests/unit/rehearsal`` plants more. Most of these would pass a rehearsal, which does not know the program."""


@pytest.mark.parametrize("expected", PLANTED)
def test_a_planted_difference_of_a_file_is_named(tmp_path, clean, expected):
    PLANTED[expected](outputs(tmp_path / "work"))
    (found,) = oracle.differences(clean, observe(tmp_path / "work"))
    assert found.startswith(expected)


@pytest.mark.parametrize(
    "log",
    [
        LOG.replace("0123", "0124"),
        LOG.replace("[5, 6]", "[5, 7]"),
        LOG.replace("0.7", "0.8"),
        LOG.replace(LINES[0], ""),
        LOG.replace(LINES[1], ""),
        LOG.replace(DONE, ""),
        f"{LINES[0].replace('0.5', '0.6')}\n{LOG}",
    ],
)
def test_a_planted_difference_of_the_output_is_named(clean, log):
    (found,) = oracle.differences(clean, oracle.Observed(log, clean.files))
    assert found.startswith("output of rank")


def test_repeated_lines_and_the_messages_of_lmres_are_no_difference(tmp_path, clean):
    out = outputs(tmp_path / "work")
    (out / "train.log").write_text("a\nb\nb\nc\n")
    (tmp_path / "work" / oracle.SET_ASIDE / "run").mkdir(parents=True)
    log = "\n".join([*LINES, "[lmres 12:00:00] recovered", LOG])
    assert oracle.differences(clean, observe(tmp_path / "work", log)) == []


def test_the_newest_of_numbered_folders_must_have_everything(tmp_path):
    outputs(tmp_path / "clean", "runs/exp00")
    first = outputs(tmp_path / "work", "runs/exp00")
    second = shutil.copytree(first, first.with_name("exp01"), symlinks=True)
    assert oracle.differences(observe(tmp_path / "clean"), observe(tmp_path / "work")) == []
    (second / "eval.json").unlink()
    (found,) = oracle.differences(observe(tmp_path / "clean"), observe(tmp_path / "work"))
    assert found.endswith("eval.json: it is missing")


@pytest.mark.parametrize(
    ("planted", "expected"),
    [
        ({"saved": None}, "without a complete state"),
        ({"reason": ""}, "did not say why"),
        ({"log": LINES[0]}, "did not say that its state is in saved"),
        ({"log": f"{LINES[0].replace('0.5', '0.6')}\nthe state is in saved"}, "a step that is not in the clean run"),
        (
            {"lost_files": ["out/model.pt"], "saved": (10, Path("saved")), "log": "it is in saved"},
            "out/model.pt: missing",
        ),
    ],
)
def test_a_stop_needs_its_state_its_reason_and_its_files(clean, planted, expected):
    log = f"{LINES[0]}\n{LINES[2].replace('0.4', '0.9')}\nthe state is in saved"  # step 2 was discarded
    stop = {"log": log, "saved": (1, Path("saved")), "reason": "the state is incomplete", "lost_files": ["out/a.tmp"]}
    assert oracle.problems_of_stop(clean, **stop) == []
    assert oracle.problems_of_stop(clean, **(stop | {"lost_files": ["out/model.pt"]})) == []  # a lost step began it
    (found,) = oracle.problems_of_stop(clean, **(stop | planted))
    assert expected in found


def test_seeds_give_valid_programs_with_every_choice():
    programs = [draw(seed) for seed in range(1500)]
    for program in programs[:60]:
        compile(source_of(program), f"seed {program.seed}", "exec")
    for axis, choices in AXES.items():
        assert {program[axis] for program in programs} == {name for name, weight in choices.items() if weight}
    assert {name for program in programs for name in program.outputs} == set(OUTPUTS)
