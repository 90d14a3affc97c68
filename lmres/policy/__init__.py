"""The policy, which configures how a run is protected and how it recovers from failures.

``schema`` declares the settings, ``yaml_nodes`` parses YAML, ``strict_yaml`` validates it, and ``load`` reads a policy
file.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from lmres.policy.schema import (
        Policy,
        diff_policies,
        parse_policy,
        policy_digest,
        policy_schema,
        policy_to_dict,
        policy_to_yaml,
    )

__all__ = [
    "Policy",
    "diff_policies",
    "parse_policy",
    "policy_digest",
    "policy_schema",
    "policy_to_dict",
    "policy_to_yaml",
]


def __getattr__(name: str) -> Any:
    # The schema is slow to import, and many users of this package only parse a path or a number.
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.schema"), name)
