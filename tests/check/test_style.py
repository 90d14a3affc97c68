"""The style checks report what they should, and nothing else."""

import ast

import pytest

from tests.check import prose_only, style


@pytest.mark.parametrize(
    ("code", "is_dense"),
    [
        ("a, b = 1, []", True),
        ("a = b = 0", True),
        ("a = 1 if x else 2 if y else 3", True),
        ("(event.set if x else event.clear)()", True),
        ("text = 's' * (count > 1)", True),
        ("rest = words[has_prefix:]", True),
        ("batch, self.queue = self.queue, []", False),
        ("a, b = pair", False),
        ("a = 1 if x else 2", False),
    ],
)
def test_dense_code(code, is_dense):
    assert bool(list(style.dense_code(ast.parse(code)))) == is_dense


def test_missing_arguments_are_named():
    code = 'def f(a, b, c, *, d):\n    """Do it.\n\n    Args:\n        a: One.\n        c: Three.\n    """'
    assert list(style.undocumented_arguments(ast.parse(code))) == [(1, "'Args:' of f lacks b, d")]


@pytest.mark.parametrize(
    ("code", "count"),
    [
        ("def _f(a, b, c, d): pass", 0),
        ("class A:\n    def _f(self, a, b, c, d): pass", 0),
        ("class _A:\n    def f(self, a, b, c, d): pass", 0),
        ("class A:\n    def __init__(self, a, b, c, d): pass", 1),
    ],
)
def test_private_helpers_need_no_description_of_their_arguments(code, count):
    assert len(list(style.undocumented_arguments(ast.parse(code)))) == count


def test_only_prose_is_ignored_in_a_comparison():
    original = prose_only.code_of('def f():\n    """Old."""\n    return "text"')
    assert prose_only.code_of('def f():\n    return "text"  # a comment') == original
    assert prose_only.code_of('def f():\n    """Old."""\n    return "other text"') != original
