import re

_TOKEN = re.compile(r"[1-9][0-9]{0,18}-[0-9a-f]{32}")


class Token(str):
    """A secret: with it, any client can write. `repr`, and so a traceback or a log, shows only its number.

    That of a lease of several locks is their tokens, with spaces between them, in the order of the call.
    """

    __slots__ = ()

    @property
    def number(self) -> int:
        return int(self.partition("-")[0])

    def __repr__(self) -> str:
        return f"<Token {self.number}>" if is_token(self) else "<malformed token>"


def is_token(text: str) -> bool:
    """Whether the text has the form of a token, or of several."""
    return all(_TOKEN.fullmatch(part) and int(part[:-33]) < 2**63 for part in text.split(" "))
