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

from lmres import __version__
from lmres.cli.main import main
from tests.support.distributions import ROOT, build, copy_source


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
        assert not [text for text in texts if re.search(r"\w\.md\b|\bREADME\b", text)], path


def test_all_name_the_same_version(unpacked: dict[str, Path], capsys: pytest.CaptureFixture[str]) -> None:
    info = unpacked["wheel"] / f"lmres-{__version__}.dist-info"
    assert email.message_from_bytes((info / "METADATA").read_bytes())["Version"] == __version__
    assert (info / "licenses" / "LICENSE").exists()
    assert re.findall(r"^## (\S+)", (ROOT / "CHANGELOG.md").read_text(encoding="utf-8"), re.MULTILINE)[0] == __version__
    shown = subprocess.check_output(
        [sys.executable, "-m", "lmres", "-V"], cwd=unpacked["wheel"], text=True, timeout=120
    )
    assert shown == f"lmres {__version__}\n"
    for words in (["--version", "--json"], ["version", "--json"]):
        assert main(words) == 0
        assert json.loads(capsys.readouterr().out)["lmres"] == __version__
