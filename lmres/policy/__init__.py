"""The policy: its settings (``schema``), and how its YAML file is read and checked."""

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
