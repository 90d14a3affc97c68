"""Which etcd members a run starts for itself."""

import pytest

from lmres.errors import ConfigError
from lmres.store.etcd.members import (
    KnownMember,
    MemberAddress,
    Step,
    founders,
    initial_cluster,
    is_complete,
    member_addresses,
    next_step,
)

PLANNED = member_addresses([("h0", 100), ("h1", 100), ("h2", 100)])
SPARE = MemberAddress(host="h3", port=100, peer_port=101)


def member(address: MemberAddress, number: int, *, started: bool = True) -> KnownMember:
    urls = (address.client_url,) if started else ()
    return KnownMember(id=number, name=address.name, peer_urls=(address.peer_url,), client_urls=urls)


MEMBERS = tuple(member(address, number) for number, address in enumerate(PLANNED))


def step(
    own: MemberAddress | None = None,
    spare: MemberAddress | None = None,
    members: tuple[KnownMember, ...] | None = MEMBERS,
    lost: tuple[int, ...] = (),
    is_first: bool = True,
) -> Step | None:
    return next_step(PLANNED, own=own, spare=spare, members=members, lost=lost, is_first=is_first)


def test_peer_ports_are_free_of_other_endpoints() -> None:
    assert [address.peer_port for address in PLANNED] == [101, 101, 101]
    one_host = member_addresses([("h", 100), ("h", 101), ("h", 102), ("i", 101)])
    assert [address.peer_port for address in one_host] == [103, 104, 105, 102]
    with pytest.raises(ConfigError, match=r"port.*65535"):
        member_addresses([("h", 65535)])


def test_urls() -> None:
    assert PLANNED[0].peer_url == "http://h0:101"
    assert MemberAddress(host="::1", port=1, peer_port=2).client_url == "http://[::1]:1"
    assert member(MemberAddress(host="::1", port=1, peer_port=2), 0).endpoints == (("::1", 1),)


def test_the_hosts_of_the_endpoints_found_a_cluster() -> None:
    assert step(PLANNED[0], members=None) == Step(address=PLANNED[0], founds=True)
    assert step(None, SPARE, members=None) is None
    found = initial_cluster(PLANNED[0], founders(PLANNED))
    assert found == "lmres-h0:100=http://h0:101,lmres-h1:100=http://h1:101,lmres-h2:100=http://h2:101"


def test_a_cluster_is_complete_when_all_members_have_started() -> None:
    assert is_complete(MEMBERS, PLANNED)
    assert not is_complete(MEMBERS[:2], PLANNED)
    assert not is_complete((*MEMBERS[:2], member(PLANNED[2], 2, started=False)), PLANNED)


def test_two_hosts_are_refused() -> None:
    with pytest.raises(ConfigError, match="has no majority"):
        founders(PLANNED[:2])
    assert len(founders(PLANNED[:1])) == 1


def test_a_founder_may_start_late_but_only_once() -> None:
    late = (*MEMBERS[:2], member(PLANNED[2], 2, started=False))
    assert step(PLANNED[2], members=late) == Step(address=PLANNED[2], founds=True)
    assert step(PLANNED[2], members=late, is_first=False) == Step(address=PLANNED[2], removed=late[2])


def test_a_member_that_was_added_but_never_started_is_added_again() -> None:
    """Its agent has died in between, or the answer was lost. It is none of the founders."""
    added = KnownMember(id=7, peer_urls=(SPARE.peer_url,))
    assert step(None, SPARE, members=(*MEMBERS[:2], added)) == Step(address=SPARE, removed=added)


def test_a_host_that_comes_back_begins_as_a_new_member() -> None:
    assert step(PLANNED[1]) == Step(address=PLANNED[1], removed=MEMBERS[1])
    assert step(PLANNED[1], members=(MEMBERS[0], MEMBERS[2])) == Step(address=PLANNED[1])


def test_another_host_takes_over_a_lost_member() -> None:
    assert step(None, SPARE) is None
    assert step(None, SPARE, lost=(1,)) == Step(address=SPARE, removed=MEMBERS[1])
    assert step(None, SPARE, members=MEMBERS[:2]) == Step(address=SPARE)
    taken = (MEMBERS[0], member(SPARE, 7), MEMBERS[2])
    assert step(PLANNED[1], members=taken) is None
    names = initial_cluster(SPARE, (MEMBERS[0], KnownMember(id=9, peer_urls=(SPARE.peer_url,))))
    assert names == "lmres-h0:100=http://h0:101,lmres-h3:100=http://h3:101"


def test_a_cluster_of_somebody_else_is_left_alone() -> None:
    foreign = tuple(KnownMember(id=m.id, name="etcd0", peer_urls=m.peer_urls) for m in MEMBERS)
    assert step(PLANNED[0], SPARE, members=foreign, lost=(0, 1)) is None
