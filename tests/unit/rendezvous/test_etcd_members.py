"""Which etcd members a run starts for itself."""

from __future__ import annotations

import pytest

from lmres.errors import ConfigError
from lmres.store.etcd.embedded.members import (
    KnownMember,
    Seat,
    Step,
    founders,
    initial_cluster,
    is_complete,
    next_step,
    seats_of,
)

SEATS = seats_of([("h0", 100), ("h1", 100), ("h2", 100)])
SPARE = Seat(host="h3", port=100, peer_port=101)


def member(seat: Seat, number: int, *, started: bool = True) -> KnownMember:
    urls = (seat.client_url,) if started else ()
    return KnownMember(id=number, name=seat.name, peer_urls=(seat.peer_url,), client_urls=urls)


MEMBERS = tuple(member(seat, number) for number, seat in enumerate(SEATS))


def step(
    own: Seat | None = None,
    spare: Seat | None = None,
    members: tuple[KnownMember, ...] | None = MEMBERS,
    lost: tuple[int, ...] = (),
    is_first: bool = True,
) -> Step | None:
    return next_step(SEATS, own=own, spare=spare, members=members, lost=lost, is_first=is_first)


def test_peer_ports_are_free_of_other_endpoints() -> None:
    assert [seat.peer_port for seat in SEATS] == [101, 101, 101]
    one_host = seats_of([("h", 100), ("h", 101), ("h", 102), ("i", 101)])
    assert [seat.peer_port for seat in one_host] == [103, 104, 105, 102]
    with pytest.raises(ConfigError, match=r"port.*65535"):
        seats_of([("h", 65535)])


def test_urls() -> None:
    assert SEATS[0].peer_url == "http://h0:101"
    assert Seat(host="::1", port=1, peer_port=2).client_url == "http://[::1]:1"
    assert member(Seat(host="::1", port=1, peer_port=2), 0).endpoints == (("::1", 1),)


def test_the_hosts_of_the_endpoints_found_a_cluster() -> None:
    assert step(SEATS[0], members=None) == Step(seat=SEATS[0], founds=True)
    assert step(None, SPARE, members=None) is None
    found = initial_cluster(SEATS[0], founders(SEATS))
    assert found == "lmres-h0:100=http://h0:101,lmres-h1:100=http://h1:101,lmres-h2:100=http://h2:101"


def test_a_cluster_is_complete_when_all_members_have_started() -> None:
    assert is_complete(MEMBERS, SEATS)
    assert not is_complete(MEMBERS[:2], SEATS)
    assert not is_complete((*MEMBERS[:2], member(SEATS[2], 2, started=False)), SEATS)


def test_two_hosts_are_refused() -> None:
    with pytest.raises(ConfigError, match="has no majority"):
        founders(SEATS[:2])
    assert len(founders(SEATS[:1])) == 1


def test_a_founder_may_start_late_but_only_once() -> None:
    late = (*MEMBERS[:2], member(SEATS[2], 2, started=False))
    assert step(SEATS[2], members=late) == Step(seat=SEATS[2], founds=True)
    assert step(SEATS[2], members=late, is_first=False) == Step(seat=SEATS[2], removed=late[2])


def test_a_member_that_was_added_but_never_started_is_added_again() -> None:
    """Its agent has died in between, or the answer was lost. It is none of the founders."""
    added = KnownMember(id=7, peer_urls=(SPARE.peer_url,))
    assert step(None, SPARE, members=(*MEMBERS[:2], added)) == Step(seat=SPARE, removed=added)


def test_a_host_that_comes_back_begins_as_a_new_member() -> None:
    assert step(SEATS[1]) == Step(seat=SEATS[1], removed=MEMBERS[1])
    assert step(SEATS[1], members=(MEMBERS[0], MEMBERS[2])) == Step(seat=SEATS[1])


def test_another_host_takes_over_a_lost_member() -> None:
    assert step(None, SPARE) is None
    assert step(None, SPARE, lost=(1,)) == Step(seat=SPARE, removed=MEMBERS[1])
    assert step(None, SPARE, members=MEMBERS[:2]) == Step(seat=SPARE)
    taken = (MEMBERS[0], member(SPARE, 7), MEMBERS[2])
    assert step(SEATS[1], members=taken) is None
    names = initial_cluster(SPARE, (MEMBERS[0], KnownMember(id=9, peer_urls=(SPARE.peer_url,))))
    assert names == "lmres-h0:100=http://h0:101,lmres-h3:100=http://h3:101"


def test_a_cluster_of_somebody_else_is_left_alone() -> None:
    foreign = tuple(KnownMember(id=m.id, name="etcd0", peer_urls=m.peer_urls) for m in MEMBERS)
    assert step(SEATS[0], SPARE, members=foreign, lost=(0, 1)) is None
