"""Writes with each driver beside a real tracer, and prints what happened as JSON. See test_tracers.py."""

import asyncio
import http.server
import json
import os
import sys
import threading
import uuid
from contextlib import contextmanager

import psycopg
import sqlalchemy as sa
from sqlalchemy.util import greenlet_spawn
from support import URL, make_engine

import fencegate

DRIVERS = ["psycopg", "psycopg_async", "psycopg2", "asyncpg"]
# The statement of each span, and all else that it has.
spans = []


def record(statement, details):
    """Leaves out the statements of other threads, which report an earlier case's refusal at any time."""
    is_of_job = threading.current_thread() is threading.main_thread()
    spans.append((statement if is_of_job else None, str(details)))


class Collector(http.server.BaseHTTPRequestHandler):
    """Takes whatever a tracer sends, so that none looks for its agent elsewhere."""

    def do_GET(self):
        self.send_error(404)

    do_POST = do_PUT = do_GET

    def log_message(self, *_):
        pass


def opentelemetry(_collector):
    from opentelemetry.instrumentation.asyncpg import AsyncPGInstrumentor
    from opentelemetry.instrumentation.psycopg import PsycopgInstrumentor
    from opentelemetry.instrumentation.psycopg2 import Psycopg2Instrumentor
    from opentelemetry.sdk.trace import SpanProcessor, TracerProvider

    class Recorder(SpanProcessor):
        def on_end(self, span):
            record(span.attributes.get("db.statement"), span.attributes)

    provider = TracerProvider()
    provider.add_span_processor(Recorder())
    options = {"tracer_provider": provider, "skip_dep_check": True, "capture_parameters": True}
    for instrumentor in (AsyncPGInstrumentor(True), PsycopgInstrumentor(), Psycopg2Instrumentor()):
        instrumentor.instrument(**options)
    return lambda: provider.get_tracer("test").start_as_current_span("job")


def datadog(collector):
    features = ("INSTRUMENTATION_TELEMETRY", "REMOTE_CONFIGURATION", "CRASHTRACKING", "RUNTIME_METRICS")
    os.environ.update({f"DD_{feature}_ENABLED": "false" for feature in features})
    os.environ.update(DD_TRACE_AGENT_URL=collector, DD_DOGSTATSD_URL=collector.replace("http:", "udp:"))
    import ddtrace
    from ddtrace.trace import TraceFilter, tracer

    class Recorder(TraceFilter):
        def process_trace(self, trace):
            for span in trace:
                if span.span_type == "sql":
                    record(span.resource, span.get_tags())

    tracer.configure(trace_processors=[Recorder()])
    ddtrace.patch(psycopg=True, asyncpg=True)
    return lambda: tracer.trace("job")


def elastic(collector):
    import elasticapm

    class Recorder(elasticapm.Client):
        def queue(self, kind, event, flush=False):
            if kind == "span":
                record(event.get("context", {}).get("db", {}).get("statement"), event)

    offline = {"cloud_provider": "none", "central_config": False, "disable_send": True}
    quiet = {"metrics_interval": "0s", "span_compression_enabled": False, "span_stack_trace_min_duration": -1}
    client = Recorder(service_name="test", server_url=collector, server_version=(8, 0), **offline, **quiet)
    elasticapm.instrument()

    @contextmanager
    def job():
        client.begin_transaction("job")
        try:
            yield
        finally:
            client.end_transaction("job")

    return job


async def observe(engine, job):
    """Returns what the tracer saw of a write without a lock and in one, and whether a stale write stayed."""
    blocking, locks, fence = (
        getattr(engine, "sync_engine", engine),
        fencegate.Client(engine),
        uuid.uuid4().hex,
    )

    def write(value):
        with blocking.begin() as connection:
            connection.execute(sa.text("update traced set n = :n"), {"n": value})

    async def traced(value):
        spans.clear()
        with job():
            await greenlet_spawn(write, value)
        return [statement for statement, _ in spans if statement], str(spans)

    await traced(1)  # It connects.
    plain, _ = await traced(2)
    try:
        async with locks.lock(fence) as lease:
            await traced(3)
            held, details = await traced(4)
            admin.execute("select fencegate.force_release(%s)", [fence])
            await traced(99)
    except fencegate.LeaseLost:
        shows_token = lease.token[-32:] in details + str(spans)
    await greenlet_spawn(blocking.dispose)
    (value,) = admin.execute("select n from traced").fetchone()
    return {"plain": plain, "held": held, "shows_token": shows_token, "value": value}


async def main(tracer, is_first):
    collector = http.server.HTTPServer(("127.0.0.1", 0), Collector)
    threading.Thread(target=collector.serve_forever, daemon=True).start()
    if not is_first:
        for driver in DRIVERS:
            engine = make_engine(driver)
            fencegate.Client(engine)
            blocking = getattr(engine, "sync_engine", engine)
            await greenlet_spawn(lambda: (blocking.connect().close(), blocking.dispose()))  # noqa: B023
    job = tracer(f"http://127.0.0.1:{collector.server_port}")
    return {
        f"{driver}, autocommit={autocommit}": await observe(make_engine(driver, autocommit=autocommit), job)
        for driver in DRIVERS
        for autocommit in (False, True)
    }


if __name__ == "__main__":
    admin = psycopg.connect(URL, autocommit=True)
    admin.execute("drop table if exists traced; create table traced as select 0 n")
    tracer = {"OpenTelemetry": opentelemetry, "Datadog": datadog, "Elastic": elastic}[sys.argv[1]]
    print(json.dumps(asyncio.run(main(tracer, sys.argv[2] == "before"))))
