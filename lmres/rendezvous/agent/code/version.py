"""One code version on this node, and its exchange with the other nodes.

The store has a *manifest* for each version: the names and digests of the files that any node has used. A node extends
the manifest with a compare-and-set, and only by what it lacks, so most nodes never write. A node copies the files that
it lacks from its own disk if their digests match. Otherwise it needs the *packs* with the contents, which only a
trusted store carries.

A file that two nodes have used with different contents is *per host*. Every node then keeps the one on its own disk.
"""

import json
import logging
import os
import shutil
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Annotated

import msgspec

from lmres.errors import StoreUnavailable
from lmres.link import code
from lmres.link.code import CONFIG, SOURCE, KeptVersion, digest_of, read_disk
from lmres.rendezvous.agent import shared_files
from lmres.rendezvous.agent.code.disk import DiskDigests, describe_files, relative_name
from lmres.rendezvous.agent.shared_files import SharedFiles

log = logging.getLogger("lmres")

_MAX_MANIFEST_BYTES = 8 << 20
_MAX_ATTEMPTS = 8


class _File(msgspec.Struct, array_like=True):
    """A file in a manifest. ``pack`` is the name of the upload with the content, if there is one."""

    kind: Annotated[str, msgspec.Meta(pattern=rf"^({SOURCE}|{CONFIG})\Z")]
    digest: str
    size: int
    is_recent: bool
    pack: str = ""


class _Manifest(msgspec.Struct):
    """The files of a version on all nodes, by ``relative_name``. ``packs`` has the length of each upload."""

    job_began_s: float
    began_s: float
    has_completed_setup: bool = False
    files: dict[str, _File] = {}
    live: set[str] = set()
    per_host: set[str] = set()
    packs: dict[str, int] = {}


