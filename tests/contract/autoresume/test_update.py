"""After an update, a program continues like one that makes the same change at that step, or says what it ignores."""

import shutil

import pytest

from tests.contract.resume_kit import PROGRAMS, Trial

STEP = 9
TRIAL = {"trial_until_step": STEP + 5}
SOURCE = (PROGRAMS / "updated.py").read_text()
SAVES = pytest.mark.parametrize("saves", [(), ("--saves",)], ids=["plain", "own checkpoint"])
GROUP = "optimizer.param_groups[0]"


def edited(source, *edits):
    for old, new in edits:
        assert source.count(old) == 1, old
        source = source.replace(old, new)
    return source


class Job:
    """A program that has trained to ``STEP``."""

    def __init__(self, nursery, folder, arguments=(), source=SOURCE):
        self._source = source
        self._script = folder / "updated.py"
        self._script.write_text(source)
        self.trial = Trial(nursery, folder, str(self._script), *arguments)
        self.recorded = self.trial.recorded(STEP, STEP + 3)

    def updated(self, *edits, same=False, settings=(), **given):
        self._script.write_text(edited(self._source, *edits))
        settings = {**TRIAL, "must_repeat_results": same, **dict(settings)}
        return self.trial.resumed(
            STEP, later=STEP + 3, settings=settings, env={"KIT_PREVIOUS_SOURCE": self._source}, **given
        )

    def changing(self, statements, *edits):
        """Return the last words of a run without lmres that executes these statements after ``STEP``."""
        self._script.write_text(edited(self._source, ("# loop head", f"if step == {STEP}: {statements}"), *edits))
        return self.trial.clean().last_words


def report(life):
    assert life.codes == [0], (life.noted("failure"), life.err)
    return reported(life, 1), reported(life, 2)


def reported(life, field):
    return "\n".join(line for note in life.noted("updated") for line in note[field])


@SAVES
def test_new_settings_take_effect_and_are_named(nursery, tmp_path, saves):
    job = Job(nursery, tmp_path, saves)
    longer = ("epochs = 4", "epochs = 5")
    life = job.updated(
        ("lr = 0.01", "lr = 3e-3"),
        ("penalty = 0.0", "penalty = 0.2"),
        ("clip = 0.75", "clip = None"),
        ("CrossEntropyLoss()", "CrossEntropyLoss(label_smoothing=0.1)"),
        longer,
        arguments=[*saves, "--decay", "0.5"],
        settings={"accept": "exact"},
    )

    applied, overridden = report(life)
    for name in ("lr of optimizer 0", "weight_decay", "penalty", "clip", "label_smoothing", "epochs"):
        assert name in applied
    assert "first" not in applied
    assert overridden == ""
    assert life.level[0] == "state"
    assert life.last_words == job.changing(
        f"schedule.base_lrs = [0.006]; {GROUP}.update(lr=0.006 * 0.97**step, weight_decay=0.5); "
        "config.penalty = 0.2; config.clip = None; criterion.label_smoothing = 0.1",
        longer,
    )
    assert min(note[1] for note in life.noted("captured")) == TRIAL["trial_until_step"]


def test_another_loss_and_an_assignment_after_the_load_take_effect(nursery, tmp_path):
    job = Job(nursery, tmp_path, ["--saves"])
    life = job.updated(("CrossEntropyLoss()", "MultiMarginLoss()"), ("# end of setup", f"{GROUP}['eps'] = 1e-3"))
    applied, _ = report(life)
    assert "MultiMarginLoss" in applied and "eps" in applied
    assert life.last_words == job.changing(f"criterion = torch.nn.MultiMarginLoss(); {GROUP}['eps'] = 1e-3")


LAMBDA = "LambdaLR(optimizer, lambda step: 0.97**step)"
SCHEDULE_CASES = {
    "a refactoring keeps the decay": (
        [(LAMBDA, "StepLR(optimizer, 4, 0.5)")],
        [("config.lr * 2", "lr=0.02")],
        "pass",
    ),
    "a new rate keeps the loop's decay": (
        [(LAMBDA, "StepLR(optimizer, 4, 0.5)"), ("step += 1", f"step += 1; {GROUP}['lr'] /= 1 + (step == 3)")],
        [("lr = 0.01", "lr = 0.005")],
        f"{GROUP}['lr'] /= 2",
    ),
    "milestones": ([(LAMBDA, "MultiStepLR(optimizer, [20])")], [("[20]", "[12]")], "schedule.milestones = {12: 1}"),
    "a tensor as the rate": (
        [(LAMBDA, "StepLR(optimizer, 4, 0.5)"), ("config.lr * 2", "torch.tensor(config.lr)")],
        [("lr = 0.01", "lr = 0.005")],
        f"{GROUP}['lr'] /= 2",
    ),
    "assignments": (
        [("step = first *", f"{GROUP}['eps'] = config.noise / 8; step = first *")],
        [("noise = 0.125", "noise = 0.25"), ("# end of setup", f"{GROUP}.update(weight_decay=0, betas=(0.8, 0.95))")],
        f"config.noise = 0.25; {GROUP}.update(eps=0.25 / 8, weight_decay=0, betas=(0.8, 0.95))",
    ),
}


