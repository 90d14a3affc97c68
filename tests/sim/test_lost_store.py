"""Stores that are lost, return empty, or are cut off while they live."""

from dataclasses import replace
from unittest import mock

import pytest

from lmres.rendezvous.protocol import agent, store_cache
from lmres.rendezvous.protocol.planner import restart_plan
from lmres.rendezvous.protocol.storeless import StorelessGroup
from tests.sim.lost_store import run_lost_store
from tests.sim.oracle import Violation
from tests.support import drawn

MAX_SEEDS = 100


@pytest.mark.parametrize("seed", drawn.seeds(30), ids=lambda seed: f"store{seed}")
def test_at_most_one_group_trains_and_the_state_outlives_the_store(seed):
    assert run_lost_store(seed).oracle.plans


SIGHTS = {"succeeds without the store": 6, "rejoins and trains on": 2, "rejoins": 2, "starts over": 2, "fence": 0}
"""The situations that must occur, with the seed in which each did when this was written."""


@pytest.mark.parametrize("sight", sorted(SIGHTS))
def test_each_situation_occurs(sight):
    assert any(sight in run_lost_store(seed).sights for seed in range(SIGHTS[sight], SIGHTS[sight] + MAX_SEEDS))


def _confirmed_for_all(group, now_ms, merge=StorelessGroup._merge_subtree):
    return replace(merge(group, now_ms), age_ms=0)


PLANTED = {
    "silent_hosts_confirm": (StorelessGroup, "_merge_subtree", _confirmed_for_all, "old_workers_are_fenced", 44),
    "any_group_is_the_only_one": (agent, "is_only_possible_group", lambda *_: True, "one_group_trains", 0),
    "nobody_is_spared": (store_cache, "spared_nodes", lambda *_: frozenset(), "", 0),
    "no_wait_for_silent_hosts": (restart_plan, "wait_for_silent_hosts", lambda *_: None, "live_state_is_kept", 54),
    "no_group_is_the_only_one": (agent, "is_only_possible_group", lambda *_: False, "state_outlives_store", 6),
}
"""What is patched, the invariant that must find it, and the seed that found the bug when this was written."""


@pytest.mark.parametrize("name", sorted(PLANTED))
def test_planted_bug_is_found(name):
    *patch, invariant, first = PLANTED[name]
    for seed in range(first, first + MAX_SEEDS):
        try:
            with mock.patch.object(*patch):
                run_lost_store(seed)
        except Violation as violation:
            assert str(violation).startswith(f"lost_store: {invariant}")
            run_lost_store(seed)  # the bug is what breaks it
            return
    pytest.fail(f"{name} was not found in {MAX_SEEDS} seeds")
