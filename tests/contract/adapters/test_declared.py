"""``Session.restore`` and ``Session.end_step``, under both values of ``workers.resume`` and after ``lmres.enable``."""

import json
import re
import shutil
import tarfile
from collections import Counter
from pathlib import Path

import pytest

from tests.contract.resume_kit import Life, Nursery, Trial
from tests.e2e.kit.frameworks import PYTHON

DECLARED = {"resume": "declared"}
RARE = {"settings": {"interval_steps": 8}, **DECLARED}
both_modes = pytest.mark.parametrize("resume", ["declared", "auto"])


def trainers(nursery, folder):
    return lambda *arguments, ranks=1: Trial(
        nursery, folder, "declared.py", *arguments, ranks=ranks, env={"KIT_SESSION": "1"}
    )


@pytest.fixture
def trainer(nursery: Nursery, tmp_path):
    return trainers(nursery, tmp_path)


@pytest.fixture(scope="module")
def torchdata_nursery():
    nursery = Nursery(str(PYTHON), ["torchdata.stateful_dataloader"])
    yield nursery
    nursery.close()


@pytest.fixture
def torchdata_trainer(torchdata_nursery, tmp_path):
    return trainers(torchdata_nursery, tmp_path)


def succeeded(life: Life) -> Life:
    assert set(life.codes) == {0}, (life.noted("failure"), life.err)
    return life


def lines(life: Life, word: str) -> list[str]:
    return [line for out in life.out for line in out.splitlines() if line.startswith(f"{word} ")]


def failure(life: Life) -> tuple[str, str]:
    _, message, error = life.noted("failure")[0]
    return error, message


def resumes_exactly(trial: Trial, *steps: int, **given) -> None:
    clean, recorded = trial.clean(), trial.recorded(*steps, **given)
    assert recorded.out == clean.out and not recorded.noted("unsought"), recorded.noted("unsought")
    for step in steps:
        life = succeeded(trial.resumed(step, **given))
        assert life.level == ("exact", "")
        for out, whole in zip(life.out, clean.out, strict=True):
            assert out.startswith(f"start {step}\n") and whole.endswith(out.partition("\n")[2]), (out, whole)


# -- the position in the data ------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "data",
    [
        "torch",
        "torch+workers",
        "torch+noise",
        "torch+persistent",
        "shuffled",
        "own_shuffled",
        "stream",
        "global",
        "generator",
    ],
)
def test_a_resume_continues_with_the_right_batch_and_random_numbers(trainer, data):
    """Step 10 ends an epoch."""
    resumes_exactly(trainer(data, "24"), 7, 10, **DECLARED)


@pytest.mark.parametrize(
    "data",
    [
        "torchdata",
        "torchdata+workers",
        "torchdata+noise",
        "torchdata+persistent",
        "torchdata_plain",
        "torchdata_shuffled",
        "torchdata_own_shuffled",
    ],
)
def test_a_torchdata_loader_continues_too(torchdata_trainer, data):
    resumes_exactly(torchdata_trainer(data, "24"), 7, 10, **DECLARED)


@both_modes
@pytest.mark.parametrize("wrapper", ["ddp", "fsdp"])
def test_several_ranks_resume_exactly(trainer, wrapper, resume):
    resumes_exactly(trainer("torch", wrapper, ranks=2), 7, resume=resume)


def test_an_epoch_that_follows_from_the_step_begins_with_its_first_batch(trainer):
    trial = trainer("torch", "derives")
    recorded = trial.recorded(10, **DECLARED)
    losses = [line.split()[:4] for line in lines(succeeded(trial.resumed(10, **DECLARED)), "step")]
    assert losses == [line.split()[:4] for line in lines(recorded, "step")[10:]]


def test_an_unregistered_loader_is_noticed_by_its_batch(trainer):
    trial = trainer("torch", "no_data")
    trial.recorded(7, **DECLARED)
    error, message = failure(trial.resumed(7, **DECLARED))
    assert error == "Unproved" and "different batch" in message and "session.add_state" in message


@pytest.mark.parametrize("labels", ["1", "0"])
@pytest.mark.parametrize("kind", ["tensor", "listed"])
def test_a_new_host_with_other_data_is_rejected_although_its_first_batch_is_the_same(trainer, kind, labels):
    trial = trainer("stream", kind)
    trial.recorded(7, env={"LMRES_NODE_ID": "first"}, **DECLARED)
    life = trial.resumed(7, env={"LMRES_NODE_ID": "spare", "LABELS": labels}, **DECLARED)
    if labels == "1":
        assert succeeded(life).level == ("exact", "")
    else:
        assert failure(life)[0] == "OtherData" and "labels" in failure(life)[1]


