"""Identify lines by what they say, and find the variables of running loops."""

import sys

from lmres.adapters.resume.variables.bytecode import loop_variables, site_of


def sites(source):
    found = []
    exec(source, {"read": lambda *_: found.append(site_of(sys._getframe(1))), "a": 1, "b": 2})
    return found


def test_a_site_stays_when_its_line_moves():
    first, second = sites("x = read(a)\ny = read(b)")
    assert first != second
    assert sites("# a comment\n\ny = read( b )\nprint\nx = read(a)  # another") == [second, first]


def test_only_running_loops_count():
    for finished in range(2):  # noqa: B007
        pass
    for outer in range(1):  # noqa: B007
        for index, (left, right) in enumerate([(1, 2)]):  # noqa: B007
            found = set(loop_variables(sys._getframe()))
    assert found == {"outer", "index", "left", "right"}
