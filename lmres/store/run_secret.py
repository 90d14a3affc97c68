"""The secrets with which a process starts or joins a store. ``lmres.rendezvous.agent.secret`` chooses them."""

import logging
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from lmres.system.advice import option_names
from lmres.system.auth import Secret
from lmres.system.user_secret import describe_other_readers, known_secret_files, try_read_secret

log = logging.getLogger("lmres")

PROBE_CLIENT_ID = "secret-probe"


def describe_mismatch(reason: str = "") -> str:
    """Return the error message for a process that was given no ``secret_file`` and cannot get the run's secret."""
    found = "the run does not have the same secret as this process, which was given no secret_file"
    if reason:
        found += f": {reason}"
    return (
        f"{found}. If the run is yours, run commands as its user on one of its hosts, or copy the file that the run's "
        f"log names, and {option_names().add_conf('secret_file=FILE')}. Agents of different users or containers need "
        "one common file (see lmres secret), or secret_file=none to run without a secret. If the run is someone "
        "else's, choose another port"
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class SecretChoice:
    """The secret files with which one agent starts or joins a store.

    Attributes:
        own: The file with the run's secret if this agent starts the store, or if the store hands out no secret.
        user_files: If not empty, a store that this agent starts creates a secret, and gives it to those who know one
            of these files.
        shared_file: The user's secret in the checkpoint directory, if there is one.
        accepts_none: Whether this agent joins a store that has no secret.
    """

    own: str | None = None
    user_files: tuple[str, ...] = ()
    shared_file: str | None = None
    accepts_none: bool = True

    def candidates(self, other_dirs: Iterable[str] = ()) -> Iterator[tuple[str | None, Secret | None]]:
        """Yield the files to try with their secrets, and then ``(None, None)`` if no secret is acceptable too.

        The files are read on each call, because another agent on this host may have obtained the secret meanwhile.
        """
        for file in dict.fromkeys((*self.user_files, self.own, self.shared_file, *known_secret_files(other_dirs))):
            if file is not None and (secret := try_read_secret(file, may_be_exposed=True)):
                yield file, secret
        if self.accepts_none:
            yield None, None


@dataclass(frozen=True, slots=True, kw_only=True)
class FoundSecret:
    """The secret of a running job.

    Attributes:
        secret: What its store and vaults demand, or None.
        is_private: Whether no host has got it without a proof.
    """

    secret: Secret | None
    is_private: bool


def warn_if_exposed(file: str | None) -> None:
    """Warn if other users can read a file that admits to the run."""
    if file is not None and (readers := describe_other_readers(file)):
        log.warning(
            "%s can now read the secret in %s, because its permissions were changed, and could join or stop this run. "
            "The run continues. To keep them out of the next run, give it a secret_file in another directory",
            readers,
            file,
        )
