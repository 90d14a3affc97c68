"""Leases that become shorter and longer while hosts are cut off."""

from dataclasses import replace
from unittest import mock

import pytest

from lmres.rendezvous.agent.driver import LeaseFence
from lmres.rendezvous.protocol import silent_hosts
from lmres.rendezvous.protocol.leases import LeaseTable
from tests.sim.oracle import Violation
from tests.sim.short_leases import run_short_leases
from tests.support import drawn

MAX_SEEDS = 100


@pytest.mark.parametrize("seed", drawn.seeds(30), ids=lambda seed: f"lease{seed}")
def test_no_host_trains_beside_its_replacement(seed):
    assert run_short_leases(seed).oracle.plans


SIGHTS = {"lost early": 1, "lost late after a mistake": 10, "late heartbeat": 0, "fence": 0, "recovery": 0, "many": 3}
"""The situations that must occur, with the seed in which each did when this was written."""


@pytest.mark.parametrize("sight", sorted(SIGHTS))
def test_each_situation_occurs(sight):
    assert any(sight in run_short_leases(seed).sights for seed in range(SIGHTS[sight], SIGHTS[sight] + MAX_SEEDS))


def _fence_ignores_short_lease(fence, share):
    return round(fence.timeout_s * share * 1000)


def _needs_no_acknowledgement(leases, node_id):
    is_active = leases.last_seen(node_id).has_changed and node_id != "n0"
    return leases.short_timeout[0] if leases.short_timeout and is_active else leases.timeout_ms


def _any_acknowledgement_counts(leases, node_id):
    return silent_hosts.HOST_RULE.floor_ms if leases.last_seen(node_id).lease.timeout_revision else leases.timeout_ms


BESIDE = "no_host_trains_beside_its_replacement"
PLANTED = {
    "fence_ignores_short_lease": (LeaseFence, "_share_ms", _fence_ignores_short_lease, BESIDE, 7),
    "needs_no_acknowledgement": (LeaseTable, "timeout_of", _needs_no_acknowledgement, BESIDE, 16),
    "any_acknowledgement_counts": (LeaseTable, "timeout_of", _any_acknowledgement_counts, "", 5),
    "mistakes_are_forgotten": (silent_hosts.SilenceMeter, "on_cycle", lambda *_, **__: False, "wait_follows", 7),
    "floor_is_too_low": (silent_hosts, "HOST_RULE", replace(silent_hosts.HOST_RULE, floor_ms=4_000), "brief_", 2),
}
"""What is patched, the invariant that must find it, and the seed that found the bug when this was written."""


@pytest.mark.parametrize("name", sorted(PLANTED))
def test_planted_bug_is_found(name):
    *patch, invariant, first = PLANTED[name]
    for seed in range(first, first + MAX_SEEDS):
        try:
            with mock.patch.object(*patch):
                run_short_leases(seed)
        except Violation as violation:
            assert str(violation).startswith(f"short_leases: {invariant}")
            run_short_leases(seed)  # the bug is what breaks it
            return
    pytest.fail(f"{name} was not found in {MAX_SEEDS} seeds")
