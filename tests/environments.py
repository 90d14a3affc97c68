"""The environments that tests need beside the present one. All lie in its folder.

*Layers* add packages to it: the frameworks, PEFT, torchao, the trackers, and the corpus's libraries and trainers.

The others have other versions of torch and of Python, the Python of conda-forge, or current frameworks. They lie in the
folder ``matrix``, and are brought up to date each time they are used. uv
installs the packages; it follows its own variables (``UV_CACHE_DIR``), and those of pip that name an index.

    python -m tests.environments [NAME...]     builds them without a test, and prints their interpreters
"""

from __future__ import annotations

import fcntl
import os
import re
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from lmres.system.torch_support import MIN_TORCH_VERSION

ROOT = Path(__file__).parent.parent
REQUIREMENTS = ROOT / "tests" / "requirements"
FOLDER = Path(sys.prefix) / "matrix"
PINNED = re.findall(r"^torch==(\S+)", (ROOT / "constraints.txt").read_text(encoding="utf-8"), re.MULTILINE)[0]
INSTALL_S = 1800
_PIP_OPTIONS = ("--no-input", "--no-cache-dir", "--no-compile", "--disable-pip-version-check")
_FROM_PIP = {
    "PIP_INDEX_URL": "UV_DEFAULT_INDEX",
    "PIP_EXTRA_INDEX_URL": "UV_INDEX",
    "PIP_FIND_LINKS": "UV_FIND_LINKS",
    "PIP_CERT": "SSL_CERT_FILE",
}


@dataclass(frozen=True)
class Environment:
    """``torch``: the first numbers of its version; empty for the newest one. ``more``: a list of further packages,
    ``tests/requirements/MORE.txt``. ``is_exact``: take PyPI's CUDA build of that version, even if an index offers a
    CPU build."""

    python: str
    torch: str
    is_conda: bool = False
    more: str = ""
    is_exact: bool = False


ENVIRONMENTS = {
    "oldest": Environment("3.10", MIN_TORCH_VERSION),
    "newest": Environment("3.12", ""),
    "pinned": Environment("3.11", PINNED),
    "pinned_cuda": Environment("3.11", PINNED, is_exact=True),
    "conda": Environment("3.13", "2.14", is_conda=True),
    "recent": Environment("3.13", "2.15"),
    "python314": Environment("3.14", "2.16"),
    "python315": Environment("3.15", "2.16"),
}
"""Those of the part ``matrix``. The release check has the first two, and a soak draws from all."""
OTHERS = {"current_frameworks": Environment("3.12", "2.16", more="frameworks_current")}

LAYERS = {
    "frameworks": ("", {"agents", "corpus", "drawn_programs", "frameworks", "modes", "slurm", "trainers"}),
    "lora": ("frameworks", {"modes"}),
    "torchao": ("", {"agents"}),
    "trackers": ("", {"agents", "drawn_programs"}),
    "libraries": ("frameworks", {"corpus", "drawn_programs", "trainers"}),
    "trainers": ("libraries", {"trainers"}),
}
"""For each, the layer below it and the parts that need it. ``tests/requirements/NAME.txt`` has its packages, and
``NAME_alone.txt`` those that are installed without their dependencies."""


class Missing(Exception):
    """This machine lacks a program without which the environment cannot be built."""


def name_in(test: str) -> str:
    """Return the environment of a test of the matrix, which is the last parameter in its id."""
    return re.split(r"[-[]", test)[-1].rstrip("]")


def prepare(parts_by_test: Mapping[str, str]) -> None:
    """Install what these tests need, so that their durations do not include the installation."""
    add_layers(set(parts_by_test.values()))
    names = {name_in(test) for test, part in parts_by_test.items() if part == "matrix"}
    for name in sorted((names & ENVIRONMENTS.keys()) | (OTHERS.keys() & parts_by_test.values())):
        print(f"updating the environment {name}", flush=True)
        try:
            build(name)
        except Missing as error:
            print(f"its tests will be skipped: it {error}", flush=True)


def add_layers(parts: set[str]) -> None:
    """Install the layers that these parts need, unless they are up to date."""
    for name, (below, users) in LAYERS.items():
        folder = Path(sys.prefix, name)
        packages, alone = REQUIREMENTS / f"{name}.txt", REQUIREMENTS / f"{name}_alone.txt"
        wanted = "".join(each.read_text() for each in (packages, alone) if each.exists())
        installed = folder / "installed.txt"
        if not users & parts or (installed.exists() and installed.read_text() == wanted):
            continue
        print(f"setting up {folder} (only once)", flush=True)
        _run(sys.executable, "-m", "venv", "--clear", "--without-pip", folder)
        own, lower = (
            sysconfig.get_path("purelib", "posix_prefix", {"base": Path(sys.prefix, each)}) for each in (name, below)
        )
        Path(own, "first.pth").write_text(f"import site; site.addsitedir({lower!r})\n")
        pip = (sys.executable, "-m", "pip", "--python", folder / "bin" / "python", "install", *_PIP_OPTIONS)
        _run(*pip, "-c", ROOT / "constraints.txt", "-r", packages)
        if alone.exists():
            _run(*pip, "--no-deps", "-r", alone)
        installed.write_text(wanted)


