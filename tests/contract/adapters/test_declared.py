"""``workers.resume: declared``: what is restored when, and snapshots that move between the modes."""

import pytest

from tests.contract.resume_kit import Nursery, Trial

DECLARED = {"resume": "declared"}


@pytest.fixture
def trainer(nursery: Nursery, tmp_path):
    return lambda *arguments, ranks=1: Trial(
        nursery, tmp_path, "declared.py", *arguments, ranks=ranks, env={"KIT_SESSION": "1"}
    )


def resumed_well(trial, step, **given):
    life = trial.resumed(step, **given)
    assert life.codes == [0] * trial.ranks, (life.noted("failure"), life.err)
    return life


@pytest.mark.parametrize("data", ["loader", "stream", "global", "generator"])
def test_the_first_batch_after_a_resume_is_the_right_one(trainer, data):
    """The loader's epochs have five batches, so step 10 ends one."""
    trainer(data).is_exact(7, 10, **DECLARED)


@pytest.mark.parametrize("wrapper", ["ddp", "fsdp"])
def test_several_ranks_resume_exactly(trainer, wrapper):
    trainer("loader", wrapper, ranks=2).is_exact(7, **DECLARED)


def test_unregistered_data_is_rejected_and_told_what_to_do(trainer):
    trial = trainer("unregistered")
    trial.recorded(7, 9, **DECLARED)
    ((_, message, error),) = trial.resumed(7, later=9, **DECLARED).noted("failure")
    assert error == "Incomplete" and "session.add_state" in message


def test_a_wrong_batch_is_noticed_without_a_repeated_step(trainer):
    trial = trainer("unregistered")
    trial.recorded(7, **DECLARED)
    level, reason = resumed_well(trial, 7, settings={"accept": "any"}, **DECLARED).level
    assert level == "state" and "the batch of step 8 differs" in reason


def test_a_program_that_ignores_its_step_is_told_and_does_not_train(trainer):
    trial = trainer("stream", "ignores")
    assert "has not read LMRES_RESUME_STEP" in trial.recorded(7, **DECLARED).noted("unsought")[0][1]
    life = trial.resumed(7, **DECLARED)
    ((_, message, error),) = life.noted("failure")
    assert error == "StateMismatch" and "would train its first 7 steps a second time" in message
    assert "step" not in life.out[0]


@pytest.mark.parametrize("wrapper", ["ddp", "fsdp"])
def test_a_finished_training_has_its_weights_after_an_empty_loop_and_can_be_extended(trainer, wrapper):
    trial = trainer("loader", wrapper, ranks=2)
    recorded = trial.recorded(20, **DECLARED)
    assert recorded.noted("loop_ended") == [["loop_ended", 20]] * 2
    assert resumed_well(trial, 20, **DECLARED).last_words == recorded.last_words

    longer = ("loader", wrapper, "24")
    extended = trial.live("resume", "extended", step=20, images=trial.images, arguments=longer, **DECLARED)
    assert extended.out[0].startswith("step 21 "), extended.err
    assert extended.last_words == trial.live("clean", "clean", arguments=longer).last_words


@pytest.mark.parametrize(("argument", "code"), [("fails", 2), ("halves", 0)])
def test_no_final_snapshot_follows_an_error_or_a_change_of_the_weights(trainer, argument, code):
    trial = trainer("stream", argument)
    life = trial.live("record", "record", **DECLARED)
    assert life.codes == [code] and life.noted("captured")[-1][1] == 19 and not life.noted("loop_ended")


def test_a_new_setting_of_the_optimizer_is_named(trainer):
    trial = trainer("stream")
    trial.recorded(7, **DECLARED)
    level, reason = resumed_well(trial, 7, env={"RATE": "0.5"}, **DECLARED).level
    assert level == "state" and "lr of optimizer 0 was 0.01, is 0.5" in reason


def test_an_update_names_a_setting_that_has_not_taken_effect(trainer):
    trial = trainer("stream")
    trial.recorded(7, **DECLARED)
    life = resumed_well(trial, 7, env={"RATE": "0.5"}, settings={"trial_until_step": 12}, **DECLARED)
    ((_, applied, overridden, not_restored),) = life.noted("updated")
    assert not applied and not not_restored and "lr of optimizer 0 was 0.01, is 0.5" in overridden[0]


@pytest.mark.parametrize("may_lose_state", [False, True])
def test_an_update_that_loses_state_needs_permission(trainer, may_lose_state):
    trial = trainer("stream")
    trial.recorded(7, **DECLARED)
    settings = {"trial_until_step": 12, "may_lose_state": may_lose_state}
    life = trial.resumed(7, env={"OPTIMIZER": "RMSprop"}, settings=settings, **DECLARED)
    if may_lose_state:
        assert life.codes == [0] and "optimizer 0" in life.noted("updated")[0][3][0]
    else:
        ((_, message, kind),) = life.noted("failure")
        assert kind == "UpdateDiffers" and "--allow-state-loss" in message and "step 8" not in life.out[0]


@pytest.mark.parametrize(("old", "new"), [("auto", "declared"), ("declared", "auto")])
def test_a_snapshot_moves_between_the_modes(trainer, old, new):
    trial = trainer("stream", "ddp", ranks=2)
    recorded = trial.recorded(7, resume=old)
    life = resumed_well(trial, 7, resume=new)
    assert life.level[0] in ("exact", "state") and life.out[0].startswith("step 8 ")
    assert life.last_words == recorded.last_words


def test_a_sharded_state_continues_on_more_ranks(trainer):
    trial = trainer("generator", "fsdp", ranks=2)
    trial.recorded(7, **DECLARED)
    trial.ranks = 3
    life = trial.live("resume", "more", step=7, images=trial.images, **DECLARED)
    assert life.codes == [0] * 3, (life.noted("failure"), life.err)
    assert life.level[0] == "state" and all(out.startswith("step 8 ") for out in life.out)
    assert len({out.splitlines()[0] for out in life.out}) == 3, "two ranks have drawn the same batch"
