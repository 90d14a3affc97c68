"""Settings of hypothesis: no example fails for taking long, and a commit always gets the same examples.

With LMRES_TESTS_THOROUGH, which ``tests/run.sh --all`` sets, each run searches among new ones.
"""

import os

from hypothesis import HealthCheck, settings

settings.register_profile(
    "patient",
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
    derandomize="LMRES_TESTS_THOROUGH" not in os.environ,
)
settings.load_profile("patient")
