"""Encrypt the credentials that the training loop has assigned, such as a refreshed token.

No setup creates such a string again, so a snapshot must hold it. It is sealed with each of the secrets that a later
worker may have: the run's, the user's, and the one in the checkpoint directory.
"""

import base64
import contextlib
import functools
import os
from collections.abc import Iterator, Sequence

from lmres.adapters.variables.nodes import Graph, is_node
from lmres.errors import ConfigError, RecordError
from lmres.link.environment import KEY_FILES_VARIABLE
from lmres.system.auth import Secret
from lmres.system.credentials import suggests_credential
from lmres.system.user_secret import try_read_secret, user_secret_file

MIN_CHARS = 16
"""Issued tokens are longer than this, and the tokens of a language model are shorter."""
_MAX_KEYS = 32
"""A larger mapping is data, and its keys are not read as names."""
_CONTEXT = b"credential"


def find(graph: Graph) -> Iterator[str]:
    """Yield the long strings that a graph holds under a name that suggests a credential."""
    for node in graph:
        found = [node.values[position] for position in _named_positions(tuple(node.names))] if node.names else []
        if node.keys and len(node.keys) <= _MAX_KEYS:
            keyed = zip(node.keys, node.items, strict=True)
            found += [item for key, item in keyed if type(key) is str and suggests_credential(key)]
        for part in found:
            is_long_string = is_node(part) and graph[part[0]].label == "str"
            value = graph[part[0]].data if is_long_string else part
            if type(value) is str and len(value) >= MIN_CHARS:
                yield value


@functools.lru_cache(maxsize=1024)
def _named_positions(names: Sequence[str]) -> list[int]:
    return [position for position, name in enumerate(names) if suggests_credential(name)]


def _secrets() -> list[Secret]:
    files = list(filter(None, os.environ.get(KEY_FILES_VARIABLE, "").split("\n")))
    with contextlib.suppress(ConfigError):  # the other files may be enough
        files.append(user_secret_file())
    return list(dict.fromkeys(filter(None, (try_read_secret(file, may_be_exposed=True) for file in files))))


def seal(text: str) -> str:
    """Return the encrypted form of a credential, which consists of base64 and dots."""
    from lmres.system import encryption  # most programs never need it

    data = text.encode(errors="surrogatepass")
    return ".".join(base64.b64encode(encryption.seal(secret, data, context=_CONTEXT)).decode() for secret in _secrets())


def unseal(sealed: str) -> str | None:
    """Reverse ``seal``, or return None if this process has none of the secrets."""
    from lmres.system import encryption

    for secret in _secrets():
        for copy in sealed.split("."):
            with contextlib.suppress(RecordError, ValueError):
                data = encryption.unseal(secret, base64.b64decode(copy), context=_CONTEXT)
                return data.decode(errors="surrogatepass")
    return None