# -- the program's own steps and checkpoints ---------------------------------------------------------------------------


@both_modes
def test_a_running_training_adopts_lmres(trainer, tmp_path, resume):
    trial = trainer("stream", "saves")
    clean = trial.clean()
    succeeded(trial.live("clean", "record", arguments=("stream", "saves", "5")))
    adopted = trial.recorded(12, resume=resume)
    assert adopted.noted("began") == [["began", 5]] and adopted.last_words == clean.last_words
    assert {note[1] for note in adopted.noted("captured")} <= set(range(6, 21))

    life = succeeded(trial.resumed(12, resume=resume))
    assert (lines(life, "start"), life.level[0], life.last_words) == (["start 12"], "exact", clean.last_words)


@both_modes
@pytest.mark.parametrize(("settings", "start"), [({}, 15), ({"distrusts_log": True}, 12), ({"reached_step": 16}, 12)])
def test_a_newer_checkpoint_is_kept_unless_the_run_has_saved_it(trainer, resume, settings, start):
    trial = trainer("stream", "saves", "ddp", ranks=2)
    recorded = trial.recorded(12, 16, resume=resume)
    life = succeeded(trial.resumed(12, files=16, resume=resume, settings=settings))
    assert lines(life, "start") == [f"start {start}"] * 2 and life.last_words == recorded.last_words
    assert (life.level[0] == "own_checkpoint") == (start == 15)


def test_ranks_with_different_checkpoints_all_get_the_snapshot(trainer):
    trial = trainer("stream", "saves", "ddp", ranks=2)
    recorded = trial.recorded(12, 16, **DECLARED)
    shutil.copy(trial.images / "16-r0" / "own0.pt", trial.images / "12-r0")
    life = succeeded(trial.resumed(12, **DECLARED))
    assert lines(life, "start") == ["start 12"] * 2 and life.last_words == recorded.last_words


@pytest.mark.parametrize("habits", ["skips", "twice announces", "top wide"])
def test_a_step_is_what_the_program_says(trainer, habits):
    resumes_exactly(trainer("stream", *habits.split()), 4, 10, **DECLARED)


def test_step_numbers_may_have_gaps(trainer):
    trial = trainer("stream", "strides")
    recorded = trial.recorded(6, settings={"interval_steps": 5}, **DECLARED)
    assert succeeded(trial.resumed(6, **DECLARED)).last_words == recorded.last_words


def test_a_rollback_skips_the_programs_step(trainer):
    skipping = trainer("stream", "skips").recorded(**DECLARED)
    life = trainer("stream").live("record", "skipped", settings={"skipped": [(3, 5)]}, **DECLARED)
    assert succeeded(life).last_words == skipping.last_words


@both_modes
@pytest.mark.parametrize("habits", ["no_restore", "no_end_step", "no_restore no_end_step", "lags", "twice"])
def test_a_missing_call_ends_the_program_at_once(trainer, habits, resume):
    life = trainer("stream", *habits.split()).live("record", "record", resume=resume)
    if (habits, resume) == ("no_restore no_end_step", "auto"):
        succeeded(life)
        return
    error, message = failure(life)
    assert error == "CallError" and "session.restore" in message and "session.end_step(step + 1)" in message
    assert len(lines(life, "step")) <= 1


# -- the last step -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "habits", ["top", "top wide", "swaps wide", "loads wide", "halves", "requests halves wide", "fsdp wide"]
)
def test_the_last_call_is_the_final_state_and_the_next_job_extends_it(trainer, habits):
    ranks = 2 if "fsdp" in habits else 1
    trial = trainer("torch", *habits.split(), ranks=ranks)
    recorded = trial.recorded(20, **RARE)
    assert recorded.noted("captured")[-1][1] == 20, recorded.err
    assert succeeded(trial.resumed(20, **RARE)).last_words == recorded.last_words

    longer = ("torch", *habits.split(), "26")
    extended = succeeded(trial.live("resume", "extended", step=20, images=trial.images, arguments=longer, **RARE))
    clean = trial.live("clean", "clean", arguments=longer)
    assert extended.last_words == clean.last_words and lines(extended, "saved") == lines(clean, "saved")[3:]


def test_large_weights_that_change_after_the_last_call_are_not_stored_as_its_state(trainer):
    life = trainer("stream", "halves", "wide").recorded(20, **RARE)
    assert life.noted("captured")[-1][1] == 16 and "session.checkpoint()" in life.err[0]


# -- forgotten state ---------------------------------------------------------------------------------------------------


