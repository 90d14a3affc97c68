"""Where a file is: a path on this host, or a URL."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from lmres.system.storage_url import is_url


@dataclass(frozen=True, slots=True)
class Url:
    """A URL that is joined and split like a path. ``ValuePath`` itself would make ``s3:/bucket`` of it."""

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
        """The bucket, or the server."""
        return Url("/".join(self.text.split("/")[:3]))


StoragePath = Path | Url


def to_storage_path(directory: str | StoragePath) -> StoragePath:
    if isinstance(directory, str):
        if is_url(directory):
            return Url(directory.rstrip("/"))
        return Path(directory)
    return directory
