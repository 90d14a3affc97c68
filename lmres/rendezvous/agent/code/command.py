"""Find the program in a worker's command, to replace its arguments or to run the copy of a wrapper script."""

import re
import shlex
from collections.abc import Sequence
from pathlib import Path

from lmres.link.code import SOURCE, KeptVersion, absolute, read_disk
from lmres.rendezvous.workers.fork_safety import is_from_torchrun

_PYTHON = re.compile(r"python[0-9.]*t?")
_SHELLS = ("sh", "bash", "dash")
_OPTION_WITH_VALUE = re.compile(r"-[WX]|[-+][a-z]*[oO]")


def arguments_start(command: Sequence[str]) -> int | None:
    """Return the index of the program's first argument, or None if the arguments are inside a shell's ``-c`` text.

    The program is the script or module of the first Python interpreter. Without one, it is the first script before any
    option, or else the executable.
    """
    if is_from_torchrun(command):
        return _operand(command, 0) + 1
    for index, word in enumerate(command):
        if _PYTHON.fullmatch(Path(word).name):
            target = _operand(command, index)
            if target < len(command) and (index == 0 or command[target].endswith(".py") or command[target - 1] == "-m"):
                return target + 1

    for index, word in enumerate(command):
        if Path(word).name in _SHELLS:
            target = _operand(command, index)
            if any(re.fullmatch(r"-[a-z]*c[a-z]*", option) for option in command[index:target]):
                return None
            return target + 1
        if word.endswith((".py", ".sh")):
            return index + 1
        if word.startswith("-"):
            break
    return 1


def _operand(command: Sequence[str], interpreter: int) -> int:
    """Return the index of the first word after an interpreter's options."""
    index = interpreter + 1
    while index < len(command) and command[index].startswith(("-", "+")):
        if _OPTION_WITH_VALUE.fullmatch(command[index]):
            index += 1
        index += 1
    return index


def with_arguments(command: Sequence[str], arguments: Sequence[str] | None, local_rank: int) -> tuple[str, ...]:
    """Replace the program's arguments unless ``arguments`` is None. As in torchrun, ``${local_rank}`` is expanded."""
    if arguments is None or (start := arguments_start(command)) is None:
        return tuple(command)
    if list(command[start : start + 1]) == [f"--local-rank={local_rank}"]:  # added by torch.distributed.launch
        start += 1
    return (*command[:start], *(argument.replace("${local_rank}", str(local_rank)) for argument in arguments))


def with_kept_script(command: Sequence[str], version: KeptVersion) -> Sequence[str]:
    """Keep the script that a ``--no-python`` command starts, and return a command that runs the kept content."""
    if is_from_torchrun(command):
        return command
    index = 0
    if Path(command[0]).name in _SHELLS:
        index = _operand(command, 0)
    if index >= len(command) or (index == 0 and "/" not in command[0]):
        return command

    script, *arguments = command[index:]
    path = absolute(script)
    on_disk = read_disk(path)
    content = version.read(path) or on_disk
    if content is None or any(re.fullmatch(r"-[a-z]*c[a-z]*", option) for option in command[:index]):
        return command
    interpreter = list(command[:index])
    if not interpreter and content.startswith(b"#!"):
        interpreter = content[2:].partition(b"\n")[0].decode(errors="replace").strip().split(maxsplit=1)
    names = [Path(word).name for word in " ".join(interpreter).split()]

    if any(map(_PYTHON.fullmatch, names)) and content != on_disk:  # the worker finds the copy itself
        return (*interpreter, script, *arguments)
    if not any(name in _SHELLS for name in names):
        return command
    if path not in version.entries:
        version.add(path, SOURCE, content)
    if content == on_disk:
        return command
    # Unlike running the copy as a file, this preserves $0 and BASH_SOURCE, from which scripts derive their directory.
    text = f'eval "$(cat {shlex.quote(str(version.copy_of(path)))})"'
    if "bash" in names:
        return (
            "env",
            f"BASH_SOURCE={script}",
            *interpreter,
            "-c",
            f"export -n BASH_SOURCE; {text}",
            script,
            *arguments,
        )
    return (*interpreter, "-c", text, script, *arguments)
