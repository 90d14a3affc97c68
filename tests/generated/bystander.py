"""Another program that writes, renames and deletes files beside a job. Its files must end as it has left them."""

import contextlib
import random
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path

PAUSE_S = 0.05
NAMES = 3


@contextlib.contextmanager
def bystander(folders: Sequence[Path], seed: int) -> Iterator[list[str]]:
    """Work in those of the folders that exist. Yield a list that gets what else has changed these files."""
    paths = [folder / f"other-{number}.bin" for folder in folders for number in range(NAMES)]
    expected: dict[Path, str | None] = dict.fromkeys(paths)
    problems: list[str] = []
    has_ended = threading.Event()

    def check() -> None:
        for path in paths:
            found = path.read_text() if path.exists() else None
            if found != expected[path]:
                problems.append(f"{path.name} of another program in {path.parent.name}: {found}, not {expected[path]}")
                expected[path] = found

    def work() -> None:
        chance = random.Random(seed)
        while not has_ended.wait(PAUSE_S):
            check()
            path, other = chance.sample(paths, 2)
            action = chance.choice(["write", "write", "rename", "delete"])
            if action == "write" and path.parent.is_dir():
                expected[path] = text = "x" * chance.randrange(1, 100)
                path.write_text(text)
            elif action == "rename" and expected[path] is not None and other.parent.is_dir():
                path.replace(other)
                expected[other], expected[path] = expected[path], None
            elif action == "delete":
                path.unlink(missing_ok=True)
                expected[path] = None

    thread = threading.Thread(target=work, name="bystander")
    thread.start()
    try:
        yield problems
    finally:
        has_ended.set()
        thread.join()
        check()
        for path in paths:
            path.unlink(missing_ok=True)
