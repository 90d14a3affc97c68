"""The lint of the documents notices what is wrong."""

import pytest

from tests.check.documents import examples
from tests.check.documents.figures import unsupported
from tests.check.documents.names import is_file, is_name
from tests.support.repository import ROOT


@pytest.mark.parametrize(
    ("check", "text", "named"),
    [
        (examples.broken_links, "# Title\n[a](#title) [b](#other)", "#other"),
        (examples.refused_commands, "`lmres status` and `lmres mend`", "mend"),
        (examples.refused_commands, "```\nlmres status --nothing\n```", "--nothing"),
        (examples.invalid_policies, "```yaml\nschema_version: 1\nmodus: quorum\n```", "modus"),
    ],
)
def test_a_wrong_example_is_noticed(tmp_path, check, text, named):
    (page := tmp_path / "page.md").write_text(text)
    (problem,) = check(page)
    assert named in problem


def test_files_and_names_that_do_not_exist_are_noticed() -> None:
    page = ROOT / "lmres" / "quorum" / "README.md"
    assert is_file("manager.py", page) and is_name("checkpoint.durable.keep") and is_name("Plan.recovery_step")
    assert not any(is_file(text, page) for text in ("edge/manager.py", "strict_yaml.py", "lmres/quorum/edge/"))
    assert not any(map(is_name, ("checkpoint.durable.kept", "Plan.nothing", "lmres.quorum.edge", "errors.Nothing")))


@pytest.mark.parametrize("claim", ["0.23 to 0.44", "0.28 to 0.32", "takes 7 s", "| a kill | 1.5 s | 0.44 |"])
def test_an_outdated_figure_is_noticed(claim):
    source = (
        "| fault | time | ratio |\n| --- | --- | --- |\n| a | 1.5 s | 0.28 |\n| b | 2 s | 0.32 |\n| c | 3 s | 0.44 |\n"
    )
    assert unsupported(claim, source)
    assert not unsupported("0.28 to 0.44, in 2 s", source) + unsupported("| a kill | 1.5 s | 0.28 |", source)