@pytest.mark.parametrize(("variant", "edits", "change"), SCHEDULE_CASES.values(), ids=SCHEDULE_CASES)
def test_edits_of_the_optimization(nursery, tmp_path, variant, edits, change):
    job = Job(nursery, tmp_path, source=edited(SOURCE, *variant))
    life = job.updated(*edits)
    applied, overridden = report(life)
    assert (bool(applied), overridden) == (change != "pass", "")
    assert life.last_words == job.changing(change)


def test_overridden_settings_are_named(nursery, tmp_path):
    cosine = (LAMBDA, "CosineAnnealingLR(optimizer, 24)")
    job = Job(nursery, tmp_path, ["--saves"], edited(SOURCE, cosine))
    life = job.updated(("noise = 0.125", "noise = 0.25"), ("temperature = 3.0", "temperature = 5.0"), ("24)", "60)"))
    applied, overridden = report(life)
    assert applied == ""
    assert "noise is still 0.125" in overridden
    assert "T_max of scheduler 0 stays 24 instead of 60" in overridden
    assert "instead of 5.0, as the training loop assigns it" in overridden
    assert life.last_words == job.recorded.last_words


OWN_SCHEDULE = """
class Schedule:
    def __init__(self, optimizer, peak):
        self.groups, self.highest, self.steps = optimizer.param_groups, peak, 0
        self.state_dict = lambda: {"highest": self.highest, "steps": self.steps}
        self.load_state_dict = vars(self).update

    def step(self):
        self.steps += 1
        self.groups[0]["lr"] = self.highest * min(self.steps / WARM_UP, 0.97 ** (self.steps - WARM_UP))


class Config:"""


@SAVES
@pytest.mark.parametrize("warm_up", [1, 20], ids=["decay", "warm-up"])
def test_a_schedule_of_the_program_gets_the_new_rate_or_is_named(nursery, tmp_path, saves, warm_up):
    own = (
        ("class Config:", OWN_SCHEDULE.replace("WARM_UP", str(warm_up))),
        (f"torch.optim.lr_scheduler.{LAMBDA}", "Schedule(optimizer, config.lr * 2)"),
        ("config.noise = saved", "schedule.groups = optimizer.param_groups; config.noise = saved"),
        ("step += 1", f"step += 1; print({GROUP}['lr'])"),
    )
    job = Job(nursery, tmp_path, saves, edited(SOURCE, *own))
    life = job.updated(("lr = 0.01", "lr = 0.003"))
    applied, overridden = report(life)
    old, new = (float(each.out[0].splitlines()[-2]) for each in (job.recorded, life))
    if saves:
        assert new == old and "back on its old schedule" in overridden and "highest is still 0.02" in overridden
        assert "learning rate" not in applied and "lr of optimizer" not in applied
    else:
        assert new == pytest.approx(0.3 * old) and "lr of optimizer 0" in applied and not overridden


FROZEN = (
    ("model = net(32)", "model = net(32); *body, weight, bias = model.parameters(); head = [weight, bias]"),
    ("    first = saved", "    [each.requires_grad_(False) for each in body]\n    first = saved"),
    ("AdamW(model.parameters(),", "AdamW(head,"),
    (
        "    finish(",
        "    print([int(optimizer.state[p]['step']) for p in [body[0], *head] if p.requires_grad])\n    finish(",
    ),
)
UNFREEZE = ("requires_grad_(False)", "requires_grad_(True)")


@pytest.mark.parametrize("groups", ["body + head", "head + body", "[{'params': head}, {'params': body}]"])
def test_an_update_that_unfreezes_layers_keeps_the_state_of_the_others(nursery, tmp_path, groups):
    job = Job(nursery, tmp_path, source=edited(SOURCE, *FROZEN))
    life = job.updated(UNFREEZE, ("AdamW(head,", f"AdamW({groups},"))
    assert report(life)[1] == "" and "new parameters, which start fresh" in reported(life, 3)
    assert life.out[0].splitlines()[0] == f"[{24 - STEP}, 24, 24]"
    change = f"[each.requires_grad_() for each in body]; {GROUP}['params'] = head + body"
    same_order = ("    finish(", "    optimizer = torch.optim.SGD(model.parameters())\n    finish(")
    expected = job.changing(change, same_order)
    job._source = edited(job._source, same_order)
    shutil.rmtree(tmp_path / f"resume{STEP}")
    assert job.updated(UNFREEZE, ("AdamW(head,", f"AdamW({groups},")).last_words == expected


