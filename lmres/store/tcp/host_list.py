"""Tell whether an address belongs to one of the hosts that the scheduler has given to the job."""

import asyncio
from collections.abc import Sequence
from pathlib import Path

from lmres.system.addresses import current_addresses, parse_address

MIN_LOOKUP_INTERVAL_S = 1.0


def write_host_list(hosts: Sequence[str], directory: Path) -> str | None:
    """Write the file for a ``HostList``, since a command line could be too short. Return None if there are no hosts."""
    if not hosts:
        return None
    path = directory / "hosts"
    path.touch(mode=0o600)
    path.write_text("\n".join(hosts))
    return str(path)


class HostList:
    """The addresses of the job's hosts. Only the store's event loop may use it.

    The names are resolved again when an unknown address appears, because a replaced pod has a new one. The lookups run
    in threads, so that a slow name server does not delay the store.

    Args:
        file: The names or addresses of the hosts, one per line. Without a file, every address counts as listed.
    """

    def __init__(self, file: str | None) -> None:
        self._hosts = [] if file is None else Path(file).read_text().split()
        self._addresses: set[str] = set()
        self._lookup: asyncio.Task[None] | None = None
        self._next_lookup_s = 0.0

    async def has_address(self, address: str) -> bool:
        if not self._hosts or address in self._addresses:
            return True
        if self._lookup is None or self._lookup.done():
            self._lookup = asyncio.create_task(self._look_up())
        await asyncio.shield(self._lookup)
        return address in self._addresses

    async def _look_up(self) -> None:
        loop = asyncio.get_running_loop()
        await asyncio.sleep(self._next_lookup_s - loop.time())
        found = await asyncio.gather(*(asyncio.to_thread(current_addresses, host) for host in self._hosts))
        self._addresses = {str(parse_address(address)) for addresses in found for address in addresses}
        self._next_lookup_s = loop.time() + MIN_LOOKUP_INTERVAL_S
