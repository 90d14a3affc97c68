"""Fill a new code version with the current contents of the running version's files.

A file that only the new code uses is kept when a worker first reads it, so its errors appear in the trial.
"""

import os
import time
from dataclasses import dataclass

from lmres.link.code import LIVE, LimitExceeded, digest_of, read_disk
from lmres.rendezvous.agent.code.disk import MAX_LISTED, describe_files, display_names, looks_like_output, relative_name
from lmres.rendezvous.agent.code.version import NodeVersion


@dataclass(frozen=True, slots=True, kw_only=True)
class StagedFiles:
    """The result of staging. ``CodeStaged`` describes the attributes."""

    changes_digest: str = ""
    changed: tuple[str, ...] = ()
    problem: str = ""


def copy_from_disk(running: NodeVersion, new: NodeVersion) -> StagedFiles:
    """Copy the files, and compile the Python files that have changed."""
    new.is_own = True
    new.began_s = time.time()
    new.job_began_s = running.job_began_s
    changes: dict[str, str] = {}
    problems = []
    for path, entry in sorted(running.files.entries.items()):
        if entry.kind == LIVE:
            new.files.mark_live(path)
            continue
        content = read_disk(path)
        if content is None:
            changes[path] = ""
            continue

        if digest_of(content) != entry.digest or path in running.missing:
            if looks_like_output(running.files, path, running.command):
                changes[path] = LIVE  # the content may change between the reads of two nodes
                new.files.mark_live(path)
                continue
            changes[path] = digest_of(content)
            if path.endswith(".py") and (problem := _compile_error(describe_files([path], new.root), content)):
                problems.append(problem)
        try:
            new.files.add(path, entry.kind, content, is_recent=entry.is_recent)
        except LimitExceeded as error:
            problems.append(f"{describe_files([path], new.root)} cannot be kept, because {error}; make it smaller")

    changes |= dict.fromkeys(changes.keys() & running.per_host, "per host")  # the hosts need not agree on the content
    by_name = {relative_name(path, new.root): digest for path, digest in changes.items()}
    return StagedFiles(
        changes_digest=_changes_digest(by_name),
        changed=display_names(changes, new.root)[:MAX_LISTED],
        problem=next(iter(problems), ""),
    )


def _changes_digest(changes: dict[str, str]) -> str:
    """Digest the new digests by name. Deletions count only alone, since a file may exist on just one host's disk."""
    if not changes:
        return ""
    edits = {name: digest for name, digest in changes.items() if digest}
    return digest_of(os.fsencode(repr(sorted((edits or changes).items()))))


def _compile_error(name: str, source: bytes) -> str:
    try:
        compile(source, f"<{name}>", "exec", dont_inherit=True)
    except SyntaxError as error:
        return f"{name}, line {error.lineno or 1}: {type(error).__name__}: {error.msg}"
    except (ValueError, RecursionError, MemoryError) as error:
        return f"{name} does not compile: {error!r}"
    return ""
