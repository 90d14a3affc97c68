"""The first plan follows the scheduler's order, whatever the order of arrival: no fit standby comes before a node that
trains. Nodes get their slots in that order, except those that stand in for a number that is missing, or for the
store's host. That host trains only if no fit standby is left."""

from lmres.rendezvous.protocol.plan import Plan
from tests.sim.oracle import Invariant


class SlotsInOrder(Invariant):
    def planned(self, plan: Plan, previous: Plan | None) -> None:
        racks = self.world.racks
        nodes = [*(n.node_id for n in plan.active), *plan.standby]
        if previous is not None or len(nodes) < 2 or any(n not in racks.places for n in nodes):
            return
        places, size = [racks.places[n] for n in nodes], len(plan.active)
        are_all_fit = not self.oracle.read(plan).unfit
        if are_all_fit and racks.held_back in nodes[:size] and plan.standby:
            self.fail(f"{plan.plan_id} gives a slot to the store's host, although {plan.standby} could train")
        if racks.held_back in plan.standby:
            held = nodes.index(racks.held_back)
            substitute = places.index(max(places[:size]))
            if places[held] < places[substitute]:  # check the order that they would have had without the exchange
                places[held], places[substitute] = places[substitute], places[held]
        if are_all_fit and any(place < max(places[:size]) for place in places[size:]):
            self.fail(f"{plan.plan_id} parks an earlier node than one that trains: {places}, of which {size} train")
        slots = places[:size]
        stand_ins = [place for slot, place in enumerate(slots) if place != slot]
        if stand_ins != sorted(stand_ins) or (slots != sorted(slots) and min(stand_ins) < size):
            self.fail(f"{plan.plan_id} gives its slots to the hosts at {slots} ({racks.hint})")
