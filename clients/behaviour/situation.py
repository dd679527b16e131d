"""What the steps in situations.txt mean."""

import json
import os
import re
import secrets
import signal
import socket
import ssl
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit
from urllib.request import Request, urlopen

from process import TIMEOUT, Failure, Process, eventually
from psql import Psql, application_url
from standby import Standby

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))
import servers
from testbed.network import fatal_error

SIGNALS = {
    "pause": signal.SIGSTOP,
    "continue": signal.SIGCONT,
    "terminate": signal.SIGTERM,
    "kill": signal.SIGKILL,
    "interrupt": signal.SIGUSR2,
}
# The modes of the adapter's command `guarded`.
MODES = {"runs": "autocommit", "runs in a transaction": "transaction", "enters and runs": "enter"}
SCHEMA = Path(__file__).resolve().parents[2] / "sql/schema.sql"
TURNS = 20
SHORT_TTL_MS = 4000
GRANT_TIME = "floor(extract(epoch from granted_at))"
# The scheduled time of a job, unless its step names another.
DAY = "2026-12-26"
# A late answer comes when the client has reacted to its signal. Some clients wait for the answer first.
MIN_LATENESS, MAX_LATENESS = 0.5, 3


class Situation:
    """One situation of the table, with fences and processes of its own."""

    def __init__(self, client: str, adapter: list[str], via: str | None = None) -> None:
        self.client, self.adapter = client, adapter
        # The call that runs the jobs, if it is not `once_for`.
        self.via = via
        self.processes: dict[str, Process] = {}
        self.prefix = f"s{secrets.token_hex(6)}-"
        self.database = application_url()
        self.sql = Psql()
        # The session in which the operator keeps a transaction open.
        self.operator: Psql | None = None
        # The requests that waited for the operator's transaction when the present round began.
        self.round: set[str] = set()
        self.servers = ExitStack()
        self.replica: Standby | None = None
        # The name of the synchronous standby that the server waits for.
        self.standby = ""
        # When the last statement began whose wait for that standby was cancelled.
        self.last_cancelled = "-infinity"
        fences = ["billing", "account", "report", "billing.slot-1", "billing.slot-2"]
        self.sql("insert into behaviour values " + ", ".join(f"({self.name(f)}, 0)" for f in fences))

    def name(self, fence: str) -> str:
        return f"'{self.prefix}{fence}'"

    def column(self, fence: str, expression: str) -> str:
        return self.sql(f"select {expression} from fencegate.fences where name = {self.name(fence)}")

    def process(self, who: str, database: str | None = None, **variables: str) -> Process:
        if who not in self.processes:
            gateway = os.environ.get("GATEWAY_URL" if who == "A" else "OTHER_GATEWAY_URL")
            if self.client == "http":
                gateway = os.environ["ROWS_GATEWAY_URL"]
            self.processes[who] = Process(self.adapter, database or self.database, gateway, **variables)
        return self.processes[who]

    def check(self, step: str) -> None:
        action, _, answers = step.partition(" -> ")
        expected, *differences = answers.split("; ")
        differing = dict(difference.split(": ") for difference in differences)
        if "GATEWAY_URL" in os.environ:
            expected = differing.get("gateway", expected)
        call = self.via or "once_for"
        for key in (self.client, call, f"{self.client} {call}"):
            expected = differing.get(key, expected)
        action, _, sql = action.partition(": ")
        words = re.split(r"[ ,]+", action)
        if self.via and words[1:] == ["state"]:
            return  # Only `once_for` has a scheduled time.
        if words[1:] == ["shows"]:
            eventually(lambda: self.session_of(words[0])(self.fill_in(sql)), expected)
            return
        if self.observe(words, expected):
            return
        answer = (self.run_sql(words, self.fill_in(sql)) if sql else self.act(words)) or ""
        if not any(fnmatchcase(answer, pattern) for pattern in expected.split(" or ")):
            raise Failure(f"it answered: {answer}")

    def fill_in(self, sql: str) -> str:
        names = {"own": self.prefix.rstrip("-"), "billing": self.name("billing"), "owner": self.table_owner()}
        return re.sub(r"\$(\w+)", lambda found: names[found[1]], sql)

    def table_owner(self) -> str:
        return self.sql("select tableowner from pg_tables where tablename = 'behaviour'")

    def session_of(self, who: str) -> Psql:
        if who == "operator":
            return self.sql
        assert self.replica, "no process guards a standby"
        return self.replica.sql

    def end_replication(self) -> None:
        """Leaves the standby nothing to replay. The WAL of other situations can conflict with an open
        snapshot, even that of `pg_promote`, and would then hold up the promotion."""
        standby, written = self.session_of("standby"), self.sql("select pg_current_wal_flush_lsn()")
        eventually(lambda: standby(f"select pg_last_wal_receive_lsn() >= '{written}'"))
        standby("alter system set primary_conninfo = ''; select pg_reload_conf()")
        activity = "select wait_event from pg_stat_activity where backend_type in ('startup', 'walreceiver')"
        eventually(lambda: standby(activity), "RecoveryRetrieveRetryInterval")

    def run_sql(self, words: list[str], sql: str) -> str | None:
        """Like `act`, for a step that ends with SQL."""
        match words:
            case ["operator" | "standby" as who, "runs"]:
                self.session_of(who)(sql)
            case ["operator", "begins"]:
                self.operator = self.operator or Psql()
                self.operator(f"begin; {sql}")
            case [who, *how]:
                self.process(who).send(f"guarded {MODES[' '.join(how)]} {sql.removesuffix(' &')}")
                return None if sql.endswith(" &") else self.process(who).answer()
        return None

    def observe(self, words: list[str], expected: str) -> bool:
        """Waits until the step is true. Returns False for a step of another kind."""
        match words:
            case [fence, "expires"]:
                eventually(lambda: self.column(fence, "expires_at < clock_timestamp()"))
            case [fence, "is", "unreserved"]:
                eventually(lambda: self.column(fence, "reserved_until < clock_timestamp()"))
            case [fence, "value"]:
                query = f"select value from behaviour where fence = {self.name(fence)}"
                eventually(lambda: self.sql(query), expected)
            case [fence, "label"]:
                pattern = expected.replace("HOST", socket.gethostname().split(".")[0])
                pattern = pattern.replace("PID", str(self.process("A").child.pid))
                eventually(lambda: self.column(fence, "label"), pattern)
            case [fence, "history"]:
                history = f"fencegate.history where fence = {self.name(fence)}"
                query = f"select string_agg(outcome, ', ' order by number) from {history}"
                eventually(lambda: self.sql(query) or "empty", expected)
            case [fence, "ends", "cleanly"]:
                # The history leaves out a brief lease that is not a job's.
                history = f"fencegate.history where fence = {self.name(fence)}"
                query = f"select string_agg(outcome, ', ') from {history}"
                eventually(lambda: self.sql(query) or ("released" if self.via == "lead" else ""), "released")
            case [group, "members"]:
                slots = f"fencegate.fences where held and name like {self.name(f'{group}.slot-%')}"
                eventually(lambda: self.sql(f"select count(*) from {slots}"), expected)
            case ["steps"]:
                rows = f"behaviour where fence like {self.name('%')}"
                eventually(lambda: self.sql(f"select sum(value) from {rows}"), expected)
            case [fence, "refusals"]:
                query = f"select sum(count) from fencegate.rejections where fence = {self.name(fence)}"
                eventually(lambda: self.sql(query) or "0", expected)
            case [fence, "has", "a", "waiter"]:
                eventually(lambda: self.waiters(fence), "[1-9]")
            case [who, "is", "renewed"]:
                # A renewal that is on its way does not count: the second one has been sent after this step.
                for _ in range(2):
                    self.await_renewal(self.process(who).fence)
            case [who, "renewal", "of", fence, "goes", "silent"]:
                network = self.process(who).network
                network.goes_silent_at = f"{self.prefix}{fence}".encode()
                eventually(lambda: "f" if network.goes_silent_at else "t")
            case [who, "is", "disconnected"]:
                ports, port = self.process(who).network.connections, urlsplit(self.database).port
                before = [connection for connection in list(ports) if ports.get(connection) == port]
                eventually(lambda: f"{sum(connection in ports for connection in before)} open", "0 open")
            case [who, "work" | "signal" | "owned" as question]:
                eventually(lambda: self.process(who).ask(question), expected)
            case _:
                return False
        return True

    def await_renewal(self, fence: str) -> None:
        expiry = self.column(fence, "expires_at")
        eventually(lambda: self.column(fence, f"expires_at > '{expiry}'"))

    def waiters(self, fence: str) -> str:
        if "GATEWAY_URL" not in os.environ:
            return self.column(fence, "waiting")
        return str(self.at_gateway(fence)["waiting"])

    def is_held(self, fence: str) -> bool:
        if "GATEWAY_URL" not in os.environ:
            return self.column(fence, "held") == "t"
        return bool(self.at_gateway(fence)["held"])

    def at_gateway(self, fence: str) -> Any:
        """The state of the fence in the lock service, which has the queue and the expiry."""
        request = Request(f"{os.environ['GATEWAY_URL']}/v1/fences/{self.prefix}{fence}")
        if "GATEWAY_API_KEY" in os.environ:
            request.add_header("Authorization", f"Bearer {os.environ['GATEWAY_API_KEY']}")
        tls = ssl.create_default_context(cafile=os.environ["GATEWAY_CA"]) if request.type == "https" else None
        with urlopen(request, timeout=TIMEOUT, context=tls) as response:
            return json.load(response)

    def compare_history(self, fence: str) -> str:
        """Returns whether the last job is done, if its history and its row agree on that."""
        eventually(lambda: "held" if self.is_held(fence) else "free", "free")
        value = self.sql(f"select value from behaviour where fence = {self.name(fence)}")
        jobs = f"fencegate.history where fence = {self.name(fence)} and (job or {self.via == 'lead'})"
        outcomes = self.sql(f"select string_agg(outcome, ' ' order by number) from {jobs}").split()
        is_done = int(value) > 0
        if not outcomes or outcomes.count("released") != is_done:
            raise Failure(f"the last job wrote {value}, but the history of the jobs is {outcomes}")
        return "done" if is_done else "not done"

    def act(self, words: list[str]) -> str | None:
        """Runs one step, and returns the answer of the process, if it has to give one."""
        match words:
            case ["operator", "restarts", "Postgres"]:
                self.sql.close()
                subprocess.run(os.environ["RESTART_POSTGRES"], shell=True, check=True, cwd="/")
                self.sql = Psql()
            case ["operator", "requires", "a" | "no" as which, "standby"]:
                self.require_standby("missing" if which == "a" else "")
            case ["operator", "cancels", "the", "wait", "for", "the", "standby"]:
                eventually(self.cancel_standby_wait)
            case ["operator", "moves", "to", "an", "empty", "database"]:
                self.move_to_empty_database()
            case ["operator", "installs", "the", "schema"]:
                self.sql(SCHEMA.read_text())
            case ["operator", "steals", fence]:
                self.sql(f"select fencegate.force_release({self.name(fence)})")
                self.sql(f"select fencegate.acquire({self.name(fence)})")
            case ["operator", "locks", "the", "row", "of", fence]:
                self.operator = Psql()
                row = f"fencegate.current_token where name = {self.name(fence)}"
                self.operator(f"begin; select from {row} for no key update")
            case ["operator", "commits", *condition]:
                assert self.operator
                if condition:
                    pid = self.operator("select pg_backend_pid()")
                    blocked = f"select from pg_stat_activity where {pid} = any (pg_blocking_pids(pid))"
                    eventually(lambda: self.sql(f"select exists ({blocked})"))
                self.operator("commit")
            case ["operator", "terminates", "the", "writers", "of", fence]:
                writers = "fencegate.current_token, fencegate.writers(fencegate.token_lock(holder))"
                terminate = f"bool_and(pg_terminate_backend(pid, {TIMEOUT * 1000}))"
                eventually(
                    lambda: self.sql(f"select {terminate} from {writers} where name = {self.name(fence)}")
                )
            case ["operator", "disables", "the", "login"]:
                login = urlsplit(self.database).username
                self.sql(f'alter role "{login}" nologin')
                sessions = f"pg_stat_activity where usename = '{login}'"
                self.sql(f"select pg_terminate_backend(pid, {TIMEOUT * 1000}) from {sessions}")
            case ["operator", "enables", "the", "login", "after", seconds, "s"]:
                time.sleep(float(seconds))
                self.sql(f'alter role "{urlsplit(self.database).username}" login')
            case ["operator", "takes", fence]:
                self.sql(f"select fencegate.take({self.name(fence)})")
            case [fence, "was", "granted", "before", "a", "failover"]:
                # What a promoted standby sees. The Rust tests promote a real one.
                earlier = "server_run = 'earlier', timeline = '0'"
                self.sql(f"update fencegate.current_token set {earlier} where name = {self.name(fence)}")
            case ["operator", "keeps", "the", "queue", "of", fence]:
                # A waiter that stalls for half a second loses its place.
                waiters = f"fence = {self.name(fence)}"
                self.sql(f"update fencegate.waiter set expires_at = now() + '1 min' where {waiters}")
            case ["operator", "sets", setting]:
                self.use_login_with(f"set {setting}")
            case [who, "has", "a", "role", "of", limit]:
                self.use_login_with(f"connection limit {limit}")
                self.process(who, POOL_SIZE=limit)
            case [who, "has", "a", "PgBouncer", "of", "3" as limit]:
                self.process(who, self.start_pgbouncer(), POOL_SIZE=limit)
            case [who, "starts", count, "acquisitions"]:
                self.check(f"{who} crowd {self.crowd(int(count))} -> started")
            case [who, "starts", count, "blocked", "acquisitions"]:
                self.start_blocked_acquisitions(who, int(count))
            case [fence, "stays", "held", "for", "a", "round"]:
                self.await_next_round(fence)
            case [who, *command, "within", "this", "round"]:
                answer = self.act([who, *command])
                return answer if self.round <= self.blocked_requests() else f"{answer}, in a later round"
            case [who, "guards", "a", "standby"]:
                self.replica = Standby()
                self.process(who, GUARDED_URL=self.replica.url_like(self.database))
            case [who, "guards", "a", "load", "balancer"]:
                self.replica = Standby()
                self.process(who, GUARDED_URL=self.replica.start_load_balancer(self.database))
            case ["standby", "loses", "its", "primary"]:
                self.end_replication()
            case [who, "notifies"]:
                return self.notify(self.process(who))
            case [who, "uses", variable]:
                self.process(who, os.environ[variable])
            case [who, what] if what in SIGNALS:
                self.process(who).child.send_signal(SIGNALS[what])
            case [who, "exit"]:
                self.process(who).exit()
            case [who, "connections", "go", "silent"]:
                self.process(who).network.silence()
            case [who, "gets", "FATAL", sqlstate, "for", "a", "lost", "answer"]:
                self.process(who).network.replacement = fatal_error(sqlstate)
            case [who, "is", "cut", "off"]:
                self.process(who).network.go_down()
            case [who, "is", "cut", "off", "for", seconds, "s"]:
                self.process(who).network.go_down(float(seconds))
            case [who, "reaches", "a", "standby", "for", seconds, "s"]:
                self.replica = Standby()
                self.process(who).network.divert(self.replica.port, float(seconds))
            case [who, "is", "connected", "again"]:
                self.process(who).network.come_back()
            case [fence, "history", "tells", "the", "truth"]:
                return self.compare_history(fence)
            case [fence, "number"]:
                return self.column(fence, "number")
            case [fence, "state"]:
                return self.sql(f"select fencegate.run_state({self.name(fence)}, '{DAY}Z')")
            case [who, "is", "the", "job", "of", holder, *period]:
                # What `fencegate run` passes to its command. With --once, `once MILLISECONDS` follows.
                outer = self.process(holder)
                parts = [self.prefix + outer.fence, outer.ask("token"), *period]
                self.process(who, FENCEGATE_LEASES="/".join(parts))
            case [who, "release", "and", "commit", value]:
                self.release_and_commit(self.process(who), value)
            case [who, "and", other, "take", "turns", "with", fence]:
                with ThreadPoolExecutor() as pool:
                    list(pool.map(lambda name: self.take_turns(name, fence), [who, other]))
            case [who, "adopt", fence, "from", holder]:
                token = self.process(holder).ask("token")
                return self.process(who).ask(f"adopt {self.prefix}{fence} {token}")
            case [who, "holder", fence]:
                answer = self.process(who).ask(f"holder {self.prefix}{fence}")
                grant = self.column(fence, f"concat_ws(' ', number, coalesce(service, ''), {GRANT_TIME})")
                return answer.replace(grant, "GRANT") if grant else answer
            case [who, "write", value]:
                return self.write(self.process(who), value)
            case [who, *command, "&"]:
                self.process(who).send(self.command(self.process(who), command))
            case [who, "commit", value, "answer", "lost", "in", "a", "takeover"]:
                return self.commit_during_takeover(self.process(who), value)
            case [who, "answers"]:
                return self.process(who).answer()
            case [who, *command, "answer", "lost" | "late" | "slow" as fault]:
                return self.ask_with_fault(self.process(who), command, fault)
            case [who, *command, "answer", "lost", "in", _, "outage" | "restart" | "failover" as fault]:
                return self.ask_with_fault(self.process(who), command, fault)
            case [who, *command]:
                return self.process(who).ask(self.command(self.process(who), command))
        return None

    def command(self, process: Process, words: list[str]) -> str:
        """Translates the words of the table into a command of the adapter."""
        what, *rest = [word for word in words if "=" not in word]
        options = dict(word.split("=") for word in words if "=" in word)
        ttl = options.pop("ttl", "60000")
        if what in ("lock", "take", "lead", "once", "once_for", "share"):
            if not process.fence and int(ttl) <= SHORT_TTL_MS and self.client not in ("cli", "http"):
                self.warm_up(process)
            process.fence = rest[0]
        match what:
            case "lock" | "take" | "nest":
                wait, fences = options.pop("wait", "30000"), [self.prefix + fence for fence in rest]
                return " ".join([what, ttl, wait, *fences, *map("=".join, options.items())])
            case "lead" | "share":
                return " ".join([what, ttl, self.prefix + rest[0], *rest[1:]])
            case "names" if rest != ["fail"]:
                return " ".join([what, *(self.prefix + fence for fence in rest)])
            case "once_for":
                scheduled, ending = options.pop("time", DAY), options.pop("then", "return")
                job = [ttl, scheduled, self.prefix + rest[0], rest[1], ending]
                if self.via:
                    options["via"] = self.via
                return " ".join([what, *job, *map("=".join, options.items())])
            case "once":
                return f"once {options['period']} {self.prefix}{rest[0]} {rest[1]}"
        return " ".join(words)

    def warm_up(self, process: Process) -> None:
        """Loads the driver and connects. On a busy machine, that can take a JVM longer than a short TTL."""
        for command in (f"lock 60000 30000 {self.prefix}warm-up", "write 0", "release"):
            process.ask(command)

    def ask_with_fault(self, process: Process, words: list[str], fault: str) -> str:
        """The first answer after the database has done what the command asks for meets the fault.

        A late answer comes after the caller has cancelled, and a slow one after the lease has expired.
        """
        command, has_happened, has_answered = self.command(process, words), False, threading.Event()
        is_acquisition = words[0] in ("lock", "once_for")
        # Answers on two connections can meet the fault at once. Both wait for it, and it happens once.
        causing = threading.Lock()

        def cause_fault() -> None:
            match fault:
                case "late":
                    process.child.send_signal(signal.SIGUSR2)
                    time.sleep(MIN_LATENESS)
                    has_answered.wait(MAX_LATENESS - MIN_LATENESS)
                case "slow":
                    expiry = self.column(process.fence, "expires_at")
                    eventually(lambda: self.sql(f"select clock_timestamp() > '{expiry}'"))
                case "outage":
                    process.network.go_down()
                case "restart":
                    self.check("operator restarts Postgres")
                case "failover":
                    self.check(f"{process.fence} was granted before a failover")

        def loses_answer() -> bool:
            nonlocal has_happened
            if has_happened or self.column(process.fence, "held") != ("t" if is_acquisition else "f"):
                return False
            with causing:
                if not has_happened:
                    has_happened = True
                    cause_fault()
            return fault not in ("late", "slow")

        process.network.loses_answer = loses_answer
        answer = process.ask(command)
        has_answered.set()
        process.network.loses_answer = lambda: False
        return answer if has_happened else f"{answer}, without meeting the fault"

    def commit_during_takeover(self, process: Process, value: str) -> str:
        """The commit of the value succeeds. Then the lease is lost, and so is the commit's answer."""

        def loses_answer() -> bool:
            if not self.is_written(value):
                return False
            process.network.loses_answer = lambda: False
            self.act(["operator", "steals", process.fence])
            return True

        process.network.loses_answer = loses_answer
        return process.ask("commit")

    def start_pgbouncer(self) -> str:
        """Returns its URL. Blocked requests in the shared PgBouncer would hold up other situations."""
        return self.servers.enter_context(servers.Servers()).pgbouncer(self.database)["PGBOUNCER_URL"]

    def crowd(self, count: int) -> str:
        return " ".join(f"{self.prefix}crowd-{number}" for number in range(count))

    def start_blocked_acquisitions(self, who: str, count: int) -> None:
        fences = f"string_to_array('{self.crowd(count)}', ' ')"
        self.sql(f"select fencegate.release(fence, fencegate.acquire(fence)) from unnest({fences}) fence")
        self.operator = Psql()
        self.operator(f"begin; select from fencegate.current_token where name = any ({fences}) for update")
        self.check(f"{who} starts {count} acquisitions")
        self.await_next_round()

    def blocked_requests(self, max_age: str = "1 hour") -> set[str]:
        """The session and the start time of each request that waits for the operator's transaction."""
        assert self.operator
        is_recent = f"clock_timestamp() - waitstart < '{max_age}'"
        waits = f"pg_locks where transactionid = pg_current_xact_id()::xid and {is_recent}"
        return set(self.operator(f"select pid, waitstart from {waits}").splitlines())

    def await_next_round(self, held_fence: str | None = None) -> None:
        """Waits until the blocked requests have ended, and at least two new ones are blocked."""
        earlier = self.round

        def has_begun() -> str:
            if held_fence and not self.is_held(held_fence):
                raise Failure("the lease has expired")
            if earlier & self.blocked_requests():
                return "f"
            self.round = self.blocked_requests(max_age="2.5 s")  # Older ones belong to the last round.
            return "t" if len(self.round) >= 2 else "f"

        eventually(has_begun)

    def use_login_with(self, option: str) -> None:
        """Later processes have a new login with this option, which assumes the role that owns the table."""
        login, password = self.prefix + "login", secrets.token_hex(8)
        owner = self.table_owner()
        self.sql(f"""create role "{login}" login password '{password}' in role {owner}""")
        self.sql(f'alter role "{login}" set role {owner}; alter role "{login}" {option}')
        self.database = re.sub("//.*@", f"//{login}:{password}@", self.database)

    def move_to_empty_database(self) -> None:
        """The operator and later processes use a new database."""
        name = self.prefix + "database"
        self.sql(f'create database "{name}"')
        self.sql.close()
        self.database = urlsplit(os.environ["DATABASE_URL"])._replace(path=name).geturl()
        self.sql = Psql(self.database)

    def require_standby(self, name: str) -> None:
        self.standby = name
        self.sql(f"alter system set synchronous_standby_names = '{name}'; select pg_reload_conf()")
        eventually(lambda: self.sql("show synchronous_standby_names"), name)
        self.sql("checkpoint")  # It is the checkpointer that turns the waits on and off.

    def cancel_standby_wait(self) -> str:
        is_waiting = "wait_event = 'SyncRep' and backend_type = 'client backend'"
        waits = f"pg_stat_activity where {is_waiting} and query_start > '{self.last_cancelled}'"
        cancelled = self.sql(f"select query_start, pg_cancel_backend(pid) from {waits} limit 1")
        if not cancelled:
            return "f"
        self.last_cancelled = cancelled.partition("|")[0]
        return "t"

    def write(self, process: Process, value: str) -> str:
        # A program repeats a transaction that failed for another reason, such as a closed connection.
        give_up = time.monotonic() + TIMEOUT
        while (answer := process.ask(f"write {value}")).startswith("error") and time.monotonic() < give_up:
            time.sleep(0.1)
        is_written = self.is_written(value)
        if (answer == "written") != is_written:
            raise Failure(
                f"it answered {answer}, but the database {'has' if is_written else 'lacks'} the write"
            )
        return answer

    def notify(self, process: Process) -> str:
        """The notification arrives if and only if its statement succeeds."""
        with closing(Psql()) as listener:
            listener(self.fill_in("listen $own"))
            answer = process.ask(self.fill_in("guarded autocommit select pg_notify('$own', 'sent')::text"))
            # Notifications arrive in order, so the listener's own one comes last.
            has_arrived = '"sent"' in listener(self.fill_in("notify $own"))
        if (answer == "done") != has_arrived:
            raise Failure(
                f"it answered {answer}, but the notification {'came' if has_arrived else 'is lost'}"
            )
        return answer

    def release_and_commit(self, process: Process, value: str) -> None:
        """The open transaction has written the value. It commits, or one of the two calls has an error."""
        answers = [process.ask("release"), process.ask("commit")]
        has_error = any(answer == "LeaseLost" or answer.startswith("error") for answer in answers)
        if not has_error and not self.is_written(value):
            raise Failure(f"it answered {' and '.join(answers)}, but the database lacks the write")

    def is_written(self, value: str) -> bool:
        rows = f"behaviour where value = {value} and fence like {self.name('%')}"
        return self.sql(f"select exists (select from {rows})") == "t"

    def take_turns(self, who: str, fence: str) -> None:
        for _ in range(TURNS):
            self.check(f"{who} lock {fence} -> held")
            self.check(f"{who} release -> released")

    def errors(self) -> str:
        """The last lines that the processes have printed to their standard error."""
        printed = {who: process.printed_errors()[-8:] for who, process in self.processes.items()}
        return "".join(f"\n    {who} printed: {line}" for who, lines in printed.items() for line in lines)

    def close(self) -> None:
        for process in self.processes.values():
            process.close()
        if self.operator:
            self.operator.close()
        if self.replica:
            self.replica.close()
        self.servers.close()
        if self.standby:
            self.require_standby("")
        self.sql.close()
