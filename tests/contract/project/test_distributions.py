"""The wheel and the source distribution: complete, of one version, and without a dead link."""

import ast
import email
import json
import re
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest
from torch.distributed.run import get_args_parser

from lmres import __version__
from lmres.cli.main import build_parser, main
from tests.support.distributions import ROOT, build, copy_source
from tests.support.pages import commands


@pytest.fixture(scope="module")
def unpacked(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """Return the folder of each. The wheel is built from the source distribution, as pip would."""
    folder = tmp_path_factory.mktemp("distributions")
    with tarfile.open(build(copy_source(folder / "source"), "sdist", folder)) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(folder)
    sdist = folder / f"lmres-{__version__}"
    shutil.unpack_archive(build(shutil.copytree(sdist, folder / "again"), "wheel", folder), folder / "wheel", "zip")
    return {"sdist": sdist, "wheel": folder / "wheel"}


@pytest.mark.parametrize("kind", ["wheel", "sdist"])
def test_no_link_is_dead(unpacked: dict[str, Path], kind: str) -> None:
    pages = [path for pattern in ("*.md", "METADATA", "PKG-INFO") for path in unpacked[kind].rglob(pattern)]
    links = [(page, to) for page in pages for to in re.findall(r"\]\(([^)\s#]+)", page.read_text(encoding="utf-8"))]
    assert links
    assert not [(page, to) for page, to in links if "://" not in to and not (page.parent / to).exists()]


def test_the_wheel_has_all_of_the_package_but_its_pages(unpacked: dict[str, Path]) -> None:
    def files(root: Path) -> set[Path]:
        found = (path for path in (root / "lmres").rglob("*") if path.is_file())
        return {path.relative_to(root) for path in found if path.suffix not in (".md", ".pth", ".pyc")}

    assert files(unpacked["wheel"]) == files(ROOT)


def test_no_message_names_a_page() -> None:
    for path in (ROOT / "lmres").rglob("*.py"):
        nodes = list(ast.walk(ast.parse(path.read_text(encoding="utf-8"))))
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        texts = [str(node.value) for node in nodes if isinstance(node, ast.Constant) and node not in docstrings]
        assert not [text for text in texts if re.search(r"\w\.md\b|\bREADME\b(?!\.txt)", text)], path


def test_all_name_the_same_version(unpacked: dict[str, Path], capsys: pytest.CaptureFixture[str]) -> None:
    info = unpacked["wheel"] / f"lmres-{__version__}.dist-info"
    assert email.message_from_bytes((info / "METADATA").read_bytes())["Version"] == __version__
    assert (info / "licenses" / "LICENSE").exists()
    changelog = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
    assert re.findall(r"^## (\S+) (?!\(unreleased\))", changelog, re.MULTILINE)[0] == __version__
    assert f'\nversion = "{__version__}"' in (ROOT / "compat/torchft/pyproject.toml").read_text(encoding="utf-8")
    shown = subprocess.check_output(
        [sys.executable, "-m", "lmres", "-V"], cwd=unpacked["wheel"], text=True, timeout=120
    )
    assert shown == f"lmres {__version__}\n"
    for words in (["--version", "--json"], ["version", "--json"]):
        assert main(words) == 0
        assert json.loads(capsys.readouterr().out)["lmres"] == __version__


def test_twine_accepts_the_metadata_and_the_description(unpacked: dict[str, Path]) -> None:
    archives = [path for path in unpacked["wheel"].parent.iterdir() if path.is_file()]
    command = [sys.executable, "-m", "twine", "--no-color", "check", "--strict", *archives]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0 and done.stdout.count("PASSED") == 2, done.stdout + done.stderr


def test_the_commands_of_the_description_turn_protection_on(unpacked: dict[str, Path]) -> None:
    """The rendezvous backend takes snapshots only with a policy, and torchrun allows no restart by default."""
    description = unpacked["sdist"] / "PKG-INFO"
    (prefixed,) = commands(description, "lmres")
    build_parser().parse_args(prefixed)
    assert prefixed[0] == "run"
    plain = get_args_parser().parse_args(list(commands(description, "torchrun"))[-1])
    assert (plain.rdzv_backend, plain.rdzv_conf) == ("lm_resiliency", "policy=default")
    assert plain.max_restarts > 0
