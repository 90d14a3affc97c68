"""Recording the order of imports adds little to a cold start, also with packages on a network file system."""

import os
import sys
import types

from lmres.link.modules import ImportOrderRecorder


def test_the_imports_of_an_installed_package_list_the_search_path_once(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "torch", sys.modules.get("torch", types.ModuleType("torch")))
    monkeypatch.setenv("LMRES_GENERATION", "1")
    recorder = ImportOrderRecorder()
    listed = []
    original = os.listdir

    def counted(path):
        listed.append(path)
        return original(path)

    monkeypatch.setattr(os, "listdir", counted)
    for folder in (tmp_path / "first", tmp_path / "added_later"):
        (folder / "library-1.dist-info").mkdir(parents=True)
        monkeypatch.syspath_prepend(folder)
        listed.clear()
        imports = compile("for name in 'abc': recorder.find_spec(name)", str(folder / "library.py"), "exec")
        exec(imports, {"recorder": recorder})
        assert listed.count(str(folder)) == 1
    assert list(recorder.entries.values()) == ["a", "b", "c"]
