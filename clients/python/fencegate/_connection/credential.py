"""The API key or JWT for a gateway. It is read for each request, because it may expire."""

import os
import re
from collections.abc import Callable
from pathlib import Path

from .._drivers import Secret
from .._errors import NotSent


class Credential:
    def __init__(self, key: str | Callable[[], str] | None, file: str | os.PathLike[str] | None) -> None:
        self._read: Callable[[], Secret]
        if file is not None:
            if key is not None:
                raise TypeError("pass either api_key or api_key_file, not both")
            # Without resolving links: Kubernetes replaces a projected token by changing one.
            path = Path(file).absolute()
            self._read = lambda: _checked(path.read_text("ascii", "replace"))
            self._source = f"the file {path}"
            self._read()
        elif callable(key):
            self._read = lambda: _checked(key())
            self._source = "the function api_key"
        else:
            text = os.environ.get("FENCEGATE_API_KEY", "") if key is None else key
            fixed = _checked(text) if text.strip() else Secret()
            self._read = lambda: fixed
            self._source = "api_key"

    def read(self) -> Secret:
        """A failure counts as an outage: the file may be half written, or the identity provider down."""
        try:
            return self._read()
        except Exception as error:
            raise NotSent(
                f"could not get a credential from {self._source}: {type(error).__name__}"
            ) from error


def _checked(key: object) -> Secret:
    if not isinstance(key, str):
        raise TypeError(f"the function api_key must return a string, not {type(key).__name__}")
    if not re.fullmatch(r"[!-~]+", key.strip()):
        raise ValueError("api_key is empty, or has spaces or special characters: pass only the key")
    return Secret(key.strip())
