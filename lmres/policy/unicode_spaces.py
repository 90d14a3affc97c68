"""Find the spaces that editors and web pages insert. They look ordinary, but become parts of names and values."""

import re
import unicodedata

UNICODE_SPACE = re.compile("[\u00a0\u2002-\u200b\u202f\u3000\ufeff]")


def find_unicode_space(text: str) -> tuple[int, str] | None:
    """Return the line and a message for the first such space outside the comments of a YAML or TOML text."""
    for number, line in enumerate(text.splitlines(), 1):
        if match := UNICODE_SPACE.search(re.sub(r"(^|[ \t])#.*", "", line)):
            found = f"found the character {unicodedata.name(match[0]).lower()}"
            escape = f"\\u{ord(match[0]):04x}"
            return number, f"{found}; write an ordinary space, or {escape} in double quotes if it is meant"
    return None
