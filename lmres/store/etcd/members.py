"""The members that a run starts for itself, if no etcd listens at its endpoints: one for each endpoint.

Every agent derives the same members from the endpoints, so they need no other meeting point to form a cluster.

A host that comes back has lost its member's data. It must not take part again under the old identity, because it would
have forgotten what it has voted for (Raft, section 5.2). So the old member is removed and a new one is added.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from urllib.parse import urlsplit

import msgspec

from lmres.errors import ConfigError
from lmres.store.address import join_host_port

MEMBER_NAME_PREFIX = "lmres-"
"""The names of such members begin with this. Any other cluster is left as it is."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberAddress:
    """The place of one member. ``peer_port``: where it listens for the other members."""

    host: str
    port: int
    peer_port: int

    @property
    def name(self) -> str:
        return f"{MEMBER_NAME_PREFIX}{self.host}:{self.port}"

    @property
    def client_url(self) -> str:
        return f"http://{join_host_port(self.host, self.port)}"

    @property
    def peer_url(self) -> str:
        return f"http://{join_host_port(self.host, self.peer_port)}"


class ClusterMember(msgspec.Struct, frozen=True, kw_only=True):
    """A member as etcd lists it. ``client_urls`` is empty until it has started. So is ``name``, if the member was added
    later."""

    id: int = msgspec.field(name="ID")
    name: str = ""
    peer_urls: tuple[str, ...] = msgspec.field(name="peerURLs", default=())
    client_urls: tuple[str, ...] = msgspec.field(name="clientURLs", default=())

    @property
    def endpoints(self) -> tuple[tuple[str, int], ...]:
        """Return where clients can connect."""
        urls = map(urlsplit, self.client_urls)
        return tuple((url.hostname, url.port) for url in urls if url.hostname and url.port)

    @property
    def hosts(self) -> tuple[str, ...]:
        """Return where the member runs, also if it has not started."""
        hostnames = (urlsplit(url).hostname for url in self.peer_urls)
        return tuple(hostname for hostname in hostnames if hostname)


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberStart:
    """What an agent does to get a member on its host. ``founds``: the first members begin a new cluster. Otherwise the
    member is added to the cluster, after ``removed`` was taken out."""

    address: MemberAddress
    is_initial_member: bool = False
    replaces: ClusterMember | None = None


def member_addresses(endpoints: Sequence[tuple[str, int]]) -> tuple[MemberAddress, ...]:
    """Return an address for each endpoint. Its peer port is the next free one above the endpoint's port."""
    used_endpoints = set(endpoints)
    addresses = []
    for host, port in endpoints:
        peer_port = port + 1
        while (host, peer_port) in used_endpoints:
            peer_port += 1
        if peer_port >= 1 << 16:
            raise ConfigError(
                f"--rdzv-endpoint: no port above {port} is left on {host} for etcd peer traffic; choose a lower port"
            )
        used_endpoints.add((host, peer_port))
        addresses.append(MemberAddress(host=host, port=port, peer_port=peer_port))
    return tuple(addresses)


def plan_member_start(
    addresses: Sequence[MemberAddress],
    *,
    local_address: MemberAddress | None,
    spare_address: MemberAddress | None,
    members: Sequence[ClusterMember] | None,
    lost_ids: Collection[int],
    is_first_start: bool,
) -> MemberStart | None:
    """Return what an agent without a member must do, None for nothing.

    ``own``: the address on its host, if nothing listens there. ``spare``: another one on its host, if it may take over
    the member of another host. ``members``: the cluster as it is now, None if there is none yet. ``lost``: ids of the
    members that are out of reach. ``is_first``: this agent has started no member yet.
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
    return any(member.name.startswith(MEMBER_NAME_PREFIX) for member in members)


def is_cluster_complete(members: Sequence[ClusterMember], addresses: Sequence[MemberAddress]) -> bool:
    """Return whether there are enough members, and all have started."""
    return len(members) >= len(addresses) and all(member.client_urls for member in members)


def format_initial_cluster(address: MemberAddress, members: Sequence[ClusterMember]) -> str:
    """Return the members as etcd's option of this name wants them."""
    names_by_url = {}
    for member in members:
        for url in member.peer_urls:
            names_by_url[url] = member.name or f"unnamed-{member.id}"
    names_by_url[address.peer_url] = address.name
    return ",".join(f"{name}={url}" for url, name in names_by_url.items())


def initial_members(addresses: Sequence[MemberAddress]) -> tuple[ClusterMember, ...]:
    """Return the first members. Raises ConfigError for two."""
    if len(addresses) == 2:
        raise ConfigError(
            "--rdzv-endpoint: no etcd is listening there, and two hosts cannot form a fault-tolerant etcd cluster: "
            "if one fails, the other has no majority. List three hosts, or use store_type=tcp with one host"
        )
    return tuple(ClusterMember(id=0, name=address.name, peer_urls=(address.peer_url,)) for address in addresses)
