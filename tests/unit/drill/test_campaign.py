"""Campaign files, and the times of their faults."""

import json
import random
from dataclasses import replace
from itertools import islice, pairwise
from pathlib import Path

import pytest

from lmres.cli.drill import format_totals, override_auto_settings, resolve_campaign
from lmres.cli.main import build_parser, main
from lmres.drill.campaign import (
    BUILTIN_CAMPAIGNS,
    MIN_GAP_S,
    FaultEntry,
    RandomFaults,
    load_campaign,
    random_faults,
    schedule_faults,
    schedule_from_trace,
)
from lmres.drill.faults import FAULT_KINDS
from lmres.drill.runner import DrillResult, drill_policy
from lmres.drill.score import InjectedFault, ObservedStep, ScoringRules, score_bursts
from lmres.drill.trace import read_trace
from lmres.errors import ConfigError
from lmres.policy.schema import Policy, parse_policy
from tests.support.messages import mentions

HEAD = "schema_version: 1\n"


def test_the_checkpoints_of_a_soak_lie_in_its_own_folder(tmp_path: Path) -> None:
    assert drill_policy(load_campaign("soak"), tmp_path).checkpoint.durable.directory == str(tmp_path / "checkpoints")


@pytest.mark.parametrize("directory", ["/real", "~/real", "../real", "s3://bucket/real", "file:///real", "$UNSET/real"])
def test_a_drill_never_uses_the_checkpoint_directory_of_a_policy(tmp_path: Path, directory: str) -> None:
    policy = f"checkpoint.durable: {{directory: '{directory}', keep: 5}}"
    (tmp_path / "p.yaml").write_text(HEAD + policy)
    (tmp_path / "c.yaml").write_text(f"{HEAD}faults: [{{what: kill_worker}}]\npolicy:\n  {policy}")
    for given in (["smoke", f"--policy={tmp_path}/p.yaml"], [f"{tmp_path}/c.yaml"]):
        campaign = resolve_campaign(build_parser().parse_args(["drill", *given]))
        durable = drill_policy(campaign, tmp_path / "drill").checkpoint.durable
        assert (durable.directory, durable.keep) == (f"{tmp_path}/drill/checkpoints", 5)


def test_a_start_from_step_0_shows_in_the_totals() -> None:
    steps = [ObservedStep(at_s=n, number=n) for n in range(1, 41)] + [
        ObservedStep(at_s=46 + n, number=n) for n in range(1, 51)
    ]
    events = [
        {"event": "generation_started", "generation": 2, "time": 45},
        {"event": "training_resumed", "generation": 2, "time": 47, "step": 1},
    ]
    bursts = score_bursts(
        [InjectedFault(kind="kill_node", node="a", rank=None, at_s=40.5, burst=1)], events, steps, ScoringRules(ranks=2)
    )
    result = DrillResult(bursts=tuple(bursts), steps=tuple(steps), degraded=(), digest=None, problems=())
    assert format_totals(result) == "faults: 1; time without a step: 7 s; steps repeated: 40 of 50, at most 40 at once"


def test_the_shipped_campaigns() -> None:
    assert set(BUILTIN_CAMPAIGNS) == {"smoke", "full", "soak", "replay"}
    assert load_campaign("full").kinds == set(FAULT_KINDS)
    for name in BUILTIN_CAMPAIGNS:
        campaign = load_campaign(name)
        assert next(schedule_faults(campaign, read_trace())).kinds


