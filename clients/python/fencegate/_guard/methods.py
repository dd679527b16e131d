"""Wraps the methods of a driver, and runs the guard's coroutines for the drivers that block."""

import functools
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager, contextmanager
from typing import Any, cast

Method = Callable[..., Any]


def replace_method(owner: Any, name: str, wrap: Callable[[Method], Method]) -> None:
    """Wraps a method of a class, its own or an inherited one."""
    own = vars(owner).get(name)

    def original(self: Any, *arguments: Any, **options: Any) -> Any:
        # Bound as Python would bind it: a tracer's wrapper learns its object only in that way.
        bound = getattr(super(owner, self), name) if own is None else own.__get__(self, type(self))
        return bound(*arguments, **options)

    setattr(owner, name, functools.wraps(getattr(owner, name), updated=())(wrap(original)))


def within(manager: Callable[..., AbstractContextManager[None]]) -> Callable[[Method], Method]:
    """For `replace_method`: runs the method in a context manager, which gets the same arguments."""

    def wrap(original: Method) -> Method:
        def method(*arguments: Any, **options: Any) -> Any:
            with manager(*arguments, **options):
                return original(*arguments, **options)

        return method

    return wrap


def within_async(manager: Callable[..., AbstractContextManager[None]]) -> Callable[[Method], Method]:
    def wrap(original: Method) -> Method:
        async def method(*arguments: Any, **options: Any) -> Any:
            with manager(*arguments, **options):
                return await original(*arguments, **options)

        return method

    return wrap


def complete[Result](awaitable: Awaitable[Result]) -> Result:
    """Runs a coroutine that never suspends, without an event loop."""
    try:
        cast(Coroutine[None, None, Result], awaitable).send(None)
    except StopIteration as end:
        return cast(Result, end.value)
    raise AssertionError("the guard of a blocking driver has suspended")


@contextmanager
def blocking(manager: AbstractAsyncContextManager[None]) -> Iterator[None]:
    """Turns a context manager that never suspends into a plain one."""
    complete(manager.__aenter__())
    try:
        yield
    except BaseException as error:
        complete(manager.__aexit__(type(error), error, error.__traceback__))
        raise
    complete(manager.__aexit__(None, None, None))
