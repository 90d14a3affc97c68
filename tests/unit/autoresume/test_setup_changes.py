"""Distinguish a changed setting from other values that the setup computes differently after a restart."""

import math
import time
from typing import Any

import pytest
import torch

from lmres.adapters.capture.nested import MISSING
from lmres.adapters.schema.metadata import SetupMetadata
from lmres.adapters.variables import compare
from lmres.adapters.variables.difference import Description, VariableDifference
from lmres.autoresume.program import process
from lmres.autoresume.program.program_text import ProgramText
from lmres.autoresume.resume.choosing.loaded_step import infer_step_from_counters
from lmres.autoresume.resume.comparing.setup_changes import SetupChanges
from lmres.autoresume.snapshots.contents import numeric_cli_options
from tests.unit.autoresume.variables_kit import Program

THEN = {"MASTER_PORT": "4001", "host": "node-a", "LMRES_GENERATION": "0", "LMRES_RESUME_STEP": "0"}
NOW = {"MASTER_PORT": "4002", "host": "node-b", "LMRES_GENERATION": "1", "LMRES_RESUME_STEP": "40"}


def changes(*, typed: tuple[float, float] = (1, 1), before_load: Any = None, is_new_job: bool = True) -> SetupChanges:
    return SetupChanges(
        old_setup=SetupMetadata(life=THEN, numbers={"--number": typed[0]}),
        new_setup=SetupMetadata(life=NOW, numbers={"--number": typed[1]}),
        before_load=before_load,
        is_new_job=is_new_job,
    )


@pytest.mark.parametrize(
    ("path", "then", "now", "sort"),
    [
        ("rate", 0.1, 0.2, "setting"),
        ("schedule", "cosine", "step", "setting"),
        ("clips", False, True, "setting"),
        ("limit", None, 3, "setting"),
        ("seed", 1_700_000_000, 1_700_000_060, "setting"),
        ("data", Description.of_array("tensor", [3]), Description.of_array("tensor", [4]), "setting"),
        ("data", Description.of_array("tensor", [3]), MISSING, "setting"),
        ("port", 4001, 4002, "process"),
        ("port", 4001, 4003, "setting"),
        ("restarts", 0, 1, "process"),
        ("title", "on node-a", "on node-b", "process"),
        ("title", "on node-a", "at node-b", "setting"),
        ("max_tokens", 2e9, 3e9, "setting"),
        ("time_mask", 0.5, 0.25, "setting"),
        ("hook", Description.of_object("hook"), MISSING, "process"),
        ("out", "out/a", "out/b", "name"),
        ("out", ".", "other", "name"),
        ("run", "run-12:30", "run-12:45", "name"),
    ],
)
def test_each_difference_has_its_sort(path: str, then: Any, now: Any, sort: str) -> None:
    assert changes().classify(VariableDifference(path, then, now)) == sort


def test_readings_of_a_clock_and_addresses_belong_to_the_process() -> None:
    for value in (time.time(), time.time_ns(), int(time.time()), time.monotonic(), id(THEN)):
        assert changes().classify(VariableDifference("x", type(value)(7), value)) == "process"


@pytest.mark.parametrize(("arguments", "category"), [([], "process"), (["--width=355"], "setting")])
def test_a_small_pid_is_no_setting_unless_the_inputs_have_that_number(monkeypatch, arguments, category) -> None:
    monkeypatch.setattr("sys.argv", ["train.py", *arguments])
    edited_job = SetupChanges(
        old_setup=SetupMetadata(life={"pid": "345"}),
        new_setup=SetupMetadata(life={"pid": "355"}),
        before_load=None,
        is_new_job=True,
        new_inputs=ProgramText(),
    )
    assert edited_job.classify(VariableDifference("x", 345, 355)) == category


def test_a_value_of_a_library_is_a_setting_only_if_it_was_typed() -> None:
    found = VariableDifference("trainer.steps", 10, 20, is_user_code=False)
    assert (changes().classify(found), changes(typed=(10, 20)).classify(found)) == ("process", "setting")


def test_after_an_own_checkpoint_only_typed_numbers_are_settings() -> None:
    loaded = changes(typed=(10, 20), before_load=())
    assert [loaded.classify(VariableDifference("x", 0, now)) for now in (7, 20)] == ["loaded", "setting"]


