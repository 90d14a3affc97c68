"""A background thread for the work of captures, which also serves a capture at the end of the process."""

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import ParamSpec, TypeVar

_P = ParamSpec("_P")
_T = TypeVar("_T")


class SerialExecutor:
    """Runs functions in the order of their submission, in one thread.

    Python ends all thread pools before it calls the ``atexit`` handlers. From then on, the caller runs the function.
    """

    def __init__(self, name: str) -> None:
        self._pool = ThreadPoolExecutor(1, thread_name_prefix=name)

    def submit(self, function: Callable[_P, _T], /, *args: _P.args, **kwargs: _P.kwargs) -> Future[_T]:
        try:
            return self._pool.submit(function, *args, **kwargs)
        except RuntimeError as error:
            if "shutdown" not in str(error):  # no thread could be started
                raise

        result: Future[_T] = Future()
        try:
            result.set_result(function(*args, **kwargs))
        except Exception as error:
            result.set_exception(error)
        return result
