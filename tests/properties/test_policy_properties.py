"""Whatever is in the file: a policy or a ConfigError that names the file, nothing else, and never slowly."""

import contextlib
from dataclasses import fields
from typing import Any, get_type_hints

import msgspec
import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st

from lmres.errors import ConfigError
from lmres.policy.schema import (
    Policy,
    diff_policies,
    parse_policy,
    policy_digest,
    policy_to_dict,
    policy_to_yaml,
)
from lmres.policy.section import Section
from lmres.policy.values import is_null_text
from lmres.rendezvous.options import RDZV_CONF_KEYS, encode_run_id, parse_endpoint
from tests.unit.rendezvous.options_kit import options

NAMES = [
    *(f.name for f in fields(Policy)),
    "interval_s",
    "timeout_s",
    "durable",
    "checkpoint.durable",
    ".",
    "<<",
    "=",
    "~",
]
SCALARS = st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=20) | st.dates()
TREES = st.recursive(
    SCALARS,
    lambda inner: (
        st.lists(inner, max_size=4)
        | st.dictionaries(st.sampled_from(NAMES) | st.text(max_size=8) | st.integers(), inner, max_size=5)
    ),
    max_leaves=20,
)
MARKS = [
    ": ",
    "\n",
    "  ",
    "- ",
    "[",
    "]",
    "{",
    "}",
    "&a ",
    "*a",
    "!!",
    "!x ",
    "'",
    '"',
    ">",
    "---",
    "...",
    "?",
    "#",
    "\t",
    ",",
    "%YAML 9.9\n",
    "\\UFFFFFFFF",
    "1e999",
    "0o7",
]
ODD = ["|", "\x00", "\ufeff", "\u2028", "\ud800"]
YAML_BITS = st.sampled_from([*NAMES, "schema_version: 1", *MARKS, *ODD])


def only_a_config_error(text: str) -> Policy | None:
    try:
        return parse_policy(text, source="file")
    except ConfigError as error:
        assert str(error).startswith("policy file: ")
        assert "  line " in str(error)
        return None


@pytest.mark.slow
@given(TREES)
def test_any_tree_is_a_policy_or_a_config_error(tree: object) -> None:
    only_a_config_error(yaml.safe_dump(tree))


@pytest.mark.slow
@given(st.dictionaries(st.sampled_from([f.name for f in fields(Policy)]), TREES))
def test_any_content_of_the_known_fields(tree: dict[str, object]) -> None:
    only_a_config_error(yaml.safe_dump({**tree, "schema_version": 1}))


@given(st.text() | st.lists(YAML_BITS, max_size=30).map("".join))
def test_any_text(text: str) -> None:
    only_a_config_error(text)
    only_a_config_error(f"schema_version: 1\n{text}")


def values(schema: dict[str, Any]) -> st.SearchStrategy[Any]:
    """Return values that this JSON Schema of a field allows."""
    if "anyOf" in schema:
        return st.one_of(*map(values, schema["anyOf"]))
    if "enum" in schema:
        return st.sampled_from(schema["enum"])
    match schema["type"]:
        case "null":
            return st.none()
        case "boolean":
            return st.booleans()
        case "array":
            return st.lists(values(schema["items"]), unique=True).map(tuple)
        case "string" if "examples" in schema:
            return st.sampled_from([*schema["examples"], "module:Outer.Class", "_ähnlich.b1:C"])
        case "string":
            return st.text(min_size=1, max_size=30).filter(lambda text: text.isprintable() and not is_null_text(text))
        case "integer":
            return st.integers(schema["minimum"], schema["maximum"])
    low, high = (schema.get(f"exclusive{end}", schema.get(end.lower())) for end in ("Minimum", "Maximum"))
    excluded = {"exclude_min": "exclusiveMinimum" in schema, "exclude_max": "exclusiveMaximum" in schema}
    return st.floats(low, high, **excluded)


def sections(section: type[Section]) -> st.SearchStrategy[Section]:
    """Return sections whose fields are valid, and that break no rule between fields."""
    kinds = get_type_hints(section, include_extras=True)
    strategies = {
        name: sections(kind)
        if isinstance(kind, type) and issubclass(kind, Section)
        else values(msgspec.json.schema(kind))
        for name, kind in kinds.items()
    }
    built = st.fixed_dictionaries({}, optional=strategies).map(lambda arguments: section(**arguments))
    return built.filter(lambda made: not list(made.problems()))


POLICIES = sections(Policy)


@pytest.mark.slow
@given(POLICIES)
def test_the_effective_policy_reads_back_as_itself(policy: Policy) -> None:
    text = policy_to_yaml(policy)
    again = parse_policy(text, source="again")
    assert again == policy
    assert policy_digest(again) == policy_digest(policy)
    assert policy_to_yaml(again) == text
    assert yaml.safe_load(text) == policy_to_dict(policy)


@pytest.mark.slow
@given(POLICIES, POLICIES)
def test_policies_differ_exactly_when_their_digests_do(one: Policy, two: Policy) -> None:
    differences = diff_policies(policy_to_dict(one), policy_to_dict(two))
    assert (policy_digest(one) == policy_digest(two)) == (not differences) == (one == two)


@pytest.mark.slow
@given(
    endpoint=st.text() | st.from_regex(r"\A\[?[a-z0-9:.]{0,12}\]?:?[0-9]{0,6}\Z"),
    run_id=st.text(max_size=300),
    nodes=st.tuples(st.integers(-2, 5), st.integers(-2, 5)),
    local_addr=st.none() | st.text(),
    config=st.dictionaries(
        st.sampled_from(sorted(RDZV_CONF_KEYS)) | st.text(), SCALARS | st.sampled_from(["tcp", "file", "3"])
    ),
)
def test_any_launch_options(
    endpoint: str, run_id: str, nodes: tuple[int, int], local_addr: str | None, config: dict[str, object]
) -> None:
    least, most = nodes
    with contextlib.suppress(ConfigError):
        found = options(
            config, endpoint=endpoint, run_id=run_id, min_nodes=least, max_nodes=most, local_addr=local_addr
        )
        assert found.run_key
        assert found.host
        assert found.port


@given(st.text())
def test_any_endpoint(text: str) -> None:
    with contextlib.suppress(ConfigError):
        host, port = parse_endpoint(text)
        assert host and 0 < port < 1 << 16


@given(st.text(min_size=1, max_size=256), st.text(min_size=1, max_size=256))
def test_different_runs_never_share_a_key(one: str, two: str) -> None:
    with contextlib.suppress(ConfigError):
        assert (encode_run_id(one) == encode_run_id(two)) == (one == two)
