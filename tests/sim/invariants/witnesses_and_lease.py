"""Closed connections find a loss early, but only together: two live witnesses (one where only one other lives) that
had a connection, and a lease that has stood still since.

Nobody whose lease moves is declared so, whatever breaks; where nothing goes wrong with requests, nobody who lives and
was not stopped. And it works: a dead agent of which two have noted the loss is declared within three intervals.

A decider counts from the moment it asked, so what it read may be younger by one request's time.
"""

from lmres.rendezvous.protocol.records import Gone, PeerLoss
from tests.sim.oracle import Invariant, Write

DRIFT = 0.93
INTERVALS = 3
SLACK_MS = 300
SLOWEST_MS = 1_000
SETTLED_MS = 5_000
"""After an outage a decider must have heard from a member before its silence says anything."""


class WitnessesAndLease(Invariant):
    def wrote(self, write: Write) -> None:
        match write.record:
            case Gone() if write.record.witnesses and write.by is not None:
                if write.record != self.oracle.records.get(write.key):
                    self._declared(write.record)
            case PeerLoss():
                self._noted(write.record)

    def _declared(self, gone: Gone) -> None:
        if gone.how != "lost":
            self.fail(f"{gone.incarnation} has left, and yet there are witnesses")
        noted = self._notes(gone.node_id, gone.incarnation)
        known = self.oracle.known_live[gone]  # somebody may be about to join
        needed = 2 if len(known | {gone.node_id}) > 2 else 1
        if len(set(gone.witnesses)) < needed or not set(gone.witnesses) <= noted.keys():
            self.fail(f"{gone.incarnation} was declared lost by {gone.witnesses}, noted was {sorted(noted)}")
        if self.world.keys.lease(gone.node_id) in self.oracle.torn:
            return
        s, now_ms = self.world.scenario, self.world.now_ms
        beat_ms = self.oracle.beat_ms.get(gone.incarnation, 0)
        first_ms = min(noted[w] for w in gone.witnesses)
        if beat_ms > first_ms:
            self.fail(f"the lease of {gone.incarnation} has moved since {gone.witnesses} noted a loss")
        asked_ms = SLOWEST_MS if s.slow_requests or self.world.slow_until_ms else 50
        if any(a <= max(beat_ms, first_ms) <= b + s.client_timeout_ms for a, b in self.world.freezes):
            asked_ms = s.client_timeout_ms
        waited_ms, quiet_ms = now_ms - first_ms + asked_ms, now_ms - beat_ms + asked_ms
        if waited_ms < s.interval_ms * DRIFT or quiet_ms < s.interval_ms * 1.5 * DRIFT:
            self.fail(f"{gone.incarnation} was declared lost {now_ms - first_ms} ms after the first note")
        process = self.oracle.process_of(gone.incarnation)
        # An outage too short to be noticed, just when connections break, may look like a missed heartbeat.
        hiccup = any(b - a < 2 * s.interval_ms and b > now_ms - 4 * s.interval_ms for a, b in self.world.freezes)
        # The heartbeats of those that use a stopped member of etcd wait there.
        held_up = self.world.cluster.held_up_ms > now_ms - 4 * s.interval_ms
        undisturbed = s.clean_network and not self.world.slow_until_ms and not hiccup and not held_up
        if undisturbed and process is not None and process.alive and process.paused_ms is None and not process.end_run:
            self.fail(f"{gone.incarnation} was declared lost by {gone.witnesses} and lives")

    def _noted(self, loss: PeerLoss) -> None:
        """The second note on a dead agent: within a while it must be known as lost."""
        died_ms = self.world.links.died_ms.get(loss.incarnation)
        if loss.back or died_ms is None:
            return
        known = self._since_last_beat(loss)
        if len(known | {loss.by}) < 2 or loss.by in known:
            return
        s, run_number, beat_ms = (
            self.world.scenario,
            self.oracle.run_number,
            self.oracle.beat_ms.get(loss.incarnation, 0),
        )
        if not s.clean_network:
            return
        since_ms = self.world.now_ms
        deciders = [
            p
            for p in self.world.living()
            if p.agent.cache.registered and p.node_id != loss.node_id and p.started_ms < died_ms - 3 * s.interval_ms
        ]

        def found() -> None:
            w = self.world
            disturbed = (
                self.oracle.run_number != run_number
                or w.slow_until_ms > since_ms - 2_000
                or any(b > since_ms - SETTLED_MS for _, b in w.freezes)
                or self.oracle.beat_ms.get(loss.incarnation, 0) != beat_ms
                or beat_ms > died_ms
                or self.oracle.torn
            )
            calm = [p for p in deciders if p.alive and p.paused_ms is None and p.leave is None and not p.end_run]
            if disturbed or len(calm) < 2 or not self.oracle.is_live(loss.node_id, loss.incarnation):
                return
            if len(self._since_last_beat(loss) & {p.node_id for p in calm}) < 2:
                return
            took = w.now_ms - died_ms
            self.fail(f"{loss.incarnation} died {took} ms ago, two have noted it, and it is not yet found lost")

        self.world.after(int(INTERVALS * s.interval_ms) + SLACK_MS - (since_ms - died_ms), found)

    def _since_last_beat(self, loss: PeerLoss) -> set[str]:
        """Whose notes are younger than its last heartbeat: an older one says nothing."""
        beat_ms = self.oracle.beat_ms.get(loss.incarnation, 0)
        return {by for by, ms in self._notes(loss.node_id, loss.incarnation).items() if ms > beat_ms}

    def _notes(self, node_id: str, incarnation: str) -> dict[str, int]:
        """When each live witness's standing note was written."""
        prefix = self.world.keys.key(PeerLoss, node_id)
        return {
            r.by: self.oracle.noted_ms[key]
            for key, r in sorted(self.oracle.records.items())
            if key.startswith(prefix)
            and key not in self.oracle.torn
            and r.incarnation == incarnation
            and not r.back
            and self.oracle.is_live(r.by, r.by_incarnation)
        }