@both_modes
@pytest.mark.parametrize(
    ("habit", "name"),
    [("no_average", "average"), ("no_best", "best['score']"), ("no_progress", "progress.tokens"), ("no_data", "data")],
)
def test_forgotten_state_is_named_and_no_resume_goes_without_it(trainer, habit, name, resume):
    trial = trainer("stream", "saves", habit)
    warning = trial.recorded(7, resume=resume).noted("unsought")[-1][1]
    names = json.loads(warning.partition("recovery.ignore: ")[2])
    assert set(names) - {"mean"} == {name}, warning
    error, message = failure(trial.resumed(7, resume=resume))
    assert error == "Incomplete" and name in message

    accepted = trial.live("resume", "any", step=7, images=trial.images, settings={"accept": "any"}, resume=resume)
    assert succeeded(accepted).level[0] == "state" and name in accepted.level[1]


def test_forgotten_state_that_the_policy_ignores_stops_no_resume(trainer):
    trial = trainer("stream", "saves", "no_progress")
    settings = {"ignore": ["progress", "mean"]}
    assert not any(reason for _, reason in trial.recorded(7, settings=settings).noted("unsought"))
    assert (
        succeeded(trial.live("resume", "ignored", step=7, images=trial.images, settings=settings)).level[0] == "exact"
    )


def test_the_first_snapshot_lists_what_is_protected(trainer):
    life = trainer("stream", "saves").recorded(**DECLARED)
    assert life.noted("armed")[0][2] == ["model", "optimizer", "rng", "data", "average", "progress", "best"]
    assert re.search(r"snapshots hold (model|net), optimizer, scheduler .* data, average, progress, best", life.err[0])
    assert not life.noted("unsought")


# -- another number of ranks -------------------------------------------------------------------------------------------


def continues_resized(trainer, data, old, new):
    """Train for four epochs, of which the first one and a half have the old number of ranks."""
    step = 15 // old
    trial = trainer(data, "ddp", "40", ranks=old)
    before = [line for line in lines(trial.recorded(step, **DECLARED), "step") if int(line.split()[1]) <= step]
    trial.ranks = new
    life = succeeded(trial.live("resume", "resized", step=step, images=trial.images, **DECLARED))
    uses = Counter((line.split()[5], sample) for line in before + lines(life, "step") for sample in line.split()[7:])
    counts = [uses[str(epoch), str(sample)] for epoch in range(4) for sample in range(40)]
    assert life.level[0] == "state" and min(counts) == 1 and sum(counts) - 160 < 4 * new, counts


@pytest.mark.parametrize(("old", "new"), [(1, 2), (2, 1)])
def test_a_distributed_sampler_continues_with_its_unused_samples(trainer, old, new):
    continues_resized(trainer, "torch", old, new)


@pytest.mark.parametrize(("old", "new"), [(1, 2), (2, 1)])
@pytest.mark.parametrize("data", ["torchdata", "torchdata+workers", "torchdata_plain"])
def test_a_torchdata_loader_continues_with_its_unused_samples(torchdata_trainer, data, old, new):
    continues_resized(torchdata_trainer, data, old, new)


@pytest.mark.parametrize(
    ("arguments", "old", "new", "error", "text"),
    [
        ("stream", 1, 2, "ReshardRefused", "'data' differs between the ranks"),
        ("stream", 2, 1, "ReshardRefused", "'data' differs between the ranks"),
        ("torch derives", 1, 2, "Incomplete", "middle of epoch 1"),
    ],
)
def test_data_that_cannot_be_converted_stops_the_resume(trainer, arguments, old, new, error, text):
    trial = trainer(*arguments.split(), "ddp", ranks=old)
    trial.recorded(15, **DECLARED)
    trial.ranks = new
    life = trial.live("resume", "resized", step=15, images=trial.images, **DECLARED)
    assert failure(life)[0] == error and text in failure(life)[1] and not lines(life, "step")


def test_a_sharded_state_continues_on_more_ranks(trainer):
    trial = trainer("generator", "fsdp", ranks=2)
    trial.recorded(7, **DECLARED)
    trial.ranks = 3
    life = succeeded(trial.live("resume", "more", step=7, images=trial.images, **DECLARED))
    first_steps = {line for line in lines(life, "step") if line.startswith("step 8 ")}
    assert life.level[0] == "state" and len(first_steps) == 3, "two ranks have drawn the same batch"


# -- changes of the program --------------------------------------------------------------------------------------------


def test_a_new_setting_of_the_optimizer_is_named(trainer):
    trial = trainer("stream")
    trial.recorded(7, **DECLARED)
    level, reason = succeeded(trial.resumed(7, env={"RATE": "0.5"}, **DECLARED)).level
    assert level == "state" and "lr of optimizer 0 was 0.01, is 0.5" in reason


