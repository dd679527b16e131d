"""Generates clients as docs/clients/http.md says, and uses them: `tests/run/generated-clients`.

Java, Go and Python send requests to a gateway on etcd. TypeScript is type-checked, and Ruby is loaded. The
programs in this folder compile only beside a generated client, so their linters run here, too.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import time
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from typing import Any

import psycopg

from servers import ROOT, Servers

HERE = Path(__file__).resolve().parent
PAGE = (ROOT / "docs/clients/http.md").read_text().split("\n## Generate a client\n")[1].split("\n## ")[0]
PAGE_URL = "http://127.0.0.1:7411"
SERVED = [
    "--table=invoice:fence=billing,item:fence-column=worker,line:fence=lines",
    "--function=restock:fence-argument=worker",
]
NPM_PACKAGES = "typescript@5.9.3 openapi-fetch@0.17.0 prettier@3.10.3"


@dataclass
class Project:
    """The folder of a user who has a gateway."""

    folder: Path
    gateway: str
    sql: psycopg.Connection[tuple[Any, ...]]

    def shell(self, script: str) -> str:
        # Downloaded records stay in the folder. These short-lived JVMs are faster without the last compiler.
        java = f"-XX:TieredStopAtLevel=1 -Djava.io.tmpdir={self.folder}"
        result = subprocess.run(
            ["sh", "-ec", script.replace(PAGE_URL, self.gateway)],
            cwd=self.folder,
            env={**os.environ, "JAVA_TOOL_OPTIONS": java},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
        )
        if result.returncode != 0:
            sys.exit(f"{script}\nfailed:\n{result.stdout}{result.stderr}")
        return result.stdout

    def generate(self, language: str) -> None:
        [command] = re.findall(rf"^\| {language} \| `(.*)` \|$", PAGE, re.M)
        self.shell(command)

    def check_worker(self, name: str) -> None:
        """Checks what Worker.java or worker.go has left in the database."""
        items = self.sql.execute("select name, count from item where worker = %s order by id", [name])
        assert (rows := items.fetchall()) == [("pencil", 10_000_001), ("ink", 2), ("pad", 7)], rows
        history = json.loads(self.shell(f"curl -fsS {self.gateway}/v1/fences/{name}-job/history"))["history"]
        assert [(run["outcome"], run["lock_service"]) for run in history] == [("failed", "etcd")], history


def block(language: str, containing: str) -> str:
    blocks: list[str] = re.findall(rf"^```{language}\n(.*?)^```", PAGE, re.M | re.S)
    [found] = [text for text in blocks if containing in text]
    return found


def use_java(project: Project) -> None:
    project.generate("Java")
    example = block("java", "class Example").replace(PAGE_URL, project.gateway)
    (project.folder / "Example.java").write_text(example)
    assert (output := project.shell(block("sh", "Example.java"))).endswith("412\n"), output
    invoices = project.sql.execute("select amount::text from invoice").fetchall()
    assert invoices == [("20.00",)], invoices

    classpath = "'.:java-client/target/classes:java-client/target/lib/*'"
    project.shell(f"javac -Xlint:all,-path -Werror -cp {classpath} -d . '{HERE}/Worker.java'")
    project.shell(f"java -cp {classpath} Worker {project.gateway}")
    project.check_worker("java")


def use_go(project: Project) -> None:
    project.generate("Go")
    project.shell(f"mkdir go-client/worker; cp '{HERE}/worker.go' go-client/worker")
    assert not (unformatted := project.shell("gofmt -d go-client/worker")), unformatted
    project.shell(f"cd go-client; go mod tidy; go vet ./worker; go run ./worker {project.gateway}")
    project.check_worker("go")


def check_typescript(project: Project) -> None:
    project.generate("TypeScript")
    shutil.copy(HERE / "worker.mts", project.folder)
    project.shell(f"""
        npm install --prefix . --ignore-scripts --no-audit {NPM_PACKAGES}
        npx prettier --config '{ROOT}/clients/typescript/.prettierrc.json' --check worker.mts
        npx tsc --strict --noEmit --module node20 worker.mts
    """)


def load_ruby(project: Project) -> None:
    project.generate("Ruby")
    project.shell("""ruby -I ruby-client/lib -e '
        Dir["ruby-client/lib/**/*.rb"].each { |file| RubyVM::InstructionSequence.compile_file(file) }
        require "openapi_client"
        OpenapiClient::RowsApi.new.method(:patch_row)
    '""")


def use_python(project: Project) -> None:
    options = f"--url={project.gateway}/openapi.json --meta=none --output-path=generated"
    project.shell(f"'{sys.executable}' -m openapi_python_client generate {options}")
    sys.path.append(str(project.folder))
    models = import_module("generated.models")
    client = import_module("generated").Client(project.gateway)
    [(token,)] = project.sql.execute("select fencegate.acquire('lines', '1 h')")

    def call(operation: str, *key: str, **options: object) -> Any:
        send = import_module(f"generated.api.rows.{operation}").sync_detailed
        response = send("lines", "line", *key, client=client, fencing_token=token, **options)
        assert response.status_code < 300, response
        return json.loads(response.content)

    written = call("put_row", "7/a%2Fb", body={"cents": 5})
    assert written["key"] == "7/a%2Fb", written
    row = call("read_row", written["key"])
    assert row == {"invoice": 7, "item": "a/b", "cents": 5}, row
    filters = models.ListRowsFilters.from_dict({"invoice": "eq.7", "cents": "gt.1"})
    rows = call("list_rows", filters=filters, order="cents.desc", select="item")
    assert rows == [{"item": "ink"}, {"item": "a/b"}], rows


def main() -> None:
    # The folder is on disk, because programs may not be executable in /dev/shm.
    with Servers(on_disk=True) as servers:
        store = servers.postgres(ROOT / "sql/schema.sql")["DATABASE_URL"]
        servers.psql(store, "-f", str(HERE / "schema.sql"))
        locks = servers.etcd(is_quick=False)["LOCKS_URL"]
        gateway = servers.gateway("URL", store, locks, False, *SERVED)["URL"]
        sql = servers.enter_context(psycopg.connect(store, autocommit=True))
        project = Project(servers.folder / "project", gateway, sql)
        project.folder.mkdir()
        project.shell(block("sh", "curl "))
        for step in (use_java, use_go, check_typescript, load_ruby, use_python):
            start = time.monotonic()
            step(project)
            print(f"{step.__name__}: passed in {time.monotonic() - start:.0f} s", flush=True)


if __name__ == "__main__":
    main()