def test_a_group_that_the_setup_adds_is_no_change(nursery, tmp_path):
    source = edited(
        SOURCE,
        ("model = net(32)", "model = net(32); *body, weight, bias = model.parameters()"),
        ("AdamW(model.parameters(),", "AdamW(body,"),
        ("# end of setup", "optimizer.add_param_group({'params': [weight, bias], 'lr': 0.01})"),
        ("step += 1", "step += 1; optimizer.param_groups[1]['lr'] *= 0.9; optimizer.param_groups[1]['eps'] *= 2"),
        (f"torch.optim.lr_scheduler.{LAMBDA}", "torch.optim.lr_scheduler.StepLR(optimizer, 5)"),
    )
    job = Job(nursery, tmp_path, source=source)
    life = job.updated(("# loop head", "# a comment"), same=True)
    assert report(life) == ("", "")
    assert life.last_words == job.recorded.last_words


@pytest.mark.parametrize(
    "edit", [("AdamW(", "RMSprop("), ("AdamW(model.parameters(),", "AdamW([*model.parameters()][1:],")]
)
def test_an_update_that_loses_state_needs_permission(nursery, tmp_path, edit):
    job = Job(nursery, tmp_path)
    ((_, message, kind),) = job.updated(edit).noted("failure")
    assert kind == "UpdateDiffers" and "optimizer 0" in message and "--allow-state-loss" in message
    shutil.rmtree(tmp_path / f"resume{STEP}")
    life = job.updated(edit, settings={"may_lose_state": True})
    assert life.codes == [0] and "optimizer 0" in reported(life, 3)


def test_an_update_to_fewer_epochs_says_what_to_do(nursery, tmp_path):
    ((_, message, _),) = Job(nursery, tmp_path).updated(("epochs = 4", "epochs = 1")).noted("failure")
    assert "an epoch and a batch" in message and "larger data" in message


def test_a_counter_that_changes_by_the_factor_of_the_edit_is_no_setting(nursery, tmp_path):
    """As in Lightning, the counter is 1 both at the start and in the snapshot, but 4 in the checkpoint."""
    counter = (
        ("# end of setup", "config.started = 4 if saved else 1"),
        ("# loop head", "# loop head\n            config.started = step % 8 + 1"),
        ("/ temperature", "/ (temperature + config.started)"),
    )
    job = Job(nursery, tmp_path, ["--saves"], edited(SOURCE, *counter))
    life = job.updated(("lr = 0.01", "lr = 0.04"))
    assert "started" not in "".join(report(life))
    assert life.last_words == job.changing(f"schedule.base_lrs = [0.08]; {GROUP}['lr'] = 0.08 * 0.97**step")


def test_a_rate_that_follows_from_the_checkpoint_is_no_new_setting(nursery, tmp_path):
    job = Job(nursery, tmp_path, ["--saves"], edited(SOURCE, ("config.lr * 2", "config.lr * 0.7**first")))
    life = job.updated(("step += 1", "step += 1; print(step % 10 == 0, 1, 2)"), same=True)
    assert report(life)[0] == ""
    assert life.last_words == job.recorded.last_words


@SAVES
def test_new_counters_start_at_the_update(nursery, tmp_path, saves):
    job = Job(nursery, tmp_path, saves)
    life = job.updated(
        ("# end of setup", "seen = 0; steps = []; config.total = torch.zeros(())"),
        ("step += 1", "step += 1; seen += 1; steps.append(step); config.total += 1; print(seen, steps, config.total)"),
        same=True,
    )
    assert report(life) == ("", "")
    assert life.out[0].splitlines()[0] == f"1 [{STEP + 1}] tensor(1.)"
    assert (life.level, life.verified) == (("exact", ""), "weights")
    assert life.last_words == job.recorded.last_words


@pytest.mark.parametrize(
    ("edit", "error", "text"),
    [
        (("/ temperature", f"/ (temperature + (step == {STEP + 2}))"), "UpdateDiffers", f"step {STEP + 3} produced"),
        (("lr = 0.01", "lr = 0.02"), "UpdateDiffers", "lr of optimizer 0 was 0.02, is 0.04"),
        (("net(32)", "net(64)"), "StateMismatch", "shape"),
    ],
    ids=["third step", "rate", "shape"],
)
def test_a_refactoring_with_other_results_fails_before_any_snapshot(nursery, tmp_path, edit, error, text):
    life = Job(nursery, tmp_path).updated(edit, same=True)
    ((_, message, kind),) = life.noted("failure")
    assert kind == error and text in message
    assert life.noted("captured") == []


def test_after_a_rollback_the_checkpoint_of_the_rejected_code_is_not_used(nursery, tmp_path):
    trial = Trial(nursery, tmp_path, "updated.py", "--saves")
    recorded = trial.recorded(STEP, STEP + 4)
    life = trial.resumed(STEP, files=STEP + 4, settings={"repeats_rejected_steps": True})
    assert life.level == ("exact", "")
    assert life.last_words == recorded.last_words
