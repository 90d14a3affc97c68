"""Which training a launch of ``lmres run`` continues, with a real ledger file."""

import contextlib

import pytest

from lmres.errors import ConfigError
from lmres.link.referenced_env import referenced_env_variables
from lmres.prefix.ledger import Ledger
from lmres.prefix.trainings import HostLaunch


@pytest.fixture
def launch(tmp_path):
    """Return a function that runs one launch to its outcome, and returns its id. "closed": its command succeeds too."""

    def run(command, outcome, *, attempt="", is_explicit=False, digest="d", **inputs):
        names = {"run_id": "t", "digest": digest, "task": "", "group": ["g"], "command": command}
        described = HostLaunch(is_explicit=is_explicit, inputs=inputs, attempt=attempt, **names)
        with contextlib.closing(Ledger(tmp_path / "ledger.json")) as ledger:
            run_id = ledger.begin(described, is_exclusive=False)
            if outcome == "closed":
                ledger.end("finished")
                ledger.close_trainings([run_id])
            elif outcome != "killed":
                ledger.end(outcome)
        return run_id

    return run


@pytest.mark.parametrize("outcome", ["unfinished", "stopped", "killed"])
@pytest.mark.parametrize("command", ["first", "second"])
def test_a_retry_continues(launch, outcome, command):
    assert launch("first", outcome, SEED="1") == launch(command, "finished", SEED="1")


def test_a_sweep_goes_on_after_a_failure_and_each_training_is_found_again(launch):
    assert [launch("first", "unfinished", SEED=seed) for seed in "123"] == ["t", "t-2", "t-3"]
    assert [launch("second", "finished", SEED=seed) for seed in "3214"] == ["t-3", "t-2", "t", "t-4"]


def test_a_requeued_job_passes_through_the_trainings_that_it_had_finished(launch):
    assert [launch("a", "closed"), launch("b", "killed")] == ["t", "t-2"]
    assert [launch(command, "closed", attempt="7.1") for command in "cde"] == ["t", "t-2", "t-3"]


def test_an_explicit_id_names_the_first_training_of_each_command(launch):
    assert [launch("a", "closed", is_explicit=True, digest=digest) for digest in "xxy"] == ["t", "t-2", "t-y"]
    assert launch("b", "closed", is_explicit=True, digest="more epochs") == "t"
    assert launch("c", "closed", is_explicit=True, digest="y") == "t-y"


@pytest.mark.parametrize(("text", "message"), [("{", "is damaged"), ('{"version": 2}', "version 2, expected 1")])
def test_a_ledger_that_cannot_be_read_is_refused_and_kept(launch, tmp_path, text, message):
    (tmp_path / "ledger.json").write_text(text)
    with pytest.raises(ConfigError, match=message):
        launch("a", "finished")
    assert (tmp_path / "ledger.json").read_text() == text


def test_only_variables_that_can_configure_a_training_are_named(tmp_path):
    source = tmp_path / "train.py"
    source.write_text("""getenv("SEED") env['HF_TOKEN'] "MASTER_PORT" ${oc.env:DATA} $RATE "SLURM_JOB_ID" """)
    names = ("SEED", "HF_TOKEN", "MASTER_PORT", "DATA", "RATE", "SLURM_JOB_ID", "OTHER")
    assert list(referenced_env_variables([str(source), "missing.py"], dict.fromkeys(names, "1"))) == [
        "DATA",
        "RATE",
        "SEED",
    ]
