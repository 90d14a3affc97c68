"""A wrapper of a built-in function that the program can use like the function itself."""

from __future__ import annotations

TYPE_CHECKING = False  # defined here because importing typing takes longer than everything else
if TYPE_CHECKING:
    from typing import Any

_PUBLIC_MODULES = {"posix": "os", "_io": "io"}


class BuiltinWrapper:
    """Lets a subclass inspect and change the arguments of each call.

    The wrapper does not bind as a class attribute, can be pickled, and stays out of tracebacks. It equals the original,
    which matters for sets such as ``os.supports_dir_fd``.
    """

    def __init__(self, original: Any) -> None:
        self.__wrapped__ = original
        for name in ("__name__", "__qualname__", "__module__", "__doc__"):
            setattr(self, name, getattr(original, name, None))

    def prepare(self, args: list[Any], kwargs: dict[str, Any]) -> None:
        """Inspect the arguments of a call, and change them in place if necessary."""

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        arguments = list(args)
        self.prepare(arguments, kwargs)
        try:
            return self.__wrapped__(*arguments, **kwargs)
        except OSError as error:
            if error.__traceback__ is not None:
                error.__traceback__ = error.__traceback__.tb_next
            raise

    def __eq__(self, other: object) -> bool:
        return other is self or other is self.__wrapped__

    def __hash__(self) -> int:
        return hash(self.__wrapped__)

    def __repr__(self) -> str:
        return repr(self.__wrapped__)

    def __reduce__(self) -> tuple[object, ...]:
        import pkgutil

        module = _PUBLIC_MODULES.get(self.__module__, self.__module__)
        return pkgutil.resolve_name, (f"{module}:{vars(self)['__name__']}",)


class ScandirResult:
    """A replacement for the result of ``os.scandir`` that iterates over a given list of entries."""

    def __init__(self, entries: list[Any]) -> None:
        self._entries = iter(entries)

    def __iter__(self) -> ScandirResult:
        return self

    def __next__(self) -> Any:
        return next(self._entries)

    def __enter__(self) -> ScandirResult:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        self._entries = iter(())