def test_the_page_lists_every_fault() -> None:
    page = (Path(__file__).parents[3] / "docs" / "drill.md").read_text(encoding="utf-8")
    for name, kind in FAULT_KINDS.items():
        (row,) = [line for line in page.splitlines() if line.startswith(f"| `{name}`")]
        assert (
            kind.description in row
            and (kind.failure_class is None or f"`{kind.failure_class}`" in row)
            and ("*" in row) == kind.in_program
        )


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("", "line 1: faults: allowed: exactly one of faults, random"),
        ("faults: [{step: 3}]", r"line 2: faults\[1\].what: missing; allowed: one line of text"),
        ("faults: [{what: kill_worker}, {what: [kill_nod]}]", r"faults\[2\].what: unknown fault 'kill_nod'; did you"),
        ("faults: [{what: []}]", "an empty list"),
        ("faults: kill_worker", "faults: found kill_worker; allowed: a list of mappings of what, step, at_s"),
        ("faults: [kill_worker]", r"faults\[1\]: found kill_worker; allowed: a mapping of what"),
        (
            "faults: [{what: flip_bit}]\nprogram: [a.py]",
            "line 3: program: only the built-in program can cause flip_bit",
        ),
        ("faults: [{what: nan}]\npolicy: {recovery: {on_nonfinite: report}}", "on_nonfinite: found report"),
        ("faults: [{what: stop_worker}]", "policy.detection.hang_timeout_s: found auto"),
        ("faults: [{what: kill_node}]\npolicy: {heartbeat: {interval: 1}}", "line 3: policy.heartbeat.interval: unkn"),
        ("faults: [{what: kill_standby}]\ncluster: {standbys: 0}", "line 3: cluster: kill_standby needs standbys"),
        ("random: {every_s: 5, what: [no]}", "line 2: random.what: unknown fault 'no'"),
    ],
)
def test_a_wrong_campaign_is_refused(tmp_path: Path, text: str, words: str) -> None:
    path = tmp_path / "own.yaml"
    path.write_text(HEAD + text)
    with pytest.raises(ConfigError, match=words) as caught:
        load_campaign(str(path))
    assert mentions(str(caught.value), str(path), "1 problem")


@pytest.mark.parametrize(
    ("argv", "words"),
    [
        (("smok",), "no campaign 'smok'; allowed: full, replay, smoke, soak"),
        (("none.yaml",), "cannot be read"),
        (("smoke", "trace.csv"), "only be given for replay"),
        (("smoke", "--minutes", "3"), "has a list of faults"),
        (("soak", "--minutes", "0"), "allowed: a number of minutes above 0"),
        (("replay", "none.csv"), "cannot be read"),
        (("smoke", "--keep", "/proc/no"), "cannot create"),
    ],
)
def test_wrong_arguments_are_refused(
    argv: tuple[str, ...], words: str, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    assert main(["drill", *argv, "--json"]) == 64
    assert words in json.loads(capsys.readouterr().out)["error"]


def test_a_users_policy_is_completed_and_must_fit_the_faults(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    own = load_campaign("smoke").policy
    assert override_auto_settings(Policy(), own).detection.hang_timeout_s == own.detection.hang_timeout_s != "auto"
    strict = parse_policy(HEAD + "detection: {hang_timeout_s: 60}\n", source="policy")
    assert override_auto_settings(strict, own) == strict
    path = tmp_path / "policy.yaml"
    path.write_text(HEAD + "mode: quorum\nquorum: {replica_nodes: 2}\n")
    assert main(["drill", "smoke", "--policy", str(path)]) == 64
    assert "cluster.active: found 2" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("quorum", "kind", "field"),
    [
        ("{}", "hang", None),
        ("{}", "flip_bit", "cluster.active"),
        ("{}", "skip_collective", "cluster.active"),
        ("{min_replicas: 3}", "hang", "cluster.active"),
        ("{world: dynamic}", "hang", "policy.quorum.world"),
        ("{algorithm: diloco}", "hang", "policy.quorum.algorithm"),
    ],
)
def test_what_two_replicas_can_not_show_is_refused(quorum: str, kind: str, field: str | None) -> None:
    policy = parse_policy(f"{HEAD}mode: quorum\nquorum: {quorum}\ndetection: {{hang_timeout_s: 5}}\n", source="policy")
    campaign = replace(load_campaign("smoke"), policy=policy, faults=(FaultEntry(what=kind),))
    assert [name for name, _ in campaign.problems()] == ([field] if field else [])


def test_random_faults_repeat_with_their_seed() -> None:
    first, again, other = (list(islice(random_faults(RandomFaults(), 10, random.Random(s)), 300)) for s in (1, 1, 2))
    assert first == again != other
    assert 8 < sum(due.gap_s for due in first) / 300 < 12
    assert {len(due.kinds) for due in first} == {1, 2}


def test_a_trace_is_compressed() -> None:
    """A standby is free for each fault, and the run has time to recover."""
    found = schedule_from_trace(read_trace(), duration_s=1800, standbys=2)
    assert len(found) > 50
    assert {kind for due in found for kind in due.kinds} == {"kill_node", "unhealthy", "drain"}
    assert all(later.at_s - due.at_s >= MIN_GAP_S for due, later in pairwise(found))
    for due in found:
        out = [o for o in found if o.at_s <= due.at_s < o.at_s + o.repair_delay_s]
        assert len(out) <= 2
    assert found[-1].at_s <= 1800
