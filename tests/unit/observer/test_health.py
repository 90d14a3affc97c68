"""A run is green only while nothing is missing, and all views say why it is not."""

import json
from dataclasses import replace

import pytest

from lmres.cli import top
from lmres.observer.live import live_view, stale_view
from lmres.observer.status import LeaseAge
from lmres.rendezvous.protocol.records import (
    Done,
    HostHealth,
    Ready,
    Recovered,
    Refused,
    ResumeWarning,
    Unprotected,
)
from tests.unit.observer.kit import KEPT, Replicas, Run


class Healthy(Run):
    def __init__(self, policy="{}", nodes="abc", **size):
        super().__init__(*nodes, policy=policy, **size)
        self.keeps(nodes)

    def keeps(self, nodes, **changes):
        for node in nodes:
            self.renews(node, step=12, keeping=replace(KEPT, **changes))
        return self

    def restarts(self, level=None):
        first = self.observer.read().view.newest_plan()
        self.plan(replace(first, generation=2, from_generation=1, action="restart", recovery_step=10))
        self.form(2)
        return self.write(Recovered(generation=2, node_id="a", cause="x", phases={}, level=level)) if level else self

    def shrinks(self):
        return self.write(self.first_plan(("a",), ("b", "c")))


def shown(run):
    """Return the style of the first line of top, and its text."""
    lines = top.render(live_view("demo", "h:1", run.status(), None, 1), [], 200, 50)
    return lines[0][1], "\n".join(line for line, _ in lines)


@pytest.mark.parametrize(
    "make", [Healthy, lambda: Healthy().restarts("exact"), lambda: Healthy(nodes="abcd").loses("d")]
)
def test_a_run_that_lacks_nothing_is_green(make):
    run = make()
    assert (run.status().health, run.status().warnings) == ("ok", ())
    assert "green" in shown(run)[0] and "warning" not in run.text()


def test_a_checkpoint_that_fits_its_time_is_shown_without_a_warning():
    run = Healthy('{"recovery": {"leave_within_s": 26}}').keeps("a", write_s=13.0)
    assert run.status().warnings == () and "13.00 s" in run.text()


READY = Ready(generation=1, node_id="a", incarnation="a1", address="", master_port=1, restarts_left=0)
UNFIT = HostHealth(node_id="c", incarnation="c1", fit=False, reason="ECC errors")
MISSING = {
    "there is no standby": lambda: Healthy().loses("c"),
    "no standby: if a node is lost": lambda: Healthy().write(UNFIT),
    "c: not used, because it is unhealthy: ECC errors": lambda: Healthy(nodes="abcd").write(UNFIT),
    "a, b: the training state has only one copy": lambda: Healthy().keeps("ab", copies=1),
    "only one copy": lambda: Healthy().keeps("ab", copies=1, copies_wanted=1),
    "2 copies instead of 3": lambda: Healthy('{"checkpoint": {"replicas": 3}}'),
    "b: no step can be restored": lambda: Healthy().keeps("b", safe_step=None),
    "a: the disk is full": lambda: Healthy().keeps("a", problem="the disk is full"),
    "c: no ib0": lambda: Healthy().keeps("c", detour="no ib0"),
    "b: writing a checkpoint takes 41.0 s": lambda: Healthy().keeps("a", write_s=20.0).keeps("b", write_s=41.0),
    "Raise the setting to 26 s": lambda: Healthy().keeps("a", write_s=13.0),
    "c: no memory for copies": lambda: Healthy().keeps("c", lacks="copies"),
    "not protected on b: NaN": lambda: Healthy().write(Unprotected(generation=1, node_id="b", reason="NaN")),
    "the loop has no source": lambda: Healthy().write(
        ResumeWarning(generation=1, node_id="a", warning="the loop has no source")
    ),
    "did not restore the state (start)": lambda: Healthy().restarts("start"),
    "only 1 of 2 nodes": lambda: Healthy().shrinks(),
    "a: no restarts left": lambda: Healthy().write(READY),
    "d: could not join": lambda: Healthy().write(Refused(node_id="d", host="h", reason="another policy")),
    "replica 1: not training (lost)": lambda: Replicas("ab").loses("b").members(0),
}


@pytest.mark.parametrize("words", MISSING)
def test_a_run_that_trains_but_lacks_something_is_not_green(words):
    run = MISSING[words]()
    status, (style, text) = run.status(), shown(run)
    assert (status.state, status.health) == ("running", "warning") and "yellow" in style
    assert words in json.dumps(status.warnings) and words in text
    first, *_ = head = run.text().partition("\n\n")[0].splitlines()
    assert "warning" in first and words in " ".join(" ".join(head).split())


def one_host():
    return Healthy(nodes="a", active=1, maximum=1).keeps("a", copies=1, copies_wanted=1)


PERMANENT = {
    "there is no standby": lambda: Healthy(nodes="ab", maximum=2),
    "only one copy": one_host,
    "one copy in memory": lambda: Healthy('{"checkpoint": {"replicas": 1}}').keeps("ab", copies=1, copies_wanted=1),
    "training state is not kept": lambda: Healthy('{"checkpoint": {"enabled": false}}'),
    "detection is off": lambda: Healthy('{"detection": {"enabled": false}}'),
    "no policy was given": lambda: Healthy(None),
}


@pytest.mark.parametrize("words", PERMANENT)
def test_what_follows_from_the_settings_is_advice_and_no_warning(words):
    run = PERMANENT[words]()
    assert (run.status().health, run.status().warnings) == ("ok", ())
    assert words in json.dumps(run.status().not_covered) and words in " ".join(run.text().split())
    assert words not in run.text(verbose=False) and "--verbose" in run.text(verbose=False)


def test_a_new_warning_of_a_single_host_stands_alone():
    run = one_host().keeps("a", copies=1, copies_wanted=1, problem="the disk is full")
    assert [line for line in run.text(verbose=False).splitlines() if "!" in line] == ["! a: the disk is full"]


def test_a_silent_node_or_store_is_not_green():
    run = Healthy()
    assert run.status({"b": LeaseAge(moved=False, age_s=1.25)}).warnings == ("b: the heartbeat is late",)
    view = live_view("demo", "h:1", run.status({"b": LeaseAge(moved=True, age_s=1.0)}), None, 1)
    assert (view.health, stale_view(view, "refused", silent_s=12.0, gone_s=11.0).health) == ("ok", "warning")


def test_a_run_that_does_not_train_is_green_only_if_it_has_succeeded():
    run = Healthy(nodes="ab")
    for node in "ab":
        run.write(Done(generation=1, node_id=node, incarnation=f"{node}1"))
    assert (run.status().health, run.status().warnings) == ("ok", ())
    assert Run("a").status().health == Healthy().loses("b").status().health == "warning"


def test_the_warnings_do_not_grow_with_the_nodes():
    nodes = [f"n{number}" for number in range(100)]
    run = Healthy(nodes=nodes)
    for node in nodes:
        run.keeps([node], problem=f"cannot reach {node}")
    assert run.status().warnings[3:] == ("and 97 more of this kind",)
