"""Instructions that Postgres executes for a lease or a write. callgrind counts them, whatever the load.

Each figure for an update is the mean of 20 prepared calls in autocommit. With a `fence_column`, it holds for
the rows of the fence that the transaction has entered last. The rows of its other fences take nearly twice as
many instructions.

For `acquire_many`, the baseline is only the `insert`. All leases last less than a second, so they write no
history. They take the fast paths `acquire_free` and `release_idle`, which save an estimated 44 % of the
instructions.
"""

import re
import subprocess
import uuid
from collections.abc import Callable, Iterator

from worker import PLAIN_ACQUIRE, PLAIN_RELEASE

from servers import Servers, as_user, program

# Postgres plans a prepared statement anew for its first five executions.
WARM_UPS, REPETITIONS = 10, 20
PROMPT = b"backend> "
BULK_ROWS = 2000


class CountedServer:
    """Postgres in single-user mode. callgrind writes a profile whenever `version()` is called."""

    def __init__(self, servers: Servers) -> None:
        self.data = servers.folder / "data"
        servers.run(as_user([program("pg_ctl"), "-D", "data", "stop"]))
        callgrind = [program("valgrind"), "--quiet", "--tool=callgrind", "--dump-before=pgsql_version"]
        postgres = [program("postgres"), "--single", "-D", str(self.data), "-c", "log_checkpoints=off"]
        command = as_user([*callgrind, f"--callgrind-out-file={self.data}/profile", *postgres, "postgres"])
        pipe = subprocess.PIPE
        process = subprocess.Popen(command, cwd=servers.folder, stdin=pipe, stdout=pipe, bufsize=0)
        self.process, self.profiles = servers.enter_context(process), 0
        self.run("set exit_on_error = on", prompts=2)

    def run(self, statement: str, prompts: int = 1) -> str:
        """Returns the first value of the result."""
        assert self.process.stdin and self.process.stdout
        self.process.stdin.write(f"{statement}\n".encode())
        printed = b""
        while printed.count(PROMPT) < prompts:
            if not (more := self.process.stdout.read(4096)):
                raise RuntimeError(f"Postgres has ended at: {statement}")
            printed += more
        value = re.search(r' = "([^"]*)"', printed.decode())
        return value[1] if value else ""

    def count(self, work: Callable[[int], object]) -> int:
        """Instructions of one call, to the nearest thousand. Each call gets another number."""
        for numbers in range(WARM_UPS), range(WARM_UPS, WARM_UPS + REPETITIONS):
            for number in numbers:
                work(number)
            self.run("select version()")
            self.profiles += 1
        total = re.findall(r"(?m)^summary: (\d+)", (self.data / f"profile.{self.profiles}").read_text())[0]
        return round(int(total) // REPETITIONS, -3)


def row(subject: str, peer: str, own: int, other: int) -> str:
    return f"| {subject} | {peer} | **{other / own:.2f} x** | {own:,} | {other:,} |"


def leases(server: CountedServer) -> Iterator[str]:
    server.run(f"prepare plain_acquire(text, int) as {PLAIN_ACQUIRE}")
    server.run(f"prepare plain_release(text, int) as {PLAIN_RELEASE}")
    server.run("prepare acquire(text) as select fencegate.acquire($1, '30 s')")
    server.run("prepare release(text, text) as select fencegate.release($1, $2)")

    def plain_lease(number: int) -> None:
        server.run(f"execute plain_acquire('f{number}', 1)")
        server.run(f"execute plain_release('f{number}', 1)")

    def lease(number: int) -> None:
        token = server.run(f"execute acquire('f{number}')")
        if server.run(f"execute release('f{number}', '{token}')") != "t":
            raise RuntimeError("the lease was not granted")

    def acquire_many(number: int) -> None:
        arguments = f"array['f{number}'], '30 s', null, '{uuid.uuid4()}', true"
        if not server.run(f"select tokens from fencegate.acquire_many({arguments})"):
            raise RuntimeError("the lease was not granted")

    def plain_acquire(number: int) -> None:
        server.run(PLAIN_ACQUIRE.replace("$1, $2", f"'f{number}', 1"))

    server.count(lease)  # Creates the fences.
    for subject, work, peer in [
        ("`acquire` and `release`, prepared", lease, plain_lease),
        ("`acquire_many`, not prepared", acquire_many, plain_acquire),
    ]:
        yield row(subject, "a plain table of leases", server.count(work), server.count(peer))


def updates(server: CountedServer, table: str, protection: str = "") -> tuple[int, int]:
    """Instructions of an update of one row, and of all rows, in a new table."""
    server.run(f"create table {table} (id int primary key, owner text, n int) with (fillfactor = 40)")
    server.run(f"insert into {table} select id, 'writer', 0 from generate_series(0, {BULK_ROWS - 1}) id")
    if protection:
        server.run(f"select fencegate.protect('{table}', {protection})")
    server.run(f"prepare {table}_one(int) as update {table} set n = n + 1 where id = $1")
    server.run(f"prepare {table}_all as update {table} set n = n + 1")
    one = server.count(lambda number: server.run(f"execute {table}_one({number})"))
    return one, server.count(lambda _: server.run(f"execute {table}_all"))


def protected_tables(server: CountedServer) -> Iterator[str]:
    plain = updates(server, "unprotected")
    without_token = updates(server, "without_token", "mode => 'optional'")
    server.run("select set_config('fencegate.token', fencegate.take('writer'), false)")
    # A session creates each of these settings once, during its first hundred statements.
    server.run("select set_config('fencegate.rows_' || n, '', false) from generate_series(0, 63) n")
    for protection, counts in [
        ("protected by `fence`", updates(server, "fence", "fence => 'writer'")),
        ("protected by `fence_column`", updates(server, "fence_column", "fence_column => 'owner'")),
        ("in optional mode, with a token", updates(server, "with_token", "mode => 'optional'")),
        ("in optional mode, without a token", without_token),
    ]:
        for size, own, other in zip(["one row", f"{BULK_ROWS:,} rows"], counts, plain, strict=True):
            yield row(f"update of {size}, {protection}", "a plain table", own, other)


def rows(servers: Servers) -> Iterator[str]:
    """Stops the Postgres of these servers, and uses its data."""
    server = CountedServer(servers)
    yield from leases(server)
    yield from protected_tables(server)
