"""The version of the policy's schema. It has a module of its own, because the schema is slow to import."""

from typing import Final

SCHEMA_VERSION: Final = 1
