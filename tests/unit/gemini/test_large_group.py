"""The coordinator of a large group judges many reports together, and every vault still gets the verdict."""

from dataclasses import dataclass, field
from types import SimpleNamespace

from lmres.gemini.protocol import messages
from lmres.gemini.protocol.coordinator import VaultReport
from lmres.gemini.protocol.inventory import SnapshotKey
from lmres.gemini.vault.replication.coordinator_link import CoordinatorLink

NAMES = tuple(f"n{number}" for number in range(100))


@dataclass(eq=False)
class Channel:
    closed: bool = False
    got: list[messages.Verdict] = field(default_factory=list)

    def send(self, message: messages.Verdict) -> None:
        self.got.append(message)


class Group:
    def __init__(self) -> None:
        self.timers: list = []
        options = messages.VaultOptions(run_id="r", node_id="n0", address="127.0.0.1")
        loop = SimpleNamespace(call_later=lambda _s, act: self.timers.append(act))
        self.coordinator = CoordinatorLink(SimpleNamespace(options=options, loop=loop), on_verdict=lambda *_: None)
        self.channels = {name: Channel() for name in NAMES[1:]}

    def begin(self, generation: int) -> None:
        task = messages.Assignment(generation=generation, ranks=(0,), world_size=100, topology="t", members=NAMES)
        self.coordinator.assign(task, None, is_new_generation=True)

    def capture(self, key: SnapshotKey) -> None:
        reports = {n: VaultReport(node_id=n, complete=frozenset({key}), settled_step=key.step) for n in NAMES}
        self.coordinator.report(reports["n0"])
        for name, channel in self.channels.items():
            self.coordinator.receive_report(channel, messages.Report(key.origin, reports[name]))


def test_the_reports_of_one_step_are_judged_once() -> None:
    group = Group()
    group.begin(1)
    for step in (1, 2):
        group.capture(SnapshotKey(step, 1))
        assert len(group.timers) == 1
        group.timers.pop()()
        assert {(len(c.got), c.got[-1].verdict.safe) for c in group.channels.values()} == {(step, SnapshotKey(step, 1))}
    late = Channel()
    group.coordinator.receive_report(late, messages.Report(1, VaultReport(node_id="n5")))
    group.timers.pop()()
    assert [message.verdict.safe for message in late.got] == [SnapshotKey(2, 1)]


def test_collected_reports_do_not_count_in_the_next_generation() -> None:
    group = Group()
    group.begin(1)
    group.capture(SnapshotKey(9, 1))
    group.begin(2)
    group.capture(SnapshotKey(1, 2))
    group.timers.pop()()
    assert group.coordinator.safe == SnapshotKey(1, 2) and not group.timers
