"""Transcripts of what an observer makes of closed connections: notes, heartbeats, and whom it finds lost when."""

from lmres.rendezvous.protocol.codec import encode
from lmres.rendezvous.protocol.leases import LeaseTable
from lmres.rendezvous.protocol.peer_loss import PeerLossTracker, loss_reason
from lmres.rendezvous.protocol.records import Gone, Lease, Member, PeerLoss, RunKeys
from lmres.rendezvous.protocol.view import StoreView
from lmres.store.api import StoreEntry
from tests.golden.story import Golden
from tests.support.samples import member_of

INTERVAL, TIMEOUT = 500, 5000


class Watch:
    """One observer, ``a``. Time passes by its looks, one each interval and one where it is told that one is due."""

    def __init__(self, nodes: str) -> None:
        self.keys = RunKeys(run="watch")
        self.view = StoreView(keys=self.keys)
        self.leases = LeaseTable(interval_ms=INTERVAL, timeout_ms=TIMEOUT)
        self.peer_losses = PeerLossTracker()
        self.now_ms = self.revision = self._number = 0
        self._beats: dict[str, tuple[str, StoreEntry]] = {}
        self._incarnations: dict[str, int] = {}
        self.lines = [f"a heartbeat each {INTERVAL} ms"]
        self.joins(nodes).beats(nodes)
        self._look()
        self.now_ms = INTERVAL
        self.beats(nodes)

    def _entry(self, key: str, record: object) -> StoreEntry:
        self.revision += 1
        return StoreEntry(key=key, value=encode(record), create_revision=1, mod_revision=self.revision)

    def _put(self, key: str, record: object) -> None:
        self.view.apply((self._entry(key, record),), self.revision)

    def _name(self, node: str) -> str:
        return f"{node}.{self._incarnations[node]}"

    def _tell(self, line: str) -> "Watch":
        self.lines.append(f"{self.now_ms:5d} {line}")
        return self

    def joins(self, nodes: str) -> "Watch":
        for node in nodes:
            self._incarnations[node] = self._incarnations.get(node, 0) + 1
            member = member_of(node, incarnation=self._name(node))
            self._put(self.keys.key(Member, node), member)
        return self._tell(f"joins: {' '.join(map(self._name, nodes))}")

    def goes(self, node: str) -> "Watch":
        gone = Gone(node_id=node, incarnation=self._name(node), how="lost", reason="told", by="a")
        self._put(self.keys.key(Gone, node), gone)
        return self._tell(f"gone: {self._name(node)}")

    def beats(self, nodes: str) -> "Watch":
        self._beat(nodes)
        return self._tell(f"heartbeats of {' '.join(nodes)}")

    def _beat(self, nodes: str) -> None:
        for node in nodes:
            lease = Lease(incarnation=self._name(node), counter=self.revision)
            self._beats[node] = (node, self._entry(self.keys.lease(node), lease))

    def notes(self, by: str, node: str, *, back: bool = False, refused: bool = False, incarnation: str = "") -> "Watch":
        self._number += 1
        parted = PeerLoss(
            node_id=node,
            incarnation=incarnation or self._name(node),
            by=by,
            by_incarnation=self._name(by),
            number=self._number,
            refused=refused,
            back=back,
        )
        self._put(self.keys.key(PeerLoss, node, by), parted)
        what = "are there again" if back else "broke, and new ones are refused" if refused else "broke"
        return self._tell(f"noted by {parted.by_incarnation}: connections to {parted.incarnation} {what}")

    def passes(self, ms: int, *, beating: str = "") -> "Watch":
        """Looks until then; each interval these nodes beat."""
        end, found = self.now_ms + ms, ""
        next_beat = self.now_ms + INTERVAL
        while self.now_ms < end and not found:
            due = self._look()
            due = INTERVAL if due is None else max(1, due)
            self.now_ms = min(end, next_beat, self.now_ms + due)
            if self.now_ms == next_beat:
                next_beat += INTERVAL
                self._beat(beating)
            self._look()
            found = self._found()
        words = f" with heartbeats of {' '.join(beating)}" if beating else ""
        return self._tell(f"=> {found or f'nobody is found lost in {ms} ms'}{words}")

    def stands_still(self, ms: int) -> "Watch":
        """The observer can not look."""
        self.now_ms += ms
        return self._tell(f"could not look for {ms} ms")

    def _look(self) -> int | None:
        self.leases.observe(self._beats.values(), self.now_ms)
        self.peer_losses.observe(self.view, self.leases, self.now_ms)
        return self.peer_losses.next_check_ms(self.view, self.leases, self._others(), self.now_ms)

    def _others(self) -> list[Member]:
        return [m for m in self.view.live_members() if m.node_id != "a"]

    def _found(self) -> str:
        found = [
            (m, self.peer_losses.witnesses_if_lost(self.view, self.leases, m, self.now_ms)) for m in self._others()
        ]
        reasons = [(m, loss_reason(self.leases.silence_ms(m.node_id, self.now_ms), by)) for m, by in found if by]
        return "; ".join(f"{m.incarnation} is lost: {reason}" for m, reason in reasons)


