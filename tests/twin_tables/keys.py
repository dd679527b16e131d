"""Tables of two tenants with each kind of unique index, and upserts of many rows for them.

Their triggers write to a second table. The SQL of an upsert has one statement for each row.
"""

from dataclasses import dataclass
from random import Random

from tables import FENCE, ISOLATION_LEVELS
from writes import Row, Write, assignments, literal, values

FUNCTIONS = """
create function log_write() returns trigger language plpgsql as $$ begin
    execute format('insert into %I values ($1)', tg_table_name || '_log')
      using concat_ws(' ', tg_name, new.ledger, new.sku, new.a);
    return new;
end $$;
"""

# The gateway's error for a row of another tenant, for which SQL has no code.
FENCE_MISMATCH = "ZZ403"


@dataclass
class Key:
    name: str
    size_type: str
    # The values of the column `size`. `...` omits it.
    sizes: list[object]
    columns: str = "ledger, sku, size"
    constraint: str = "unique ({})"
    predicate: str = ""
    first_version: int = 14

    def allows_do_update(self) -> bool:
        return self.name not in ("deferrable", "temporal")


KEYS = [
    Key("plain", "text", ["S", "M"]),
    Key("default", "text default 'M'", ["S", "M", ...]),
    Key("generated", "text generated always as (lower(sku)) stored", [...], "ledger, size"),
    Key("null", "text", ["S", None, ...], constraint="unique nulls not distinct ({})", first_version=15),
    Key("rounded", "numeric(2, 1)", ["1.01", "1.04", "1", "2"]),
    Key("respelled", "int", ["1", "01", "2"]),
    Key("partial", "text default 'open'", ["open", "done", ...], "ledger, sku", predicate="size <> 'done'"),
    Key("deferrable", "text", ["S", "M"], constraint="unique ({}) deferrable"),
    Key(
        "temporal",
        "daterange",
        ["[2030-01-01,2030-02-01)", "[2030-01-01,2030-01-31]", "[2030-02-01,)"],
        constraint="unique ({} without overlaps)",
        first_version=18,
    ),
]


@dataclass
class KeyedTables:
    seed: int
    key: Key
    has_column_trigger: bool
    distribution: str

    # The third table gets the rows of each request one at a time.
    sides = ("served", "twin", "single")

    @staticmethod
    def generate(seed: int, on_citus: bool, version: int) -> KeyedTables:
        keys = [key for key in KEYS if key.first_version <= version]
        distribution = "create_distributed_table('{}', 'ledger')" if on_citus else ""
        return KeyedTables(seed, keys[seed % len(keys)], seed // len(keys) % 2 == 1, distribution)

    @property
    def isolation(self) -> str:
        return ISOLATION_LEVELS[self.seed % 3]

    def name(self, side: str) -> str:
        return f"keyed_{side}_{self.seed}"

    def flag(self) -> str:
        return f"--table={self.name('served')}:fence-column=ledger,{self.name('single')}:fence-column=ledger"

    def create(self, side: str) -> list[str]:
        table, key = self.name(side), self.key
        statements = [
            f"""create table {table} (ledger text default '{FENCE}', id text, sku text, size {key.size_type},
                                      name text not null, a int, b int, primary key (ledger, id))""",
            f"create unique index {table}_key on {table} ({key.columns}) where {key.predicate}"
            if key.predicate
            else f"alter table {table} add constraint {table}_key {key.constraint.format(key.columns)}",
            f"create table {table}_log (entry text); create sequence {table}_strays",
            f"grant all on {table}, {table}_log, {table}_strays to public",
        ]
        if key.name == "temporal":
            statements.insert(0, "create extension if not exists btree_gist")
        rival = {"ledger": "rival", "id": "0", "sku": "x", "name": "rival", **self.size(key.sizes[0])}
        statements.append(f"insert into {table} ({', '.join(rival)}) values ({values(rival, list(rival))})")
        if self.distribution:
            return [*statements, "select " + self.distribution.format(table)]
        events = ["before insert", "after insert", "after update"]
        events += ["after update of a"] * self.has_column_trigger
        for event in events:
            trigger = f'create trigger "{event}" {event} on {table} for each row'
            statements.append(f"{trigger} execute function log_write()")
        statements.append(
            f"""create trigger "a stray" before insert on {table} for each row when (new.ledger <> '{FENCE}')
                execute function count_run('{table}_strays')"""
        )
        return statements

    def state(self, side: str) -> str:
        """The sequence shows whether a trigger has seen a row of another tenant, even after a rollback."""
        table = self.name(side)
        return f"""select t::text from {table} t union all table {table}_log
                   union all select is_called::text from {table}_strays order by 1"""

    def size(self, size: object) -> Row:
        return {} if size is ... else {"size": None if size is None else str(size)}

    def row(self, random: Random, may_omit_name: bool) -> Row:
        row: Row = {"id": f"{random.getrandbits(40):x}", "sku": random.choice("xXyz")}
        row |= self.size(random.choice(self.key.sizes))
        optional: Row = {"ledger": FENCE, "a": random.choice([1, 2, None]), "b": random.randrange(99)}
        row |= {name: value for name, value in optional.items() if random.random() < 0.5}
        return row if may_omit_name and random.random() < 0.15 else row | {"name": f"n{random.randrange(99)}"}

    def statement(self, row: Row, resolution: str) -> str:
        key, names = self.key, list(row)
        insert = f"insert into {{table}} as t ({', '.join(names)})"
        target = f"({key.columns}) where {key.predicate or 'true'}"
        if resolution == "ignore-duplicates":
            target = "on constraint {table}_key" if key.name == "temporal" else target
            return f"{insert} values ({values(row, names)}) on conflict {target} do nothing"
        changed = [name for name in names if name not in ("id", *key.columns.split(", "))]
        if "name" in row and key.allows_do_update():
            updates = ", ".join(f"{name} = excluded.{name}" for name in changed)
            return f"{insert} values ({values(row, names)}) on conflict {target} do update set {updates}"
        is_row = f"ledger = '{FENCE}' and sku = {literal(row['sku'])} and size = {literal(row['size'])}"
        return f"""do $$ begin
                       update {{table}} set {assignments(row, changed) or "sku = sku"} where {is_row};
                       if not found then {insert} values ({values(row, names)}); end if;
                   end $$"""

    def write(self, random: Random) -> Write:
        ignores = self.key.name != "deferrable" and random.random() < 0.3
        resolution = "ignore-duplicates" if ignores else "merge-duplicates"
        may_omit_name = not ignores and self.key.name in ("plain", "respelled", "deferrable", "temporal")
        body = [self.row(random, may_omit_name) for _ in range(random.randint(2, 5))]
        sql = "; ".join(self.statement(row, resolution) for row in body)
        if random.random() < 0.15:
            body = [row | {"name": "named"} for row in body]
            random.choice(body)["ledger"] = "rival"
            sql = f"do $$ begin raise sqlstate '{FENCE_MISMATCH}'; end $$"
        return Write("POST", f"?on_conflict={self.key.columns.replace(' ', '')}", body, sql, resolution)
