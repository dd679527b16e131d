"""Generated requests, each with the SQL that a user would write instead. `{table}` stands for the table."""

from dataclasses import dataclass
from random import Random

from tables import Pair

Row = dict[str, int | str | None]

COLUMNS = ["name", "price", "note", "due", "parent", "level"]
FLAWS: list[Row] = [{"price": 0}, {"price": 1000}, {"name": None}, {"name": "rude"}, {"parent": 9999}]


@dataclass
class Write:
    method: str
    path: str
    body: Row | list[Row] | None
    sql: str
    resolution: str = ""
    # What a second session has begun, and commits once the write waits for it.
    blocker: str = ""


def literal(value: object) -> str:
    return "null" if value is None else f"'{value}'"


def members(rows: list[Row]) -> list[str]:
    return [name for name in COLUMNS if any(name in row for row in rows)]


def values(row: Row, names: list[str]) -> str:
    return ", ".join(literal(row[name]) if name in row else "default" for name in names)


def assignments(row: Row, names: list[str]) -> str:
    return ", ".join(f"{name} = {values(row, [name])}" for name in names)


def insert(rows: list[Row]) -> str:
    names = ["id", *members(rows)]
    lists = ", ".join(f"({values(row, names)})" for row in rows)
    return f"insert into {{table}} as t ({', '.join(names)}) values {lists}"


def upsert(rows: list[Row]) -> str:
    def assignment(name: str) -> str:
        keys = ", ".join(str(row["id"]) for row in rows if name in row)
        return f"{name} = case when t.id in ({keys}) then excluded.{name} else t.{name} end"

    return f"{insert(rows)} on conflict (id) do update set {', '.join(map(assignment, members(rows)))}"


def update_or_insert(rows: list[Row], existing: list[int], has_policy: bool) -> str:
    """One statement for an upsert that `on conflict` cannot do, because rows omit a column that is needed."""
    old = [row for row in rows if row["id"] in existing and (has_policy or "name" not in row)]
    updates = ", ".join(
        f"u{row['id']} as (update {{table}} set {assignments(row, members([row]))} where id = {row['id']})"
        for row in old
    )
    others = [row for row in rows if row not in old]
    return f"with {updates} {insert(others) if has_policy else upsert(others)}"


def generate(random: Random, pair: Pair, existing: list[int]) -> Write:
    old = random.sample(existing, min(len(existing), random.randint(1, 3)))
    new = random.sample([key for key in range(1, 200) if key not in existing][:20], random.randint(1, 4))

    def rows(keys: list[int], required: str) -> list[Row]:
        result = []
        for key in keys:
            row: Row = {
                "id": key,
                "name": f"n{random.randrange(99)}",
                "price": random.randint(1, 99),
                "note": random.choice(["text", "", None]),
                "due": random.choice(["2030-01-01T10:00:00+02:00", None]),
                "parent": random.choice([*keys, None]),
            }
            kept = [name for name in row if name in ("id", required) or random.random() < 0.6]
            result.append({name: row[name] for name in kept})
        return result

    def flawed(body: list[Row]) -> list[Row]:
        """With at most one flaw, because Postgres does not promise which of two it reports."""
        if random.random() < 0.25:
            random.choice(body).update(random.choice(FLAWS))
        random.shuffle(body)
        return body

    key = old[0]
    lock = f"select from {{table}} where id = {key} for update"
    match random.choice(["post", "put", "patch", "delete", "ignore", "partial", *["many", "upsert"] * 2]):
        case "post":
            body = flawed(rows([random.choice([key, *new])], "name"))
            return Write("POST", "", body[0], insert(body))
        case "put":
            [row] = flawed(rows([key], "name"))
            sql = f"update {{table}} set {assignments(row, COLUMNS)} where id = {key}"
            return Write("PUT", f"/{key}", row, sql, blocker=lock)
        case "patch":
            [row] = flawed(rows([key], "price"))
            sql = f"update {{table}} set {assignments(row, members([row]))} where id = {key}"
            return Write("PATCH", f"/{key}", row, sql, blocker=lock)
        case "delete" if len(existing) > 3:
            return Write("DELETE", f"/{key}", None, f"delete from {{table}} where id = {key}", blocker=lock)
        case "ignore":
            body = flawed(rows(old + new, "name"))
            return Write("POST", "", body, f"{insert(body)} on conflict (id) do nothing", "ignore-duplicates")
        case "upsert" if not pair.has_policy:
            body = flawed(rows(old + new, "name"))
            # Above read committed, this would be a serialization failure, which the gateway retries.
            if pair.isolation == "read committed":
                lock = insert([{"id": new[0], "name": "other", "note": "other"}])
            return Write("POST", "", body, upsert(body), "merge-duplicates", lock)
        case "partial" | "upsert":
            body = flawed(rows(old[1:], "price") + rows(new, "name"))
            body.insert(random.randint(0, len(body)), {"id": key, "price": 5})
            sql = update_or_insert(body, existing, pair.has_policy)
            return Write("POST", "", body, sql, "merge-duplicates", lock)
        case _:
            body = flawed(rows(new, "name")) if random.random() < 0.8 else rows([*new, key], "name")
            return Write("POST", "", body, insert(body))
