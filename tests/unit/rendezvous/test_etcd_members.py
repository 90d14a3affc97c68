"""Which etcd members a run starts for itself."""

import pytest

from lmres.errors import ConfigError
from lmres.store.etcd.members import (
    ClusterMember,
    MemberAddress,
    MemberStart,
    format_initial_cluster,
    initial_members,
    is_cluster_complete,
    member_addresses,
    plan_member_start,
)

PLANNED = member_addresses([("h0", 100), ("h1", 100), ("h2", 100)])
SPARE = MemberAddress(host="h3", port=100, peer_port=101)


def member(address: MemberAddress, number: int, *, started: bool = True) -> ClusterMember:
    urls = (address.client_url,) if started else ()
    return ClusterMember(id=number, name=address.name, peer_urls=(address.peer_url,), client_urls=urls)


MEMBERS = tuple(member(address, number) for number, address in enumerate(PLANNED))


def step(
    own: MemberAddress | None = None,
    spare: MemberAddress | None = None,
    members: tuple[ClusterMember, ...] | None = MEMBERS,
    lost: tuple[int, ...] = (),
    is_first: bool = True,
) -> MemberStart | None:
    return plan_member_start(
        PLANNED, local_address=own, spare_address=spare, members=members, lost_ids=lost, is_first_start=is_first
    )


def test_peer_ports_are_free_of_other_endpoints() -> None:
    assert [address.peer_port for address in PLANNED] == [101, 101, 101]
    one_host = member_addresses([("h", 100), ("h", 101), ("h", 102), ("i", 101)])
    assert [address.peer_port for address in one_host] == [103, 104, 105, 102]
    assert [address.gate_port for address in one_host] == [201, 202, 203, 202]
    with pytest.raises(ConfigError, match=r"port.*65535"):
        member_addresses([("h", 65535)])


def test_urls() -> None:
    assert PLANNED[0].peer_url == "http://h0:101"
    assert MemberAddress(host="::1", port=1, peer_port=2).client_url == "http://[::1]:1"
    assert member(MemberAddress(host="::1", port=1, peer_port=2), 0).endpoints == (("::1", 1),)


def test_the_hosts_of_the_endpoints_found_a_cluster() -> None:
    assert step(PLANNED[0], members=None) == MemberStart(address=PLANNED[0], is_initial_member=True)
    assert step(None, SPARE, members=None) is None
    found = format_initial_cluster(PLANNED[0], initial_members(PLANNED))
    assert found == "lmres-h0:100=http://h0:101,lmres-h1:100=http://h1:101,lmres-h2:100=http://h2:101"


def test_a_cluster_is_complete_when_all_members_have_started() -> None:
    assert is_cluster_complete(MEMBERS, PLANNED)
    assert not is_cluster_complete(MEMBERS[:2], PLANNED)
    assert not is_cluster_complete((*MEMBERS[:2], member(PLANNED[2], 2, started=False)), PLANNED)


def test_two_hosts_are_refused() -> None:
    with pytest.raises(ConfigError, match="has no majority"):
        initial_members(PLANNED[:2])
    assert len(initial_members(PLANNED[:1])) == 1


def test_a_founder_may_start_late_but_only_once() -> None:
    late = (*MEMBERS[:2], member(PLANNED[2], 2, started=False))
    assert step(PLANNED[2], members=late) == MemberStart(address=PLANNED[2], is_initial_member=True)
    assert step(PLANNED[2], members=late, is_first=False) == MemberStart(address=PLANNED[2], replaces=late[2])


def test_a_member_that_was_added_but_never_started_is_added_again() -> None:
    """Its agent has died in between, or the answer was lost. It is none of the founders."""
    added = ClusterMember(id=7, peer_urls=(SPARE.peer_url,))
    assert step(None, SPARE, members=(*MEMBERS[:2], added)) == MemberStart(address=SPARE, replaces=added)


def test_a_host_that_comes_back_begins_as_a_new_member() -> None:
    assert step(PLANNED[1]) == MemberStart(address=PLANNED[1], replaces=MEMBERS[1])
    assert step(PLANNED[1], members=(MEMBERS[0], MEMBERS[2])) == MemberStart(address=PLANNED[1])


def test_another_host_takes_over_a_lost_member() -> None:
    assert step(None, SPARE) is None
    assert step(None, SPARE, lost=(1,)) == MemberStart(address=SPARE, replaces=MEMBERS[1])
    assert step(None, SPARE, members=MEMBERS[:2]) == MemberStart(address=SPARE)
    taken = (MEMBERS[0], member(SPARE, 7), MEMBERS[2])
    assert step(PLANNED[1], members=taken) is None
    names = format_initial_cluster(SPARE, (MEMBERS[0], ClusterMember(id=9, peer_urls=(SPARE.peer_url,))))
    assert names == "lmres-h0:100=http://h0:101,lmres-h3:100=http://h3:101"


def test_a_cluster_of_somebody_else_is_left_alone() -> None:
    foreign = tuple(ClusterMember(id=m.id, name="etcd0", peer_urls=m.peer_urls) for m in MEMBERS)
    assert step(PLANNED[0], SPARE, members=foreign, lost=(0, 1)) is None
