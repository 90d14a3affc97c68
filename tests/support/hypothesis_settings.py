"""Settings of hypothesis: no example fails for taking long, and a commit always gets the same examples.

A soak searches among new ones. Hypothesis stores one that fails, and tries it first in the next such run.
"""

from hypothesis import HealthCheck, settings

from tests.support import drawn

settings.register_profile(
    "patient",
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
    derandomize=drawn.SEED is None,
)
settings.load_profile("patient")
