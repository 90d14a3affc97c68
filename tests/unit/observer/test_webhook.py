"""Which events become messages, how they look, and that the URL stays secret."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import pytest

from lmres.cli.main import main
from lmres.drill.campaign import load_campaign
from lmres.drill.runner import drill_policy
from lmres.errors import ConfigError
from lmres.observer.webhook.messages import FAULT_DELAY_S, NODE_LOSS_DELAY_S, STANDBY_DELAY_S, Message, MessageRules
from lmres.observer.webhook.payload import build_payload
from lmres.policy.load import resolve_webhook
from lmres.policy.schema import Policy, diff_policies, parse_policy, policy_digest, policy_to_dict

SECRET = "T0KEN"
URL = f"https://chat.example/hooks/{SECRET}"


def rules(mode: str = "restart", node: str = "a") -> MessageRules:
    return MessageRules(policy=Policy(mode=mode), run_id="run", node_id=node)


def event(name: str, **fields: Any) -> dict[str, Any]:
    return {"time": 0.0, "event": name, "run_id": "run", "generation": 1, "reason": "why", **fields}


def fault(kind: str, **more: Any) -> dict[str, Any]:
    return event("fault_detected", failure_class=kind, suspects=[{"node_id": "b"}], detail="what", **more)


def plan(kind: str, action: str = "restart", standby: tuple[str, ...] = ("s",), **more: Any) -> dict[str, Any]:
    fields = {"generation": 2, "from_generation": 1, "steps_made": 7, **more}
    return event("plan_committed", failure_class=kind, action=action, standby=standby, **fields)


def posted(made: MessageRules, *events: dict[str, Any], now_s: float = 1e6) -> list[str]:
    for each in events:
        made.add_event(each, "token")
    return [message.event["event"] for message in made.pop_due(now_s)]


def test_an_incident_is_one_message() -> None:
    events = plan("none", "start"), fault("process_crash"), fault("unknown"), plan("process_crash"), fault("hang")
    assert posted(rules(), *events) == ["plan_committed"]
    assert posted(rules(), fault("hang"), plan("hang", "stop"), event("run_finished", outcome="failed")) == [
        "run_finished"
    ]


def test_a_stop_is_not_posted_as_a_failure() -> None:
    made = rules()
    made.add_event(event("run_finished", outcome="failed", stopped=True), "token")
    assert [message.title for message in made.pop_due(1e6)] == ["the run was stopped"]


def test_a_group_that_grows_is_news_and_a_rehearsal_is_none() -> None:
    assert posted(rules(), plan("none", newcomers=["d"])) == ["plan_committed"]
    assert posted(rules(), plan("none", newcomers=[], rehearsal=True)) == []


def test_a_fault_without_a_plan_is_posted_later() -> None:
    made = rules()
    assert posted(made, fault("straggler"), fault("straggler"), now_s=FAULT_DELAY_S - 1) == []
    assert posted(made, now_s=FAULT_DELAY_S) == ["fault_detected"]


@pytest.mark.parametrize("kind", ["hang", "straggler", "silent_corruption", "node_unhealthy"])
def test_a_fault_that_is_only_reported_is_posted_and_so_is_a_later_recovery(kind: str) -> None:
    made = rules()
    assert posted(made, fault(kind, reaction="report")) == ["fault_detected"]
    assert posted(made, plan("process_crash")) == ["plan_committed"]


def test_the_wait_for_a_standby_is_posted() -> None:
    made = rules()
    made.add_wait("waiting for a standby to join", 1, "token", 0, needs_standby=True)
    made.add_wait("", 1, "token", 0.1, needs_standby=False)
    assert posted(made) == []
    made.add_wait("waiting for a standby to join", 1, "token", 0, needs_standby=True)
    assert posted(made, fault("node_lost")) == ["no_standby"]


def test_a_wait_for_a_node_that_is_called_standby_is_not_a_lack_of_standbys() -> None:
    made = rules()
    made.add_wait("waiting for the list of restorable steps: standby-1", 1, "token", 0, needs_standby=False)
    assert posted(made) == ["waiting"]


def test_only_a_protection_that_is_wanted_or_has_worked_is_lost() -> None:
    made, off = rules(), event("protection_off", parts=["gpu"])
    assert posted(made, off) == []
    assert posted(made, event("protection_armed", parts=["gpu"]), off) == ["protection_off"]
    assert posted(made, event("protection_off", parts=["checkpoint"])) == ["protection_off"]


def test_replicas_share_a_fault_of_the_program_but_not_a_crash() -> None:
    def key(kind: str, replica: int) -> tuple[object, ...]:
        made = rules("quorum")
        made.add_event(plan(kind, replica=replica, generation=2 + replica, starts=2), "token")
        return made.pop_due(0)[0].key

    assert key("user_exception", 0) == key("user_exception", 1)
    assert key("process_crash", 0) != key("process_crash", 1)


def test_a_plan_explains_only_the_faults_of_its_replica() -> None:
    made = rules("quorum")
    events = fault("node_lost", replica=0), fault("hang", replica=1), plan("hang", replica=1), fault("hang", replica=1)
    assert posted(made, *events, now_s=0) == ["plan_committed"]
    assert [message.event["replica"] for message in made.pop_due(NODE_LOSS_DELAY_S)] == [0]
    assert posted(made, event("run_finished", outcome="failed", replica=1)) == ["run_finished"]


def test_standbys_run_out_when_agents_go_not_while_they_come() -> None:
    made = rules("quorum")
    for agents in ("a", "ab", "abc", "abcd", "abc"):
        made.add_agents(agents, 2, "token", 0)
        assert made.pop_due(STANDBY_DELAY_S) == []
    made.add_agents("ac", 2, "token", 0)
    assert posted(made) == ["no_standby"]


@pytest.mark.parametrize("mode", ["restart", "quorum"])
@pytest.mark.parametrize(
    ("seen", "messages"),
    [
        (["abs", "ab"], 1),
        (["abs", "ab", "a"], 1),
        (["abs", "", "as"], 1),
        (["abs", "ab", "abt"], 0),
        (["abs", "ab", ""], 0),
        (["ab", "a", "", "ac"], 0),
    ],
)
def test_only_the_loss_of_the_last_standby_is_posted(mode: str, seen: list[str], messages: int) -> None:
    made = rules(mode)
    for agents in seen:
        made.add_agents(agents, 2, "token", 0)
    assert posted(made) == ["no_standby"] * messages
    made.add_agents(seen[-1], 2, "token", 0)
    assert posted(made) == []


def body(url: str, detail: str = "what") -> dict[str, Any]:
    fields = event("fault_detected", run_id="`@here", evidence=["x" * 5000])
    return build_payload(Message(key=(), title="hang", detail=detail, event=fields), url)


@pytest.mark.parametrize(
    ("url", "keys"),
    [
        ("https://chat.googleapis.com/v1/spaces/x", {"text"}),
        ("https://discord.com/api/webhooks/1/x", {"content", "allowed_mentions"}),
        ("https://prod-1.westus.logic.azure.com:443/workflows/x", {"type", "attachments"}),
        ("https://hooks.slack.com/services/x", {"text", "time", "event", "run_id", "generation", "reason"}),
    ],
)
def test_each_service_gets_its_keys_and_no_markup(url: str, keys: set[str]) -> None:
    made = body(url, "```\n@channel <!everyone> <users/all> <@1> \x1b\ud800" + "x" * 9000)
    assert set(made) == keys
    shown = made.get("text") or made.get("content") or json.dumps(made["attachments"], ensure_ascii=False)
    assert "channel" in shown and len(shown.encode()) < 2000
    assert not set(shown) & set("@<>\x1b")
    assert shown.count("`") in (0, 8)


def with_hook(value: str) -> Policy:
    return parse_policy(f"schema_version: 1\nobserve:\n  webhook: {value}", source="p")


def test_the_url_is_neither_shown_nor_stored(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    policy, file = with_hook(URL), tmp_path / "policy.yaml"
    file.write_text(f"schema_version: 1\nobserve: {{webhook: '{URL}'}}")
    assert main(["policy", "show", str(file)]) == main(["policy", "show", str(file), "--json"]) == 0
    (difference,) = diff_policies(policy_to_dict(policy), policy_to_dict(with_hook(f"{URL}2")))
    stored = json.dumps(policy_to_dict(policy))
    assert SECRET not in capsys.readouterr().out + difference + stored + repr(policy)
    assert policy_digest(msgspec.json.decode(stored, type=Policy)) == policy_digest(policy)
    assert resolve_webhook(policy) == URL


def test_a_drill_posts_nothing(tmp_path: Path) -> None:
    campaign = replace(load_campaign("smoke"), policy=with_hook(URL))
    assert drill_policy(campaign, tmp_path).observe.webhook is None


@pytest.mark.parametrize(
    "line",
    [f"webhook: file:///{SECRET}", f"webhook: chat.example/{SECRET}", f"webhook: [{URL}]", f"webhok: {URL}",
     f"webhook: {URL} x", f"webhook: http://chat.example:x/{SECRET}", f"log_level: {URL}"],
)  # fmt: skip
def test_an_error_names_the_line_but_not_the_url(line: str) -> None:
    with pytest.raises(ConfigError, match="line 3") as caught:
        parse_policy(f"schema_version: 1\nobserve:\n  {line}", source="p")
    assert SECRET not in str(caught.value)


@pytest.mark.parametrize("value", [None, "", f"ftp://chat.example/{SECRET}"])
def test_the_url_may_come_from_a_variable(value: str | None, monkeypatch: pytest.MonkeyPatch) -> None:
    policy = with_hook("$CHAT_URL")
    monkeypatch.setenv("CHAT_URL", f"{URL}\n")
    assert resolve_webhook(policy) == URL
    assert policy_to_dict(policy)["observe"]["webhook"] == "$CHAT_URL"
    monkeypatch.delenv("CHAT_URL") if value is None else monkeypatch.setenv("CHAT_URL", value)
    with pytest.raises(ConfigError, match="CHAT_URL") as caught:
        resolve_webhook(policy)
    assert SECRET not in str(caught.value)