def test_the_state_replaces_what_the_programs_checkpoint_has_given() -> None:
    assert not changes().is_from_user_checkpoint("start", 0, 30), "it has loaded none"
    same_job = changes(typed=(10, 20), before_load={("rate", 0.2)}, is_new_job=False)
    assert same_job.is_from_user_checkpoint("start", 0, 30) and same_job.is_from_user_checkpoint("start", 10, 30)
    for setting in [("rate", 0.1, 0.2), ("epochs", 10, 20), ("name", "a", "b"), ("rank", 0, 1)]:
        assert not same_job.is_from_user_checkpoint(*setting)
    new_job = changes(before_load=())
    assert new_job.is_from_user_checkpoint("best", math.inf, 0.5) and not new_job.is_from_user_checkpoint(
        "decay", 0.9, 0.5
    )


@pytest.mark.parametrize(("then", "now", "has_read"), [(0, 40, True), (1, 41, True), (0, 30, False)])
def test_a_program_that_holds_the_step_to_resume_at(then: int, now: int, has_read: bool) -> None:
    assert changes().has_read_resume_step([VariableDifference("start", then, now)]) is has_read


def test_only_the_numbers_of_the_command_line_are_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.argv", "train.py --lr 1e-3 --epochs=5 model.width=8 --token secret --clip inf".split())  # noqa: SIM905
    assert numeric_cli_options() == {"--lr": 0.001, "--epochs": 5, "model.width": 8}


def test_what_the_loop_has_set_in_its_process_is_carried_without_secrets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.environ", {"WARM_UP": "1"})
    monkeypatch.setattr("torch.backends.cudnn.benchmark", False)
    first = process.read_settings()
    monkeypatch.setattr("os.environ", {"PHASE": "2", "HF_TOKEN": "secret", "LD_PRELOAD": "a.so"})
    monkeypatch.setattr("torch.backends.cudnn.benchmark", True)
    changed = process.changed_since(first)
    assert changed == {"$PHASE": "2", "$WARM_UP": None, "cudnn.benchmark": True}
    monkeypatch.setattr("os.environ", environment := {"WARM_UP": "1"})
    process.apply_settings(changed | {"$LD_PRELOAD": "a.so", "$PYTHONPATH": "."})
    assert environment == {"PHASE": "2"}


@pytest.mark.parametrize(
    ("counters", "step"),
    [
        ([], None),
        ([(0, 10, 0)], None),  # the load has not changed it
        ([(0, 10, 6)], 0),
        ([(0, 10, 20)], 20),
        ([(0, 2, 5)], 11),  # epochs tell only that it is later
        ([(0, 2, 5), (0, 10, 6)], 0),
    ],
)
def test_the_programs_counters_tell_whether_its_checkpoint_is_newer(counters: list[Any], step: int | None) -> None:
    found = [VariableDifference("x", then, now, first, is_from_setup=False) for first, then, now in counters]
    assert infer_step_from_counters(found, 10) == step


def test_a_loaded_checkpoint_is_no_data() -> None:
    paths = ["saved['model']['module.0.weight']", "saved['optimizer']['state'][0]['exp_avg']", "rows['train']"]
    found = [
        VariableDifference(
            path, Description.of_array("tensor", [3], 1 << 60), Description.of_array("tensor", [3], 2 << 60)
        )
        for path in paths
    ]
    changes = SetupChanges(old_setup={}, new_setup={}, before_load=set(), is_new_job=True)
    assert [each.path for each in changes.data_changes(found, 0.0, ["0.weight"])] == ["rows['train']"]


def test_a_tensor_with_the_start_time_is_no_data() -> None:
    """Otherwise a rank on another host would seem to have other data there."""

    def set_up(began: float, mean: float) -> Program:
        return Program({"began": torch.tensor([began], dtype=torch.double), "mean": torch.tensor([mean]).double()})

    graph, baseline, _ = set_up(time.time() - 1e6, -1.5).capture()
    walk = set_up(time.time(), -2.5).set_up
    differences = list(compare.differences(graph, baseline, walk.graph))
    found = changes(is_new_job=False)
    found.find_measured(differences, walk)
    assert [diff.path for diff in found.select(differences, "setting")] == ["held['mean']"]
