"""``ImportWatcher`` reports the import of a module once, whatever other import hooks do."""

import importlib
import importlib.util
import sys
from collections.abc import Iterator
from importlib.machinery import ModuleSpec, SourceFileLoader
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from lmres.adapters.interpose.imports import ImportWatcher, when_imported

NAME = "watched_module"


class Around:
    """A loader that wraps another one, like those of tools that trace or patch imports."""

    def __init__(self, inner: Any) -> None:
        self.inner = inner

    def create_module(self, spec: ModuleSpec) -> ModuleType | None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        self.inner.exec_module(module)


class Rigid(Around):
    """A loader whose class cannot be changed."""

    __slots__ = ("more",)


class Asks:
    """A finder that asks all other finders for the module and wraps the loader that they return."""

    def __init__(self, kind: Any) -> None:
        self.kind = kind
        self.is_asking = False

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        if self.is_asking or name != NAME:
            return None
        self.is_asking = True
        try:
            spec = importlib.util.find_spec(name)
        finally:
            self.is_asking = False
        if spec is not None and self.kind is not None:
            spec.loader = self.kind(spec.loader)  # type: ignore[assignment]
        return spec


def on_instance(loader: Any) -> Any:
    inner = loader.exec_module
    loader.exec_module = lambda module: inner(module)  # noqa: PLW0108
    return loader


class OneLoader:
    """A finder that always returns the same loader."""

    def __init__(self, file: Path) -> None:
        self.loader = SourceFileLoader(NAME, str(file))

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        return importlib.util.spec_from_loader(name, self.loader) if name == NAME else None


@pytest.fixture
def module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    file = tmp_path / f"{NAME}.py"
    file.write_text("")
    monkeypatch.syspath_prepend(str(tmp_path))
    monkeypatch.setattr(sys, "meta_path", list(sys.meta_path))
    yield file
    sys.modules.pop(NAME, None)


@pytest.mark.parametrize("is_first", [True, False])
@pytest.mark.parametrize("other", ["asks", "around", "rigid", "on instance", "one loader"])
def test_an_import_is_reported_once(
    module: Path, other: str, is_first: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    calls: list[ModuleType] = []
    others: dict[str, Any] = {
        "asks": Asks(None),
        "around": Asks(Around),
        "rigid": Asks(Rigid),
        "on instance": Asks(on_instance),
        "one loader": OneLoader(module),
    }
    watch = ImportWatcher()
    watch.callbacks[NAME] = [(calls.append, "it is not seen")]
    sys.meta_path[:0] = [others[other], watch] if is_first else [watch, others[other]]
    for _ in range(3):
        importlib.util.find_spec(NAME)
    found = importlib.import_module(NAME)
    if other == "one loader" and is_first:
        assert calls == [], "nobody asks the watch"
    else:
        assert calls == [found]
    assert capsys.readouterr().err == ""


def test_one_finder_serves_all(module: Path) -> None:
    calls: list[str] = []
    for name in ("one", "two"):
        when_imported(NAME, lambda _, name=name: calls.append(name), "")  # type: ignore[misc]
    importlib.import_module(NAME)
    assert calls == ["one", "two"]
    assert sum(isinstance(finder, ImportWatcher) for finder in sys.meta_path) == 1


@pytest.mark.parametrize("fails_first", [False, True])
def test_an_import_that_has_begun_is_reported_at_its_end(
    module: Path, monkeypatch: pytest.MonkeyPatch, fails_first: bool
) -> None:
    calls: list[str] = []
    hook: Any = ModuleType("hook")
    hook.call = lambda: when_imported(NAME, lambda found: calls.append(found.last), "")
    monkeypatch.setitem(sys.modules, "hook", hook)
    if fails_first:
        module.write_text("import hook; hook.call(); hook.call = str; raise ValueError")
        with pytest.raises(ValueError):
            importlib.import_module(NAME)
        assert calls == []
        module.write_text("last = 'the whole module'")
        importlib.invalidate_caches()
    else:
        module.write_text("import hook; hook.call(); last = 'the whole module'")
    found = importlib.import_module(NAME)
    assert calls == ["the whole module"]
    assert type(found.__spec__) is ModuleSpec
