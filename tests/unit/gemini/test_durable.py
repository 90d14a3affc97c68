"""The coordinator's decisions about files."""

from lmres.gemini.protocol import messages
from lmres.gemini.protocol.coordinator import Coordinator
from lmres.gemini.protocol.durable import WriteStatus
from lmres.gemini.protocol.retention import Retention
from tests.unit.gemini.reports import coordinator, has, key, keys


def tell(group: Coordinator, step: int, durable=(), **by_node: WriteStatus):
    reports = (
        has(name, step, settled_step=step, durable=keys(*durable), writing=by_node.get(name, WriteStatus()))
        for name in sorted(group.members)
    )
    return group.add_reports(*reports)


def failed(step: int, **more) -> WriteStatus:
    return WriteStatus(failed=key(step), problem="full", **more)


def test_the_lowest_replica_writes_a_shared_part():
    group = coordinator("a", "b", "c", durable_interval=1)
    digests = {"a": {4: "x", 5: "z"}, "b": {0: "x", 1: "y"}, "c": {2: "y", 3: "z"}}
    tell(group, 1, **{name: WriteStatus(shared={key(1): of_node}) for name, of_node in digests.items()})
    told = [dict(group.verdict_for(name).sharing).get(key(1)) for name in "abc"]
    assert told == [((4, 0), (5, 3)), None, ((2, 1),)]


def test_a_verdict_does_not_grow_with_the_group():
    def size(hosts: int) -> int:
        group = coordinator(*(f"n{n}" for n in range(hosts)), durable_interval=1)
        pairs = {f"n{n}": {rank: str(rank // 2) for rank in range(8 * n, 8 * n + 8)} for n in range(hosts)}
        tell(group, 1, **{name: WriteStatus(shared={key(1): digests}) for name, digests in pairs.items()})
        assert group.verdict_for("n1").sharing == ((key(1), ((9, 8), (11, 10), (13, 12), (15, 14))),)
        return len(messages.encode(messages.Verdict(1, group.verdict_for("n1"))))

    assert size(2) == size(2000)


def test_no_key_is_ordered_while_a_vault_writes():
    group = coordinator(durable_interval=10)
    assert tell(group, 10).persist == (key(10),)
    assert tell(group, 20, a=WriteStatus(is_busy=True)).persist == (key(10),)
    assert tell(group, 21).persist == (key(10),)
    assert tell(group, 30, b=WriteStatus(is_busy=True)).persist == (key(10),)
    assert tell(group, 30).persist == (key(10), key(30))


def test_a_key_counts_only_when_all_vaults_have_written_it():
    group = coordinator(durable_interval=10, retention=Retention(newest=1))
    tell(group, 20, [10])
    verdict = group.add_reports(has("b", 20, settled_step=20, durable=keys(10, 20), writing=WriteStatus()))
    assert (verdict.in_files, verdict.delete) == (key(10), ())
    verdict = tell(group, 20, [10, 20])
    assert (verdict.in_files, verdict.delete) == (key(20), (key(10),))


def test_failures_are_announced_once_and_their_keys_are_removed():
    group = coordinator(durable_interval=10, retention=Retention(newest=1))
    tell(group, 10)
    for step in range(20, 200, 10):
        tell(group, step, [10])
        assert key(step) not in tell(group, step, [10], a=failed(step), b=failed(step)).delete  # a stop may complete it
        verdict = tell(group, step + 1, [10], a=failed(step))
        assert key(step) in verdict.delete and key(10) not in verdict.delete and len(verdict.delete) < 5
    assert [(news.node_id, news.problem, news.newest_checkpoint) for news in group.checkpoints.health_changes] == [
        ("a", "full", key(10))
    ]
    tell(group, 200, [10])
    assert not tell(group, 200, [10, 200]).is_failing
    assert [(news.problem, news.newest_checkpoint) for news in group.checkpoints.health_changes[1:]] == [("", key(200))]


def test_a_new_hub_does_not_announce_the_same_failure_again():
    group = coordinator(durable_interval=10)
    tell(group, 10, b=WriteStatus(is_announced=True))
    assert tell(group, 10, a=failed(10)).is_failing and not group.checkpoints.health_changes
    tell(group, 20)
    tell(group, 20, [20], b=WriteStatus(is_announced=True))
    assert [news.problem for news in group.checkpoints.health_changes] == [""]


def test_a_slow_write_that_ends_is_kept():
    group = coordinator(durable_interval=10)
    tell(group, 10)
    assert tell(group, 15, a=failed(10, is_busy=True)).delete == ()
    verdict = tell(group, 16, [10])
    assert (verdict.in_files, verdict.delete, verdict.is_failing) == (key(10), (), False)
