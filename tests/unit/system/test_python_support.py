"""An interpreter whose frames cannot be read is named."""

import platform

from lmres.system import python_support


def test_a_python_that_is_too_new_gets_a_warning(monkeypatch):
    assert python_support.unsupported_reason() == ""
    monkeypatch.setattr(python_support, "MAX_PYTHON_VERSION", (3, 9))
    assert f"{platform.python_version()} is not supported" in python_support.unsupported_reason()
