"""Every test file belongs to a feature, and the end-to-end tests are grouped by feature."""

from tests.check import features, parts
from tests.check.features import FEATURES

FILES = parts.files()


def test_each_file_belongs_to_a_feature():
    assert sorted({*FILES} - {*features.files_of(FEATURES)}) == [], "add a pattern to tests/check/features.py"


def test_each_pattern_matches_a_file():
    patterns = [pattern for feature in FEATURES.values() for pattern in feature.patterns.split()]
    assert [each for each in patterns if not any(features.matches(file, each) for file in FILES)] == []


def test_a_feature_has_its_unit_contract_and_end_to_end_tests():
    assert {
        "tests/unit/rendezvous/test_hang_monitor.py",
        "tests/contract/rendezvous/test_stack_inspection.py",
        "tests/e2e/hangs/test_stuck.py",
    } <= {*features.files_of(["hangs"])}


def test_end_to_end_tests_and_their_helpers_are_in_separate_directories():
    for path in (parts.TESTS / "e2e").rglob("*.py"):
        directory = path.relative_to(parts.TESTS / "e2e").parts[0]
        if path.name != "__init__.py":
            assert directory in (FEATURES if path.name.startswith("test_") else ("kit", "programs")), path
