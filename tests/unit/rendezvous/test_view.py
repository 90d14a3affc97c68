"""How the view treats records that are intact, damaged, misplaced or deleted."""

from lmres.rendezvous.protocol.codec import encode
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.records import Member, NodeOverride, Ready, RegistrationFence, RunKeys
from lmres.rendezvous.protocol.view import StoreView
from lmres.store.api import StoreEntry
from tests.golden.story import Story, started
from tests.support.samples import member_of

KEYS = RunKeys(run="r")


def test_a_damaged_record_keeps_its_last_value_and_can_be_replaced() -> None:
    story = started()
    key = story.keys.key(Member, "a")
    story.text(key, "{")
    assert story.view.member("a") is not None
    assert story.view.mod_revision(key) == story.revision
    assert key in story.view.decode_errors
    assert not story.view.has_record(story.view.member("a"))
    story.joins("a")
    assert key not in story.view.decode_errors
    assert story.view.has_record(story.view.member("a"))


def test_a_record_that_was_never_readable_is_absent_but_has_a_revision() -> None:
    view = StoreView(keys=KEYS)
    view.apply((StoreEntry(key=KEYS.key(Plan, 1), value="junk", create_revision=4, mod_revision=9),), 9)
    assert view.newest_plan() is None
    assert view.revision_of(Plan, 1) == 9
    assert view.revision_of(Plan, 2) == 0


def test_an_unreadable_registration_may_belong_to_a_live_agent() -> None:
    view = StoreView(keys=KEYS)
    view.apply((StoreEntry(key=KEYS.key(Member, "a"), value="junk", create_revision=4, mod_revision=9),), 9)
    assert view.live_members() == ()
    assert view.unreadable_members() == ("a",)


def test_a_record_under_the_key_of_another_is_ignored() -> None:
    story = started(standbys="c")
    member = story.view.member("c")
    plan = story.newest_plan()
    for key, record in (
        (story.keys.key(Member, "x"), member),
        (story.keys.key(Plan, 2), plan),
        (story.keys.key(NodeOverride, "a"), NodeOverride(node_id="b", kind="drain", generation=1, reason="r")),
    ):
        story.put(key, record)
        assert key in story.view.decode_errors
    assert story.view.member("x") is None
    assert story.newest_plan() is plan
    assert story.view.node_override("a") is None


def test_unknown_keys_are_ignored() -> None:
    view = StoreView(keys=KEYS)
    for key in (f"{KEYS.reg}future/thing", f"{KEYS.base}other", "/elsewhere", KEYS.lease("a")):
        view.apply((StoreEntry(key=key, value="{}", create_revision=1, mod_revision=1),), 1)
    assert view.stored == {}
    assert view.decode_errors == {}


def test_the_revision_never_goes_back() -> None:
    view = StoreView(keys=KEYS)
    view.apply((), 9)
    view.apply((), 4)
    assert view.revision == 9


def test_members_are_in_order_of_registration() -> None:
    story = Story().joins("b", "a")
    assert [m.node_id for m in story.view.live_members()] == ["b", "a"]
    story.joins("b")
    assert [m.node_id for m in story.view.live_members()] == ["a", "b"]


def test_gone_is_final_for_one_incarnation_only() -> None:
    story = Story().joins("a").goes("a")
    assert story.view.gone("a") is not None
    assert not story.view.is_live("a", "a.1")
    story.joins("a")
    assert story.view.gone("a") is None
    assert story.view.is_live("a", "a.2")
    assert not story.view.is_live("a", "a.1")


def test_drain_and_readmission() -> None:
    story = started(standbys="c")
    story.operator("drain", "c")
    assert "drained" in (story.view.quarantine_reason("c") or "")
    assert story.view.standbys() == ()
    story.operator("readmit", "c")
    assert [m.node_id for m in story.view.standbys()] == ["c"]


def test_plans_after() -> None:
    story = started(standbys="c")
    story.goes("a").commits()
    assert [p.generation for p in story.view.plans_after(0)] == [1, 2]
    assert [p.generation for p in story.view.plans_after(1)] == [2]


def test_dropped_records_are_forgotten() -> None:
    story = started()
    assert story.view.by_node(Ready, 1)
    story.view.drop([key for key in story.view.stored if key.startswith(story.keys.key(Ready, 1))])
    assert story.view.by_node(Ready, 1) == {}
    assert story.view.revision_of(Ready, 1, "a") == 0


def test_order_of_arrival_does_not_change_the_view() -> None:
    story = started(standbys="c").exits("b", -9, step=1)
    entries = [
        StoreEntry(key=k, value=encode(s.record), create_revision=s.create_revision, mod_revision=s.revision)
        for k, s in story.view.stored.items()
    ]
    turned = StoreView(keys=story.keys)
    turned.apply(reversed(entries), story.revision)
    assert turned.stored == story.view.stored
    assert turned.newest_plan() == story.newest_plan()
    assert turned.evidence(1) == story.view.evidence(1)


def test_the_registration_fence_names_the_last_agent_to_register() -> None:
    view = StoreView(keys=KEYS)
    fence = RegistrationFence(node_id="a", incarnation="a.1")
    view.apply(
        (StoreEntry(key=KEYS.key(RegistrationFence), value=encode(fence), create_revision=1, mod_revision=3),), 3
    )
    assert view.has_record(fence)
    assert view.revision_of(RegistrationFence) == 3


def test_node_ids_with_a_common_prefix_are_different_nodes() -> None:
    story = Story()
    member = member_of("a1", address="::1", boot_id="b")
    story.put(story.keys.key(Member, "a1"), member)
    assert story.view.member("a") is None
