"""``lmres run`` keeps the meaning of launch lines from public repositories. See README.md."""

import re
from dataclasses import dataclass
from pathlib import Path

import pytest

from lmres.prefix.reports import RunRequest
from lmres.rendezvous.options import BACKEND, parse_options
from lmres.rendezvous.protocol.joining import describe_config_mismatch
from tests.launch_lines.groups import assigned_node_ranks, form_groups, run_config
from tests.launch_lines.launching import Launch, capture_launch, isolated
from tests.launch_lines.table import LaunchLine, expand_tasks, load_lines

LINES = load_lines()
MIN_LINES = 110
MAX_REFUSALS = 5
PROGRAM = ["train.py", "--seed=1"]
OTHER_PROGRAM = ["train.py", "--seed=2"]


@dataclass(kw_only=True)
class Outcome:
    """The launches of all tasks of one line, in four scenarios. ``other_program`` also has a checkpoint directory."""

    line: LaunchLine
    default: list[Launch]
    with_etcd: list[Launch]
    with_checkpoints: list[Launch]
    other_program: list[Launch]

    @property
    def scenarios(self) -> list[list[Launch]]:
        return [self.default, self.with_etcd, self.with_checkpoints, self.other_program]

    @property
    def refusals(self) -> list[str]:
        return [launch.refusal for launches in self.scenarios for launch in launches if launch.prefixed is None]


def launch_scenarios(line: LaunchLine, folder: Path) -> Outcome:
    tasks = expand_tasks(line)
    checkpoints = RunRequest(checkpoints=str(folder / "checkpoints" / line.name))
    no_programs = folder / "empty"
    return Outcome(
        line=line,
        default=[capture_launch(task, RunRequest(), PROGRAM, no_programs) for task in tasks],
        with_etcd=[capture_launch(task, RunRequest(), PROGRAM, folder) for task in tasks],
        with_checkpoints=[capture_launch(task, checkpoints, PROGRAM, no_programs) for task in tasks],
        other_program=[capture_launch(task, checkpoints, OTHER_PROGRAM, no_programs) for task in tasks],
    )


@pytest.fixture(scope="module")
def outcomes(tmp_path_factory) -> dict[str, Outcome]:
    folder = tmp_path_factory.mktemp("launch_lines")
    (folder / "train.py").touch()
    (folder / "etcd").touch(0o755)
    with isolated(folder):
        return {line.name: launch_scenarios(line, folder) for line in LINES}


@pytest.fixture(params=[line.name for line in LINES])
def outcome(request, outcomes) -> Outcome:
    result = outcomes[request.param]
    if result.refusals:
        pytest.skip(f"refused: {result.refusals[0]}")
    return result


def test_the_table_has_enough_different_lines():
    commands = {(line.platform, line.launcher, line.options, str(line.variables)) for line in LINES}
    assert len(commands) == len(LINES)
    assert len({line.name for line in LINES}) == len(LINES)
    assert len(LINES) >= MIN_LINES


@pytest.mark.slow
def test_all_tasks_train_together_without_the_prefix(outcomes):
    """Check the table itself. The other tests rely on each line forming exactly one group."""
    for name, result in outcomes.items():
        groups = form_groups(result.line, [launch.plain for launch in result.default])
        assert [group.training_nodes for group in groups] == [len(result.default)], name


@pytest.mark.slow
def test_refusals_are_rare_and_say_what_to_change(outcomes):
    refused = [name for name, result in outcomes.items() if result.refusals]
    assert len(refused) <= MAX_REFUSALS, refused
    for name in refused:
        for message in outcomes[name].refusals:
            assert re.search(r"--[a-z]|PET_[A-Z]", message), f"{name}: no option or variable in {message!r}"
        for launches in outcomes[name].scenarios:
            is_refused = {launch.prefixed is None for launch in launches}
            assert len(is_refused) == 1, f"{name}: some tasks would wait for tasks that were refused"


def test_the_group_and_node_ranks_are_unchanged(outcome):
    for launches in outcome.scenarios:
        plain = [launch.plain for launch in launches]
        prefixed = [launch.prefixed for launch in launches]
        assert form_groups(outcome.line, prefixed) == form_groups(outcome.line, plain)
        if plain[0].rdzv_backend == "static":  # torch's other backends ignore --node-rank
            assert assigned_node_ranks(launches) == [config.rdzv_configs["rank"] for config in plain]


def test_the_agents_are_accepted_together(outcome):
    for launches in outcome.scenarios:
        node_ids = set()
        for launch in launches:
            config = launch.prefixed
            assert config.rdzv_backend == BACKEND
            assert config.role == launch.plain.role
            options = parse_options(
                endpoint=config.rdzv_endpoint,
                run_id=config.run_id,
                min_nodes=config.min_nodes,
                max_nodes=config.max_nodes,
                local_addr=config.local_addr,
                config=config.rdzv_configs,
            )
            node_ids.add(options.node_id or launch.task.host)
            assert describe_config_mismatch(run_config(launch), run_config(launches[0])) == ""
        assert len(node_ids) == len(launches)


def test_restarts_are_kept_and_added_restarts_need_state(outcome):
    for launch in outcome.default + outcome.with_checkpoints:
        requested = launch.plain.max_restarts
        config = launch.prefixed
        if requested > 0:
            assert config.max_restarts == requested
        restarts_without_state = int(config.rdzv_configs.get("restarts_without_state", config.max_restarts))
        assert restarts_without_state == requested


def test_the_run_id_identifies_the_training(outcome):
    for launches in outcome.scenarios:
        assert len({launch.prefixed.run_id for launch in launches}) == 1
    first = outcome.with_checkpoints[0]
    second = outcome.other_program[0]
    if first.plain.rdzv_backend != BACKEND:
        assert first.prefixed.run_id != second.prefixed.run_id
