"""The oracle of quorum mode accepts real runs: those without lmres, and those in which a replica leaves and returns."""

import contextlib

import pytest

from tests.generated.case import plain_job
from tests.generated.quorum import oracle, runner
from tests.generated.quorum.case import describe, write_case
from tests.generated.quorum.choices import AXES, draw
from tests.generated.runner import Runner, Shell
from tests.support import drawn


def test_each_choice_is_right_without_lmres(tmp_path):
    """Otherwise lmres would be blamed for a fault of a program, or of the oracle's reference."""
    commands = Runner()
    for seed in range(max(map(len, AXES.values()))):
        choices = {axis: list(names)[seed % len(names)] for axis, names in AXES.items()}
        program = draw(seed, choices | {"algorithm": "ddp"})
        case = tmp_path / str(seed)
        write_case(program, case)
        with contextlib.closing(Shell(commands, case)) as shell:
            codes = shell.run(plain_job(["python", "train.py"], program.replicas, commands.free_ports()), "work")
        log = (case / "work.log").read_text()
        assert set(codes) == {0}, log
        run = oracle.Observed(oracle.read_records(log), 0.0, runner.read_best(case / "work"))
        assert oracle.problems(program, run) == [], describe(program, case)


@pytest.mark.parametrize("fault", ["kill", "lost_host_late_standby"])
def test_a_replica_leaves_and_returns(tmp_path, fault):
    choices = {"replicas": "2", "algorithm": "ddp", "data": "sampler", "rank_local": "none", "loss": "teacher"}
    program = draw(0, choices | {"logging": "every_ten", "evaluation": "final", "point": "step", "fault": fault})
    result = runner.run(Runner(), program, tmp_path)
    assert result.outcome == "equal", f"{result}\n{describe(program, tmp_path)}"
    assert "missed no step" not in result.resumes and "returned" in result.resumes, result


@pytest.mark.parametrize("seed", drawn.seeds(3))
def test_a_drawn_program_ends_right_or_stops_rightly(tmp_path, seed):
    result = runner.run(Runner(), program := draw(seed), tmp_path)
    assert result.outcome in ("equal", "stopped"), f"{result}\n{describe(program, tmp_path)}"
