"""What the guard reads from the text of a statement."""

import pytest
from support import ROOT

from fencegate._guard.statement import Kind, Preamble, Statement, classify

LINES = (ROOT / "clients/behaviour/statements.txt").read_text(encoding="utf-8").splitlines()
CASES = [[*line.split(maxsplit=1), ""][:2] for line in LINES if line.strip() and not line.startswith("#")]


@pytest.mark.parametrize(("kinds", "text"), CASES)
def test_case_that_all_clients_share(kinds, text):
    kind = classify(text.replace("<LF>", "\n").replace("<CR>", "\r")).kind
    assert kind.name.lower() in kinds.replace("commit", "control").split("|")


@pytest.mark.parametrize(
    ("text", "statement"),
    [
        (
            "set a = ';'; lock a; set role b; table a",
            Statement(Kind.OTHER, preamble=Preamble("", "set a = ';'; lock a; ", "set role b; ")),
        ),
        (
            "set transaction read only; lock a; table a",
            Statement(Kind.OTHER, preamble=Preamble("set transaction read only; ", "lock a; ")),
        ),
        ("set a.role = 1; set idle_in_transaction_session_timeout = 1; table a", Statement(Kind.OTHER)),
        (
            "set role a; SET/**/LOCAL role b; table a",
            Statement(Kind.OTHER, preamble=Preamble("", "", "SET/**/LOCAL role b; ")),
        ),
        ("set a = %s; update a set b = 1", Statement(Kind.OTHER)),
        ("lock é; table é".encode(), Statement(Kind.OTHER, preamble=Preamble(b"", "lock é; ".encode()))),
        (b"(select ';commit', \"; end\", $a$; end; $$ $a$, e'\\';end') ;", Statement(Kind.QUERY, True)),
        ("/* a */ update a set b = '\\';;", Statement(Kind.OTHER, True)),
        ("update a set b = 1; update a set b = 2", Statement(Kind.OTHER)),
        ("copy a to stdout", Statement(Kind.QUERY)),
        ("declare c cursor with hold for select 1", Statement(Kind.OTHER)),
        (None, Statement(Kind.SPANNING)),
    ],
)
def test_what_python_reads_beside_the_kind(text, statement):
    assert classify(text) == statement
