"""The automatic secret with late, returning and mixed hosts, under all invariants."""

from unittest import mock

import pytest

from lmres.rendezvous.agent import access
from lmres.rendezvous.protocol.demand import demand_for_hosts
from lmres.store.tcp.admission import Admission, Demand, Refusal
from tests.sim.access import run_access
from tests.sim.oracle import Violation
from tests.support import drawn

MAX_SEEDS = 100


@pytest.mark.parametrize("seed", drawn.seeds(30), ids=lambda seed: f"access{seed}")
def test_the_secret_costs_no_job_and_is_not_weakened_in_silence(seed):
    world = run_access(seed)
    assert world.admission.first_guest is None or world.sharing < 1


@pytest.mark.parametrize(("refusal", "first"), [(Refusal.NOT_NEEDED, 5), (Refusal.AGENT_HOST, 32), (Refusal.FULL, 52)])
def test_each_refusal_occurs(refusal, first):
    assert any(refusal in run_access(seed).refusals for seed in range(first, first + MAX_SEEDS))


def _full_once_it_trains(cache, now_ms):
    return Demand.FULL if cache.view.generation else Demand.NEEDED


def _never_full(cache, now_ms):
    demand = demand_for_hosts(cache, now_ms)
    return Demand.ROOM if demand is Demand.FULL else demand


PLANTED = {
    "late_hosts_are_refused": (access, "demand_for_hosts", _full_once_it_trains, "needed_hosts_join", 0),
    "dead_hosts_stay_connected": (Admission, "on_agent_disconnect", lambda *_: None, "needed_hosts_join", 34),
    "any_host_opens_the_run": (access, "demand_for_hosts", lambda *_: Demand.NEEDED, "private_unless_needed", 5),
    "a_full_run_has_room": (access, "demand_for_hosts", _never_full, "full_runs_admit_nobody", 0),
    "hosts_of_agents_are_forgotten": (Admission, "on_agent_connect", lambda *_: None, "other_users_stay_out", 0),
    "agents_believe_in_privacy": (access.StoreConnection, "is_private", lambda _: True, "never_weaker_in_silence", 3),
}
"""What is patched, the invariant that must find it, and the seed that found the bug when this was written."""


@pytest.mark.default
@pytest.mark.parametrize("name", sorted(PLANTED))
def test_planted_bug_is_found(name):
    *patch, invariant, first = PLANTED[name]
    for seed in range(first, first + MAX_SEEDS):
        try:
            with mock.patch.object(*patch):
                run_access(seed)
        except Violation as violation:
            assert str(violation).startswith(invariant)
            run_access(seed)  # the bug is what breaks it
            return
    pytest.fail(f"{name} was not found in {MAX_SEEDS} seeds")
