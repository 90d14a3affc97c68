"""The destination of an export. Files are staged in a hidden folder, and moved into place once all are complete.

Unrelated files in an existing folder, such as a tokenizer, are preserved even with ``--overwrite``.
"""

import contextlib
import os
import secrets
import shutil
from collections.abc import Iterator
from pathlib import Path

from lmres.errors import ConfigError, DurableError

WEIGHTS_NAME = "model.safetensors"
"""The name that ``from_pretrained`` looks for."""
_SUFFIX = ".safetensors"
_TORCH_SAVE_SUFFIXES = (".pt", ".pth", ".bin", ".ckpt")
_DCP_INDEX = ".metadata"
_DCP_DATA = "__*.distcp"


class ExportTarget:
    """Validates the destination of an export, and moves the finished files there.

    Args:
        path: A folder, or a file name that ends in ``.safetensors``.
        export_format: ``safetensors`` or ``dcp``.
        overwrite: Whether an earlier export may be replaced.

    Attributes:
        folder: The folder that receives the files.
        main_file: The name of the file without which the export cannot be loaded. It is moved last.

    Raises:
        ConfigError: If the path is unsuitable, or the export would replace a file without ``overwrite``.
    """

    def __init__(self, path: Path, export_format: str, *, overwrite: bool) -> None:
        advice = f"pass a folder, or a file name that ends in {_SUFFIX}"
        if path.suffix in _TORCH_SAVE_SUFFIXES and not path.is_dir():
            raise ConfigError(f"--to {path}: exporting a file for torch.load is not supported; {advice}")

        is_file = path.suffix == _SUFFIX and not path.is_dir()
        self.path = path
        self.is_dcp = export_format == "dcp"
        self.overwrite = overwrite
        if is_file and self.is_dcp:
            raise ConfigError(f"--to {path}: --format dcp writes a folder; pass a name that does not end in {_SUFFIX}")
        if is_file:
            self.folder = path.parent
            self.main_file = path.name
        else:
            self.folder = path
            self.main_file = _DCP_INDEX if self.is_dcp else WEIGHTS_NAME

        if not self._existing_ancestor().is_dir():
            raise ConfigError(f"--to {path}: {self._existing_ancestor()} is a file; {advice}")
        self._check_no_conflict()

    def should_preserve(self, name: str) -> bool:
        """Return whether a file of this name already exists next to the weights and must not be replaced."""
        may_replace = self.overwrite and self.path == self.folder
        return os.path.lexists(self.folder / name) and not may_replace

    @contextlib.contextmanager
    def staged(self) -> Iterator[Path]:
        """Yield a staging folder, and move its files to the destination if the block succeeds.

        Raises:
            DurableError: If a file cannot be written or moved.
        """
        staging = self._existing_ancestor() / f".lmres-export-{secrets.token_hex(4)}"
        try:
            staging.mkdir()
            yield staging
            self._check_no_conflict()
            self._commit(staging)
        except OSError as error:
            raise DurableError(f"{self.path} cannot be written: {error.strerror or error}") from error
        finally:
            shutil.rmtree(staging, ignore_errors=True)

    def _existing_ancestor(self) -> Path:
        return next(folder for folder in (self.folder, *self.folder.parents) if os.path.lexists(folder))

    def _check_no_conflict(self) -> None:
        if (self.folder / self.main_file).is_dir():
            raise ConfigError(f"{self.folder / self.main_file} is a folder: pass a different --to")
        conflicts = [path for path in (self.folder / self.main_file, *self._stale_files()) if os.path.lexists(path)]
        if conflicts and not self.overwrite:
            raise ConfigError(f"{conflicts[0]} exists: pass a different --to, or --overwrite to replace it")

    def _stale_files(self) -> list[Path]:
        """Return the files of an earlier checkpoint in this format that must not be mixed with the new ones."""
        if self.is_dcp:
            return [self.folder / _DCP_INDEX, *self.folder.glob(_DCP_DATA)]
        if self.path == self.folder:
            return [self.folder / f"{WEIGHTS_NAME}.index.json"]
        return []

    def _commit(self, staging: Path) -> None:
        """Move the staged files to the destination, with a single rename if possible."""
        if not self.folder.exists():
            self.folder.parent.mkdir(parents=True, exist_ok=True)
            with contextlib.suppress(OSError):  # a mounted bucket cannot rename a folder
                staging.rename(self.folder)
                return
            self.folder.mkdir(exist_ok=True)

        for path in self._stale_files():
            path.unlink(missing_ok=True)
        for path in sorted(staging.iterdir(), key=lambda path: path.name == self.main_file):
            shutil.move(path, self.folder / path.name)
