"""Property tests do not depend on how fast the machine is."""

from tests.support import hypothesis_settings  # noqa: F401