class NodeVersion:
    """A code version on this node. Not thread-safe.

    Args:
        directory: The directory to create for the copies. Its name identifies the version in the store.
        root: The job's working directory.
        shared: The store's area for code versions.
        is_trusted: Returns whether the store may carry the contents of files.

    Attributes:
        is_own: Whether this node has launched or staged the version. Otherwise it only follows the other nodes.
        command: The command with which this node has launched the version.
        missing: The files that other nodes use, and that this node could not get.
        per_host: The files that differ between hosts.
    """

    def __init__(self, directory: Path, root: str, shared: SharedFiles, *, is_trusted: Callable[[], bool]) -> None:
        self.name = directory.name
        self.root = root
        self.files = KeptVersion(str(directory))
        self.began_s = time.time()
        self.job_began_s = self.began_s
        self.is_own = False
        self.command: Sequence[str] = ()
        self.missing: set[str] = set()
        self.per_host: set[str] = set()
        self._shared = shared
        self._is_trusted = is_trusted
        self._manifest_key = f"{self.name}/manifest"
        self._manifest_text = ""
        self._manifest_revision = 0
        self._published_revision = 0
        self._adopted_revision = 0
        self._adopted: set[str] = set()

        self.remove()
        directory.parent.mkdir(mode=0o700, exist_ok=True)
        self.files.create()

    def remove(self) -> None:
        shutil.rmtree(self.files.directory, ignore_errors=True)

    @property
    def is_in_store(self) -> bool:
        return bool(self._manifest_revision)

    @property
    def has_unpublished_changes(self) -> bool:
        return self.is_own and self.files.revision != self._published_revision

    def forget_store(self) -> None:
        """Treat the version as unpublished, because a new store has replaced the one that had it."""
        self._manifest_revision = 0
        self._published_revision = 0
        self._adopted_revision = 0

    def _poll_manifest(self) -> None:
        stored = self._shared.get_if_newer(self._manifest_key, self._manifest_revision)
        if stored is not None:
            self._manifest_text = stored.value
            self._manifest_revision = stored.mod_revision

    def _manifest(self) -> _Manifest:
        """Return a new copy of the manifest that was last read."""
        if not self.is_in_store:
            return _Manifest(self.job_began_s, self.began_s)
        return msgspec.convert(json.loads(shared_files.decode(self._manifest_text, _MAX_MANIFEST_BYTES)), _Manifest)

    def _path(self, name: str) -> str:
        return os.path.join(self.root, name)  # noqa: PTH118 (pathlib would drop the LINK_SUFFIX)

    # -- giving --------------------------------------------------------------------------------------------------------

    def publish(self) -> None:
        """Add what only this node knows to the manifest."""
        self.files.refresh()
        for _ in range(_MAX_ATTEMPTS):
            self._poll_manifest()
            manifest = self._manifest()
            self._upload(manifest, self._merge_into(manifest))
            text = shared_files.encode(json.dumps(msgspec.to_builtins(manifest)).encode())
            is_known = self.is_in_store and manifest == self._manifest()
            if is_known or self._shared.put(self._manifest_key, text, if_revision=self._manifest_revision):
                self._published_revision = self.files.revision
                return
        raise StoreUnavailable("other agents keep changing the list of the program's files")

    def _merge_into(self, manifest: _Manifest) -> list[str]:
        """Add this node's files to a manifest, within the limits of a version. Return the names that are new."""
        manifest.has_completed_setup |= self.files.has_completed_setup
        manifest.live |= {name for name in manifest.files if self.files.is_live(self._path(name))}
        free_bytes = dict(code.MAX_BYTES)
        for file in manifest.files.values():
            free_bytes[file.kind] -= file.size
        kinds = [file.kind for file in manifest.files.values()]
        room = {kind: code.MAX_FILES[kind] - kinds.count(kind) for kind in (SOURCE, CONFIG)}

        added = []
        conflicts = []
        for path, entry in self.files.kept().items():
            name = relative_name(path, self.root)
            listed = manifest.files.get(name)
            if name in manifest.live or name in manifest.per_host or path in self.missing:
                continue
            if listed is None and room[entry.kind] > 0 and entry.size <= free_bytes[entry.kind]:
                room[entry.kind] -= 1
                free_bytes[entry.kind] -= entry.size
                manifest.files[name] = _File(entry.kind, entry.digest, entry.size, entry.is_recent)
                added.append(name)
            elif listed is not None and listed.digest != entry.digest and path not in self.per_host:
                conflicts.append(path)

        if conflicts:
            log.warning(
                "this host runs other contents than another host in %s; each host keeps its own. If that is not "
                "intended, make the files equal and restart the job",
                describe_files(conflicts, self.root),
            )
        self.per_host.update(conflicts)
        manifest.per_host |= {relative_name(path, self.root) for path in self.per_host}
        return added

    def _upload(self, manifest: _Manifest, names: list[str]) -> None:
        if not names or not self._is_trusted():
            return
        contents = {manifest.files[name].digest: self.files.read(self._path(name)) for name in sorted(names)}
        encoded = shared_files.encode(msgspec.msgpack.encode(contents))
        pack = digest_of(encoded.encode())
        if self._shared.upload(f"{self.name}/packs/{pack}", encoded):
            manifest.packs[pack] = len(encoded)
            for name in names:
                manifest.files[name].pack = pack

    # -- taking --------------------------------------------------------------------------------------------------------

    def adopt(self, disk: DiskDigests) -> None:
        """Get the files of the manifest that this node lacks, and update ``missing``."""
        self._poll_manifest()
        if self._adopted_revision == self._manifest_revision and not self.missing:
            return
        manifest = self._manifest()
        self.files.refresh()
        self.per_host.update(map(self._path, manifest.per_host))
        if not self.is_own:
            self.began_s = manifest.began_s
            self.job_began_s = manifest.job_began_s

        for path in map(self._path, manifest.live):
            self.files.mark_live(path)

        foreign = self._foreign_names(manifest)
        packs: dict[str, dict[str, bytes]] = {}
        for name, file in manifest.files.items():
            path = self._path(name)
            if name in manifest.live or name in foreign:
                self.missing.discard(path)
            elif path in self.per_host:
                self._keep_own(path, file)
            elif path not in self.files.entries or path in self.missing:
                content = read_disk(path) if disk.get(path) == file.digest else None
                if content is None and self._is_trusted() and file.pack in manifest.packs:
                    if file.pack not in packs:
                        packs[file.pack] = self._download(file.pack, manifest.packs[file.pack])
                    content = packs[file.pack].get(file.digest)

                self.missing.add(path)
                if content is not None and digest_of(content) == file.digest and self._add(path, file, content):
                    self._adopted.add(path)
                    self.missing.remove(path)

        if manifest.has_completed_setup:
            self.files.record_folders(self.began_s)
            self.files.mark_setup_completed()
        self._adopted_revision = self._manifest_revision

    def lacking_on_disk(self, disk: DiskDigests) -> set[str]:
        """Return the files of the manifest that this host's disk cannot provide, without keeping any file."""
        self._poll_manifest()
        manifest = self._manifest()
        names = manifest.files.keys() - manifest.live - manifest.per_host - self._foreign_names(manifest)
        return {self._path(name) for name in names if disk.get(self._path(name)) != manifest.files[name].digest}

    def _foreign_names(self, manifest: _Manifest) -> set[str]:
        """Return the files in folders that this host lacks and that its own setup may create, as a download does."""
        folders = {name: Path(self._path(name)).parent for name in manifest.files}
        source_folders = {folder for name, folder in folders.items() if manifest.files[name].kind == SOURCE}
        others = (name for name, folder in folders.items() if folder not in source_folders)
        return {
            name for name in others if not code.is_in_config_folder(self._path(name)) and not folders[name].is_dir()
        }

    def _keep_own(self, path: str, file: _File) -> None:
        """Keep this host's own content of a per-host file, instead of one that came from another host."""
        self.missing.discard(path)
        if path not in self.files.entries or (path in self._adopted and not self.is_own):
            self._adopted.discard(path)
            content = read_disk(path)
            if content is not None:
                self._add(path, file, content)

    def _add(self, path: str, file: _File, content: bytes) -> bool:
        """Keep a file of the manifest, and return whether it fits."""
        try:
            self.files.add(path, file.kind, content, is_recent=file.is_recent, override=True)
        except code.LimitExceeded:
            return False
        return True

    def _download(self, pack: str, chars: int) -> dict[str, bytes]:
        packed = self._shared.download(f"{self.name}/packs/{pack}", chars)
        if packed is None:
            return {}
        return msgspec.msgpack.decode(packed, type=dict[str, bytes])
