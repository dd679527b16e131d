"""Generated pairs of tables. The gateway serves one table of a pair, and plain SQL writes its twin."""

from dataclasses import dataclass
from random import Random

FENCE = "billing"
ISOLATION_LEVELS = ["read committed", "repeatable read", "serializable"]

FUNCTIONS = """
create domain label as text default 'of the domain';
-- A sequence also counts the runs that are rolled back.
create function count_run() returns trigger language plpgsql as $$
    begin perform nextval(tg_argv[0]); return coalesce(new, old); end $$;
create function note_level() returns trigger language plpgsql as $$
    begin new.level := current_setting('transaction_isolation'); return new; end $$;
"""

# Without their events.
TRIGGERS = {
    "before_row": "trigger {} before {} on {} for each row",
    "after_row": "trigger {} after {} on {} for each row",
    "before_statement": "trigger {} before {} on {}",
    "after_statement": "trigger {} after {} on {}",
    "deferred": "constraint trigger {} after {} on {} initially deferred for each row",
}


@dataclass
class Pair:
    seed: int
    isolation: str
    note_type: str
    reference: str
    triggers: list[str]
    is_partitioned: bool
    has_policy: bool
    has_fence_column: bool
    is_protected: bool
    # The call that gives a table to Citus, or nothing.
    distribution: str
    # The part of FENCE that the fence column lacks.
    prefix: str
    # Whether another table refers to it with cascades.
    has_cascade: bool

    sides = ("served", "twin")

    @staticmethod
    def generate(seed: int, on_citus: bool) -> Pair:
        random = Random(seed)
        is_local = not on_citus
        references = ["", "references {}", "references {} initially deferred"]
        distributions = ["create_distributed_table('{}', 'id')", "create_reference_table('{}')"]
        return Pair(
            seed=seed,
            isolation=ISOLATION_LEVELS[seed % 3],
            note_type=random.choice(["text", "label", "varchar(9) default 7", "text default upper('x')"]),
            reference=random.choice(references) if is_local else "",
            triggers=[name for name in TRIGGERS if is_local and random.random() < 0.35],
            is_partitioned=is_local and random.random() < 0.3,
            has_policy=is_local and random.random() < 0.3,
            has_fence_column=random.random() < 0.5,
            is_protected=is_local and random.random() < 0.4,
            distribution=random.choice(distributions) if on_citus else "",
            prefix=random.choice(["", FENCE[:4]]),
            has_cascade=is_local and random.random() < 0.4,
        )

    def name(self, side: str) -> str:
        return f"{side}_{self.seed}"

    def flag(self) -> str:
        fence = "fence-column=ledger" if self.has_fence_column else f"fence={FENCE}"
        if self.has_fence_column and self.prefix and not self.is_protected:
            fence += f":fence-prefix={self.prefix}"
        return f"--table={self.name('served')}:{fence}"

    def state(self, side: str) -> str:
        table = self.name(side)
        if self.has_cascade:
            return f"select *, (select count(*) from {table}_line) as lines from {table} order by id"
        return f"table {table} order by id"

    def counters(self) -> list[tuple[str, str]]:
        return [(trigger, event) for trigger in self.triggers for event in ("insert", "update", "delete")]

    def create(self, side: str) -> list[str]:
        table = self.name(side)
        ledger = FENCE.removeprefix(self.prefix)
        statements = [
            f"""create table {table} (
                    id int primary key, ledger text default '{ledger}', name text not null,
                    price numeric(5, 2) not null default 1 check (price > 0), note {self.note_type},
                    due timestamptz, parent int {self.reference.format(table)}, level text
                ) {"partition by range (id)" if self.is_partitioned else ""}""",
            f"grant all on {table} to public",
        ]
        if self.is_partitioned:
            statements += [
                f"create table {table}_low partition of {table} for values from (0) to (15)",
                f"create table {table}_high partition of {table} default",
            ]
        if self.distribution:
            statements.append("select " + self.distribution.format(table))
        elif not self.has_cascade:
            # With this trigger, no insert or update is plain.
            trigger = TRIGGERS["before_row"].format("level", "insert or update", table)
            statements.append(f"create {trigger} execute function note_level()")
        statements.append(f"insert into {table} (id, name) select generate_series(1, 6), 'first'")
        if self.has_cascade:
            statements += [
                f"create table {table}_line (id int references {table} on update cascade on delete cascade)",
                f"insert into {table}_line select id from {table}; grant all on {table}_line to public",
            ]
        for kind, event in self.counters():
            counter = f"{table}_{kind}_{event}"
            trigger = TRIGGERS[kind].format(counter, event, table)
            statements += [
                f"create sequence {counter}; grant all on {counter} to public",
                f"create {trigger} execute function count_run('{counter}')",
            ]
        if self.has_policy:
            statements += [
                f"alter table {table} enable row level security",
                f"create policy polite on {table} using (true) with check (name is distinct from 'rude')",
            ]
        if self.is_protected and side == "served":
            by_column = f"fence_column => 'ledger', fence_prefix => '{self.prefix}'"
            fence = by_column if self.has_fence_column else f"fence => '{FENCE}'"
            statements.append(f"select fencegate.protect('{table}', {fence})")
        return statements
