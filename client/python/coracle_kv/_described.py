"""Turns one description of a call into a blocking method and one for asyncio.

A description is a generator. It yields each native call, and gets its answer back. That of a stream
also yields lists of items, and may catch a call's `CoracleError`. Any other error or a cancellation
closes it, which runs its `finally`.
"""

import contextlib
import functools
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator
from types import MethodType
from typing import Any, Concatenate, Generic, ParamSpec, Self, TypeAlias, TypeVar, overload

from ._errors import CoracleError
from ._mailboxes import answer, wait
from ._native import Call, Calls


class Blocking:
    """Marks the objects of a `Client` in annotations, as in `Queue[Blocking]`."""


class Async:
    """Marks the objects of an `AsyncClient` in annotations, as in `Queue[Async]`."""


Mode = TypeVar("Mode", Blocking, Async)
P = ParamSpec("P")
T = TypeVar("T")
Steps: TypeAlias = Generator[Call[Any], Any, T]
Items: TypeAlias = Generator[Call[Any] | list[T], Any, None]


class Described(Generic[Mode]):
    """An object whose methods block or are awaited, like those of its client."""

    _calls: Calls
    _mode: type[Mode]

    def _named(
        self, call: str, timeout: object, required: dict[str, object], /, **optional: object
    ) -> Call[Any]:
        given: list[tuple[str, object]] = [it for it in optional.items() if it[1] is not None]
        return self._calls.named(call, [*required.items(), *given], timeout)


def run(steps: Steps[T]) -> T:
    """Makes the calls of a description, blocking."""
    with contextlib.closing(steps):
        try:
            step = next(steps)
            while True:
                step = steps.send(wait(step))
        except StopIteration as end:
            return end.value  # type: ignore[no-any-return]


async def run_async(steps: Steps[T]) -> T:
    """Makes the calls of a description in this task."""
    with contextlib.closing(steps):
        try:
            step = next(steps)
            while True:
                step = steps.send(await answer(step))
        except StopIteration as end:
            return end.value  # type: ignore[no-any-return]


def iterate(steps: Items[T]) -> Generator[T, None, None]:
    """Yields the items of a description, blocking."""
    with contextlib.closing(steps), contextlib.suppress(StopIteration):
        step = next(steps)
        while True:
            if isinstance(step, list):
                yield from step
                step = next(steps)
                continue
            try:
                answered = wait(step)
            except CoracleError as error:
                step = steps.throw(error)
            else:
                step = steps.send(answered)


async def iterate_async(steps: Items[T]) -> AsyncGenerator[T, None]:
    """Yields the items of a description in this task."""
    with contextlib.closing(steps), contextlib.suppress(StopIteration):
        step = next(steps)
        while True:
            if isinstance(step, list):
                for item in step:
                    yield item
                step = next(steps)
                continue
            try:
                answered = await answer(step)
            except CoracleError as error:
                step = steps.throw(error)
            else:
                step = steps.send(answered)


class _Method:
    def __init__(self, describe: Any, blocking: Any, for_asyncio: Any) -> None:
        self.__doc__ = describe.__doc__
        wraps = functools.wraps(describe)
        self._forms = {Blocking: wraps(blocking), Async: wraps(for_asyncio)}

    def _bind(self, owner: Any) -> Any:
        return self if owner is None else MethodType(self._forms[owner._mode], owner)


class call(_Method, Generic[P, T]):
    """Decorates the description of a call."""

    def __init__(self, describe: Callable[Concatenate[Any, P], Steps[T]]) -> None:
        def blocking(owner: Any, /, *arguments: P.args, **options: P.kwargs) -> T:
            return run(describe(owner, *arguments, **options))

        async def for_asyncio(owner: Any, /, *arguments: P.args, **options: P.kwargs) -> T:
            return await run_async(describe(owner, *arguments, **options))

        super().__init__(describe, blocking, for_asyncio)

    @overload
    def __get__(self, owner: None, kind: object) -> Self: ...
    @overload
    def __get__(self, owner: Described[Blocking], kind: object) -> Callable[P, T]: ...
    @overload
    def __get__(
        self, owner: Described[Async], kind: object
    ) -> Callable[P, Coroutine[Any, Any, T]]: ...
    def __get__(self, owner: object, kind: object = None) -> Any:
        return self._bind(owner)


class stream(_Method, Generic[P, T]):
    """Decorates the description of a stream."""

    def __init__(self, describe: Callable[Concatenate[Any, P], Items[T]]) -> None:
        def blocking(owner: Any, /, *arguments: P.args, **options: P.kwargs) -> object:
            return iterate(describe(owner, *arguments, **options))

        def for_asyncio(owner: Any, /, *arguments: P.args, **options: P.kwargs) -> object:
            return iterate_async(describe(owner, *arguments, **options))

        super().__init__(describe, blocking, for_asyncio)

    @overload
    def __get__(self, owner: None, kind: object) -> Self: ...
    @overload
    def __get__(
        self, owner: Described[Blocking], kind: object
    ) -> Callable[P, Generator[T, None, None]]: ...
    @overload
    def __get__(
        self, owner: Described[Async], kind: object
    ) -> Callable[P, AsyncGenerator[T, None]]: ...
    def __get__(self, owner: object, kind: object = None) -> Any:
        return self._bind(owner)
