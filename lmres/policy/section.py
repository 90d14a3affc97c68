"""The base class of a group of settings. It is apart from the parser, so that using a policy needs no YAML."""

import functools
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, TypeGuard, get_type_hints


@dataclass(frozen=True, slots=True)
class Section:
    """Base class of a group of settings, whose fields are values, other sections or lists of sections."""

    @classmethod
    def implied(cls, given: Mapping[str, object]) -> Mapping[str, object]:
        """Return overrides for field defaults, based on the fields that the user has set explicitly (``given``)."""
        return {}

    def problems(self) -> Iterator[tuple[str, str]]:
        """Yield (field name, message) for each violated constraint that the field types cannot express.

        The parser calls this only after each field has passed its type check.
        """
        return iter(())


def is_section(kind: object) -> TypeGuard[type[Section]]:
    return isinstance(kind, type) and issubclass(kind, Section)


types_of_fields: Callable[..., Mapping[str, Any]] = functools.cache(get_type_hints)


def dotted_fields(section: type[Section]) -> Iterator[tuple[str, type[Section]]]:
    """Yield the dotted name of each field at any depth, and the section that declares it."""
    for name, field_type in types_of_fields(section).items():
        yield name, section
        if is_section(field_type):
            yield from ((f"{name}.{inner}", owner) for inner, owner in dotted_fields(field_type))
