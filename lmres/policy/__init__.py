"""The policy, which configures how a run is protected and how it recovers from failures.

``schema`` declares the settings, ``strict_yaml`` parses and validates them, and ``load`` reads a policy file.
"""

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