def build(name: str) -> Path:
    """Return the interpreter of an environment, which has this clone's lmres. Raises Missing."""
    wanted = (ENVIRONMENTS | OTHERS)[name]
    origin = "conda-" * wanted.is_conda + "pypi-" * wanted.is_exact
    folder = FOLDER / f"python{wanted.python}-{origin}torch{wanted.torch}{wanted.more}"
    python = folder / "bin" / "python"
    FOLDER.mkdir(exist_ok=True)
    with open(FOLDER / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # each install writes the clone's metadata; INSTALL_S bounds the holder
        uv = _uv()
        if not (folder / "made").exists() or not _is_python(python, wanted.python):
            shutil.rmtree(folder, ignore_errors=True)
            if wanted.is_conda:
                _conda(folder, f"python={wanted.python}", f"pytorch-cpu={wanted.torch}")
            else:
                _run(uv, "venv", "--no-project", "--python", find_python(wanted.python, uv), folder)
            (folder / "made").touch()
        requirement = f"torch==={wanted.torch}" if wanted.is_exact else f"torch=={wanted.torch}.*"
        torch = [requirement] if wanted.torch else ["--upgrade-package", "torch"]
        more = ["--requirements", str(REQUIREMENTS / f"{wanted.more}.txt")] if wanted.more else []
        _run(uv, "pip", "install", "--python", python, "--editable", f"{ROOT}[test,gpu]", *torch, *more)
    return python


def _uv() -> Path:
    own = FOLDER / "uv" / "bin" / "uv"
    if found := shutil.which("uv"):
        return Path(found)
    if not own.exists():
        _run(sys.executable, "-m", "pip", "install", "--no-input", "--upgrade", "--target", FOLDER / "uv", "uv")
    return own


def _conda(folder: Path, *packages: str) -> None:
    program = next(filter(None, map(shutil.which, ("micromamba", "mamba", "conda"))), None)
    if program is None:
        raise Missing(f"needs micromamba, mamba or conda, for {' and '.join(packages)} of conda-forge")
    _run(program, "create", "--yes", "--prefix", folder, "--override-channels", "--channel", "conda-forge", *packages)


def find_python(version: str, uv: Path | None = None) -> Path:
    """Return an interpreter of this version, such as ``3.13``. Raises Missing."""
    for python in _pythons(version, uv):
        if _is_python(python, version):
            return python
    folder = FOLDER / f"python{version}"
    try:
        if not _is_python(folder / "bin" / "python", version):
            _conda(folder, f"python={version}")
    except Missing:
        raise Missing(f"needs Python {version}: on PATH, in pyenv, or by `uv python install {version}`") from None
    return folder / "bin" / "python"


def _pythons(version: str, uv: Path | None) -> Iterator[Path]:
    """Yield what may be this version of Python."""
    if pyenv := shutil.which("pyenv"):
        yield from sorted(Path(_output(pyenv, "root")).glob(f"versions/{version}.*/bin/python"))
    if found := shutil.which(f"python{version}"):
        yield Path(found)
    if uv is not None and (found := _output(uv, "python", "find", "--no-project", "--system", version)):
        yield Path(found)


def _is_python(python: Path, version: str) -> bool:
    return python.exists() and _output(python, "--version").startswith(f"Python {version}.")


def _output(*command: str | Path) -> str:
    """Return what a command prints, or an empty text if it fails."""
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    return "" if done.returncode else done.stdout.strip()


def _run(*command: str | Path) -> None:
    env = {**{uv: os.environ[pip] for pip, uv in _FROM_PIP.items() if os.environ.get(pip)}, **os.environ}
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=INSTALL_S, check=False)
    assert done.returncode == 0, f"{' '.join(map(str, command))} failed:\n{done.stdout[-2000:]}{done.stderr[-4000:]}"


if __name__ == "__main__":
    for each in sys.argv[1:] or ENVIRONMENTS:
        try:
            print(f"{each}: {build(each)}", flush=True)
        except Missing as error:
            print(f"{each}: {error}", flush=True)
