"""Keys with slashes, behind a proxy that changes paths."""

from contextlib import closing

import psycopg
import pytest
from support import new_database

from fencegate import Client, GatewayError


def test_key_with_a_slash_reaches_its_own_row_or_none() -> None:
    from servers import Servers
    from testbed.usual_nginx import start_usual_nginx

    store = new_database()
    with Servers() as servers, psycopg.connect(store, autocommit=True) as sql:
        flags = [*servers.tables(store), "--migrate"]
        gateway = servers.gateway("url", store, "postgres", False, *flags)["url"]
        sql.execute("insert into entry values ('a', 'notes'), ('a', './notes'), ('a', '100% ä?')")

        def names() -> list[str]:
            return sorted(name for (name,) in sql.execute("select name from entry"))

        proxy = start_usual_nginx(servers, gateway)
        with closing(Client(gateway=proxy)) as locks, locks.lock("a") as lease:
            with pytest.raises(GatewayError) as raised:
                lease.table("entry").delete(("a", "./notes"))
            assert raised.value.problem == "path-changed"
            lease.table("entry").delete(("a", "100% ä?"))
            # The query is not part of the path.
            assert list(lease.table("entry").list(name="eq.a//b")) == []
        assert names() == ["./notes", "notes"]

        with closing(Client(gateway=gateway)) as locks, locks.lock("a") as lease:
            lease.table("entry").delete(("a", "./notes"))
        assert names() == ["notes"]
