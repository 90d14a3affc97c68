"""Find the names that forwards and hooks change."""

from __future__ import annotations

from lmres.adapters.resume.variables.skipped_names import changed_names

PROGRAM = """
def main():
    count = other = 0
    def hook(module, inputs, outputs):
        nonlocal count
        count += 1
        own = 1
        seen.append(own)
    model.register_forward_hook(hook)
    weight.register_hook(lambda slope: norms.append(slope.norm().item()))
    weight.register_hook(make("a"))
    weight.register_post_accumulate_grad_hook(hook=functools.partial(late, name="b"))
    other += 1
    losses.append(loss)

def make(name):
    def inner(slope):
        table[name] = slope
        self.total += 1
    return inner

def late(parameter, name):
    helper(parameter)

def helper(parameter):
    stats["a"]["b"] = 2

class Model:
    def forward(self, x):
        self.calls += 1
        y = x
        return y
"""


def test_only_names_that_outlive_the_function() -> None:
    assert changed_names(PROGRAM) == {"count", "seen", "norms", "table", "total", "stats", "calls"}


def test_source_that_is_not_python_changes_nothing() -> None:
    assert changed_names("def broken(:") == frozenset()