def test_disconnect_of_a_killed_node(golden: Golden) -> None:
    golden(Watch("abc").passes(200).notes("a", "b").notes("c", "b").passes(3000, beating="ac"))


def test_disconnect_is_noted_late_by_the_second(golden: Golden) -> None:
    golden(Watch("abcd").notes("a", "b").passes(1500, beating="acd").notes("c", "b").passes(1000, beating="acd"))


def test_disconnect_seen_by_one_witness_among_many(golden: Golden) -> None:
    golden(Watch("abc").notes("a", "b").passes(4000, beating="ac"))


def test_disconnect_of_two_that_are_alone(golden: Golden) -> None:
    golden(Watch("ab").notes("a", "b").passes(4000, beating="a"))


def test_disconnect_of_a_node_that_sends_heartbeats(golden: Golden) -> None:
    golden(Watch("abc").notes("a", "b").notes("c", "b").passes(4000, beating="abc"))


def test_disconnect_and_a_heartbeat_and_then_silence(golden: Golden) -> None:
    """The lease has moved after the notes: they say no more that it has died."""
    watch = Watch("abc").notes("a", "b").notes("c", "b").passes(500, beating="abc")
    golden(watch.passes(4000, beating="ac"))


def test_disconnect_report_is_withdrawn(golden: Golden) -> None:
    watch = Watch("abc").notes("a", "b").notes("c", "b").passes(300)
    golden(watch.notes("c", "b", back=True).passes(4000, beating="ac"))


def test_disconnect_seen_by_one_who_is_lost_itself(golden: Golden) -> None:
    golden(Watch("abcd").notes("c", "b").notes("d", "b").goes("d").passes(4000, beating="ac"))


def test_disconnect_of_an_earlier_incarnation(golden: Golden) -> None:
    watch = Watch("abc").notes("a", "b").notes("c", "b").goes("b").joins("b").beats("b")
    golden(watch.passes(2000, beating="ac"))


def test_disconnect_while_the_observer_could_not_look(golden: Golden) -> None:
    watch = Watch("abc").passes(500, beating="abc").stands_still(20_000).notes("a", "b").notes("c", "b")
    golden(watch.passes(3000, beating="ac"))


def test_disconnect_of_a_node_with_the_leader_of_the_store(golden: Golden) -> None:
    """The store was away too, but the process has certainly ended."""
    watch = Watch("abc").passes(500, beating="abc").stands_still(2_000)
    golden(watch.notes("a", "b", refused=True).notes("c", "b", refused=True).passes(3000, beating="ac"))


def test_disconnect_with_one_refusal_while_the_observer_could_not_look(golden: Golden) -> None:
    watch = Watch("abc").passes(500, beating="abc").stands_still(2_000)
    golden(watch.notes("a", "b", refused=True).notes("c", "b").passes(3000, beating="ac"))


def test_disconnect_after_the_observer_could_look_again(golden: Golden) -> None:
    """Once it has been heard from again, its silence says something."""
    watch = Watch("abc").passes(500, beating="abc").stands_still(20_000).passes(1000, beating="abc")
    golden(watch.notes("a", "b").notes("c", "b").passes(3000, beating="ac"))
