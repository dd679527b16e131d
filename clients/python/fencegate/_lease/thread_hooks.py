"""Lends the running code's leases to the threads that it starts, and to the tasks that it gives an executor.

By default, Python passes no context variables to either, so this file wraps `Thread.start`,
`ThreadPoolExecutor.submit` and the methods of multiprocessing's `ThreadPool`. loans.py says when a loan ends.
"""

import functools
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.pool import ThreadPool
from types import MethodType
from typing import Any

from .context import Holdings, context_without_leases, holding, lend

Function = Callable[..., Any]


@functools.cache
def let_threads_borrow() -> None:
    _wrap(threading.Thread, "start", _lending_to_thread)
    # OpenTelemetry gives Timer a `start` of its own, which skips later changes to that of Thread.
    if "start" in vars(threading.Timer):
        _wrap(threading.Timer, "start", _lending_to_thread)
    _wrap(ThreadPoolExecutor, "submit", _lending_to_task)
    for name in ("apply_async", "map", "map_async", "starmap", "starmap_async", "imap", "imap_unordered"):
        _wrap(ThreadPool, name, _lending_to_pool_task)


def _wrap(owner: type, name: str, decorate: Callable[[Function], Function]) -> None:
    original = getattr(owner, name)
    setattr(owner, name, functools.wraps(original)(decorate(original)))


def _lending_to_thread(start: Function) -> Function:
    def method(thread: Any, *arguments: Any, **options: Any) -> Any:
        if loans := lend(is_task=False):
            run = thread.run

            def run_with_loans(thread: Any) -> None:
                vars(thread).pop("run", None)  # This breaks a reference cycle.
                _call_holding(Holdings(loans=loans), run)

            thread.run = MethodType(run_with_loans, thread)  # Sentry expects a method.
        if sys.flags.thread_inherit_context:  # The thread would keep the leases, or `unguarded`, for good.
            return context_without_leases().run(start, thread, *arguments, **options)
        return start(thread, *arguments, **options)

    return method


def _lending_to_task(submit: Function) -> Function:
    def method(executor: Any, task: Function, /, *arguments: Any, **options: Any) -> Any:
        loans = lend(is_task=True)
        if loans and not _has_own_interpreters(executor):
            task = functools.partial(_call_holding, Holdings(loans=loans), task)
        # A worker thread that starts now also serves other code, so it must borrow nothing.
        return _call_holding(Holdings(), submit, executor, task, *arguments, **options)

    return method


def _lending_to_pool_task(submit: Function) -> Function:
    def method(pool: Any, /, func: Function, *arguments: Any, **options: Any) -> Any:
        if loans := lend(is_task=True):
            func = functools.partial(_call_holding, Holdings(loans=loans), func)
        return submit(pool, func, *arguments, **options)

    return method


def _has_own_interpreters(executor: ThreadPoolExecutor) -> bool:
    """Such an executor pickles its tasks, which share no engine with this interpreter."""
    return any(base.__name__ == "InterpreterPoolExecutor" for base in type(executor).__mro__)


def _call_holding(holdings: Holdings, function: Function, /, *arguments: Any, **options: Any) -> Any:
    with holding(holdings):
        return function(*arguments, **options)
