"""Run storage requests in daemon threads, which, unlike an executor's threads, never block the process's exit."""

import contextlib
import threading
from collections.abc import Callable, Iterable
from typing import TypeVar

T = TypeVar("T")


def run_in_parallel(work: Callable[[T], object], items: Iterable[T], max_threads: int) -> None:
    """Call ``work`` for each item, using up to ``max_threads`` threads including the caller's.

    Only one thread at a time advances the iterator. After an error no new item starts, and the first error is raised
    once the running items have finished.
    """
    remaining = iter(items)
    lock = threading.Lock()
    errors = list[BaseException]()
    started: list[threading.Thread] = []

    def run() -> None:
        try:
            while True:
                with lock:
                    if errors:
                        return
                    item = next(remaining)
                    if len(started) + 1 < max_threads:
                        # If no thread can start, the running threads do the work.
                        with contextlib.suppress(RuntimeError):
                            thread = threading.Thread(target=run, name="lmres-bucket", daemon=True)
                            thread.start()
                            started.append(thread)
                work(item)
                del item  # free the item's memory while this thread waits for the next item
        except StopIteration:
            pass
        except BaseException as error:
            errors.append(error)

    run()
    for thread in started:  # only a running thread can extend the list, so no thread is missed
        thread.join()
    if errors:
        raise errors[0]
