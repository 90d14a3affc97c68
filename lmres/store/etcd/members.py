"""Decide which members of an embedded etcd cluster to start or replace.

If no etcd is listening at the run's endpoints, the agents start one member per endpoint. Every agent derives the same
member list from the endpoints, so forming the cluster needs no separate discovery.

A host that comes back has lost its member's data. The member must not rejoin under its old identity, because it has
forgotten its votes (Raft, section 5.2). The old member is therefore removed, and a new one is added.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from urllib.parse import urlsplit

import msgspec

from lmres.errors import ConfigError
from lmres.store.address import join_host_port

MEMBER_NAME_PREFIX = "lmres-"
"""The name prefix of embedded members. Agents never change the membership of a cluster without such a member."""
GATE_PORT_OFFSET = 101
"""The distance from a member's port to its gate's. Consecutive Slurm jobs use consecutive even ports."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberAddress:
    """The address of an embedded member.

    Attributes:
        host: The member's host.
        port: The port for clients.
        peer_port: The port for other members.
        gate_port: The port that hands out the run's secret, if the member is at an endpoint (see ``embedded.gates``).
        scheme: ``https`` if the run has a secret.
    """

    host: str
    port: int
    peer_port: int
    gate_port: int | None = None
    scheme: str = "http"

    @property
    def name(self) -> str:
        return f"{MEMBER_NAME_PREFIX}{self.host}:{self.port}"

    @property
    def client_url(self) -> str:
        return f"{self.scheme}://{join_host_port(self.host, self.port)}"

    @property
    def peer_url(self) -> str:
        return f"{self.scheme}://{join_host_port(self.host, self.peer_port)}"


class ClusterMember(msgspec.Struct, frozen=True, kw_only=True):
    """An entry in etcd's member list.

    ``client_urls`` is empty until the member has started. So is ``name``, unless the member is an initial one.
    """

    id: int = msgspec.field(name="ID")
    name: str = ""
    peer_urls: tuple[str, ...] = msgspec.field(name="peerURLs", default=())
    client_urls: tuple[str, ...] = msgspec.field(name="clientURLs", default=())

    @property
    def endpoints(self) -> tuple[tuple[str, int], ...]:
        """The ``(host, port)`` pairs at which the member serves clients."""
        urls = map(urlsplit, self.client_urls)
        return tuple((url.hostname, url.port) for url in urls if url.hostname and url.port)

    @property
    def hosts(self) -> tuple[str, ...]:
        """The hosts in the member's peer URLs, which are known even before the member has started."""
        hostnames = (urlsplit(url).hostname for url in self.peer_urls)
        return tuple(hostname for hostname in hostnames if hostname)


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberStart:
    """A decision to start an etcd member on this host.

    Attributes:
        address: The new member's address.
        is_initial_member: Whether the member is part of the cluster's bootstrap configuration. Otherwise it must be
            added to the running cluster first.
        replaces: The member to remove before the new member is added, if any.
    """

    address: MemberAddress
    is_initial_member: bool = False
    replaces: ClusterMember | None = None


def member_addresses(endpoints: Sequence[tuple[str, int]], scheme: str = "http") -> tuple[MemberAddress, ...]:
    """Return a member address for each endpoint. If another member uses one of its ports, it takes a higher one."""
    used_endpoints = set(endpoints)

    def take_port(host: str, port: int, offset: int) -> int:
        free_port = next((each for each in range(port + offset, 1 << 16) if (host, each) not in used_endpoints), None)
        if free_port is None:
            raise ConfigError(f"etcd needs further ports above {port} on {host}; choose a lower one for the endpoint")
        used_endpoints.add((host, free_port))
        return free_port

    return tuple(
        MemberAddress(
            host=host,
            port=port,
            peer_port=take_port(host, port, 1),
            gate_port=take_port(host, port, GATE_PORT_OFFSET),
            scheme=scheme,
        )
        for host, port in endpoints
    )


def plan_member_start(
    addresses: Sequence[MemberAddress],
    *,
    local_address: MemberAddress | None,
    spare_address: MemberAddress | None,
    members: Sequence[ClusterMember] | None,
    lost_ids: Collection[int],
    is_first_start: bool,
) -> MemberStart | None:
    """Decide whether an agent that runs no etcd member should start one, and how.

    Args:
        addresses: The planned member addresses, one per endpoint.
        local_address: A planned address on this host at which nothing is listening, if any.
        spare_address: Another free address on this host, if the agent may replace another host's member.
        members: The cluster's current members, or None if there is no cluster yet.
        lost_ids: The ids of the members that have exited or are unreachable.
        is_first_start: Whether this agent has not started any member yet.

    Returns:
        The member to start, or None if there is nothing to do.
    """
    if members is None:
        if local_address is None:
            return None
        return MemberStart(address=local_address, is_initial_member=True)

    address = local_address or spare_address
    if address is None or not is_embedded_cluster(members):
        return None

    existing = next((member for member in members if address.peer_url in member.peer_urls), None)
    if existing is not None:
        # An initial member may start late, but only once. A member that was added later has no name yet.
        is_late_initial_member = is_first_start and existing.name and not existing.client_urls
        if is_late_initial_member:
            return MemberStart(address=address, is_initial_member=True)
        return MemberStart(address=address, replaces=existing)

    if len(members) < len(addresses):
        return MemberStart(address=address)

    lost_member = next((member for member in members if member.id in lost_ids), None)
    if lost_member is None:
        return None
    return MemberStart(address=address, replaces=lost_member)


def is_embedded_cluster(members: Sequence[ClusterMember]) -> bool:
    """Return whether lmres agents started the cluster."""
    return any(member.name.startswith(MEMBER_NAME_PREFIX) for member in members)


def is_cluster_complete(members: Sequence[ClusterMember], addresses: Sequence[MemberAddress]) -> bool:
    """Return whether there are enough members, and all have started."""
    return len(members) >= len(addresses) and all(member.client_urls for member in members)


def format_initial_cluster(address: MemberAddress, members: Sequence[ClusterMember]) -> str:
    """Format the value of etcd's ``--initial-cluster`` flag for the member at ``address``."""
    names_by_url = {}
    for member in members:
        for url in member.peer_urls:
            names_by_url[url] = member.name or f"unnamed-{member.id}"
    names_by_url[address.peer_url] = address.name
    return ",".join(f"{name}={url}" for url, name in names_by_url.items())


def initial_members(addresses: Sequence[MemberAddress]) -> tuple[ClusterMember, ...]:
    """Return the member list of a new cluster. Raises ConfigError for two members, which cannot tolerate a failure."""
    if len(addresses) == 2:
        raise ConfigError(
            "no etcd is listening at the endpoint, and two hosts cannot form a fault-tolerant etcd cluster: "
            "if one fails, the other has no majority. List three hosts, or use store_type=tcp with one host"
        )
    return tuple(ClusterMember(id=0, name=address.name, peer_urls=(address.peer_url,)) for address in addresses)