def test_an_update_names_a_setting_that_has_not_taken_effect(trainer):
    trial = trainer("stream")
    trial.recorded(7, **DECLARED)
    life = succeeded(trial.resumed(7, env={"RATE": "0.5"}, settings={"trial_until_step": 12}, **DECLARED))
    ((_, applied, overridden, not_restored),) = life.noted("updated")
    assert not applied and not not_restored and "lr of optimizer 0 was 0.01, is 0.5" in overridden[0]


@pytest.mark.parametrize("may_lose_state", [False, True])
def test_an_update_that_loses_state_needs_permission(trainer, may_lose_state):
    trial = trainer("stream")
    trial.recorded(7, **DECLARED)
    settings = {"trial_until_step": 12, "may_lose_state": may_lose_state}
    life = trial.resumed(7, env={"OPTIMIZER": "RMSprop"}, settings=settings, **DECLARED)
    if may_lose_state:
        assert "optimizer 0" in succeeded(life).noted("updated")[0][3][0]
    else:
        assert failure(life)[0] == "UpdateDiffers" and "--allow-state-loss" in failure(life)[1]
        assert not lines(life, "step")


@both_modes
def test_a_program_that_has_gained_the_calls_continues_from_its_earlier_snapshot(trainer, resume):
    trial = trainer("generator", "ddp", ranks=2)
    recorded = trial.recorded(7, arguments=("generator", "ddp", "no_restore", "no_end_step"))
    life = succeeded(trial.resumed(7, resume=resume))
    assert lines(life, "start") == ["start 7"] * 2 and life.last_words == recorded.last_words


@both_modes
@pytest.mark.parametrize("step", [7, 10, 12])
def test_a_snapshot_of_release_0_10_continues(torchdata_nursery, tmp_path, step, resume):
    with tarfile.open(Path(__file__).parents[2] / "stored" / "declared" / "format-14.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    program = Path(__file__).parents[2] / "stored" / "programs" / "declared.py"
    trial = Trial(torchdata_nursery, tmp_path, str(program), env={"KIT_SESSION": "1"})
    life = succeeded(trial.live("resume", "resumed", step=step, images=trial.images, resume=resume))
    clean = trial.clean()
    assert lines(life, "step") == lines(clean, "step")[step:] and life.last_words == clean.last_words


@both_modes
@pytest.mark.parametrize("loader", ["shuffled", "generator", "sampler"])
def test_a_snapshot_of_release_0_11_continues_exactly(nursery, tmp_path, loader, resume):
    with tarfile.open(Path(__file__).parents[2] / "stored" / "declared" / "format-16.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    program = Path(__file__).parents[2] / "stored" / "programs" / "declared_loaders.py"
    trial = Trial(nursery, tmp_path / loader, str(program), loader, env={"KIT_SESSION": "1"})
    clean = trial.clean()
    for step in (7, 10):
        life = succeeded(trial.live("resume", f"resumed{step}", step=step, images=trial.images, resume=resume))
        assert lines(life, "step") == lines(clean, "step")[step:] and life.last_words == clean.last_words
        assert life.level == ("exact", "")


# -- without an agent --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("habits", ["torch", "torch top", "stream skips saves"])
def test_the_calls_work_after_enable(trainer, tmp_path, habits):
    trial = trainer(*habits.split())
    files = {"env": {"FILES": str(tmp_path / "files")}}
    succeeded(trial.live("clean", "jobs", arguments=(*habits.split(), "enable", "7"), **files))
    life = succeeded(trial.live("clean", "jobs", arguments=(*habits.split(), "enable"), **files))
    assert lines(life, "start") == ["start 0", "start 7"] and life.last_words == trial.clean().last_words
    assert "incomplete" not in life.err[0]


def test_a_newer_checkpoint_of_the_program_survives_enable(trainer, tmp_path):
    trial = trainer("stream", "saves")
    files = {"env": {"FILES": str(tmp_path / "files")}}
    succeeded(trial.live("clean", "jobs", arguments=("stream", "saves", "enable", "7"), **files))
    succeeded(trial.live("clean", "jobs", arguments=("stream", "saves", "15")))
    life = succeeded(trial.live("clean", "jobs", arguments=("stream", "saves", "enable"), **files))
    assert lines(life, "start")[-1] == "start 15" and life.last_words == trial.clean().last_words


@both_modes
@pytest.mark.parametrize("row", ["arrays", "tensors", "records"])
def test_a_registered_replay_buffer_is_restored(nursery: Nursery, tmp_path, row, resume):
    trial = Trial(nursery, tmp_path, "replay_buffer.py", row, "registered", env={"KIT_SESSION": "1"})
    resumes_exactly(trial, 3, 7, resume=resume)
