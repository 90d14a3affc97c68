"""A common path type for local files and for objects in a bucket."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from lmres.system.storage_url import is_url


@dataclass(frozen=True, slots=True)
class Url:
    """A URL that can be joined and split like a ``Path``, which would itself mangle it into ``s3:/bucket``."""

    text: str

    def __truediv__(self, name: str) -> Url:
        return Url(f"{self.text}/{name}")

    def __str__(self) -> str:
        return self.text

    @property
    def name(self) -> str:
        return self.text.rpartition("/")[2]

    @property
    def parent(self) -> Url:
        return Url(self.text.rpartition("/")[0])

    @property
    def scheme(self) -> str:
        return self.text.partition(":")[0]

    @property
    def root(self) -> Url:
        """The URL of the bucket or server, without a path."""
        return Url("/".join(self.text.split("/")[:3]))


StoragePath = Path | Url


def to_storage_path(directory: str | StoragePath) -> StoragePath:
    if isinstance(directory, str):
        if is_url(directory):
            return Url(directory.rstrip("/"))
        return Path(directory)
    return directory
