//! Generated statements on generated protected tables, judged by the rows that changed: each one needed the
//! current token of its fence, and a holder is never refused. In optional mode, every writer without a stale
//! token counts as a holder.
//!
//! Each statement runs on an unprotected twin, too, which tells what a refused one would have changed.
//! `FENCEGATE_SEED=7` repeats one table, and `FENCEGATE_TABLES=5000` tries more of them.

use std::collections::{BTreeMap, BTreeSet};

use testkit::{
    Backend, Session,
    random::{Random, seeds},
    session::ISOLATION_LEVELS,
};

use super::protected_tables::{OPTIONAL, with};

const FENCES: [&str; 3] = ["f", "g", "h"];
const PREFIXES: [&str; 2] = ["", "tenant:"];
const STATEMENTS_PER_TABLE: usize = 25;

/// Tables whose names begin with `p` are protected. `PROTECT` stands for the call on the table `p`.
struct Layout {
    statements: &'static str,
    /// The tables that a statement can name. The first one has all rows.
    tables: &'static [&'static str],
    /// Whether `p` is partitioned and still has its partitions.
    is_partitioned: bool,
}

const LAYOUTS: &[Layout] = &[
    Layout {
        statements: "create table p (COLUMNS); PROTECT",
        tables: &["p"],
        is_partitioned: false,
    },
    Layout {
        statements:
            "create table p (obsolete int, COLUMNS) partition by list (state);
            alter table p drop column obsolete;
            create table p0 partition of p for values in (0); create table p1 partition of p default; PROTECT",
        tables: &["p", "p", "p0", "p1"],
        is_partitioned: true,
    },
    Layout {
        statements: "create table p (COLUMNS) partition by list (state);
            create table p0 partition of p for values in (0, 1) partition by list (state);
            create table p00 partition of p0 for values in (0); PROTECT;
            create table p01 partition of p0 for values in (1); create table p2 partition of p default",
        tables: &["p", "p", "p0", "p00", "p01", "p2"],
        is_partitioned: true,
    },
    Layout {
        statements: "create table p (COLUMNS); create table p0 (more int) inherits (p); PROTECT",
        tables: &["p", "p0"],
        is_partitioned: false,
    },
    Layout {
        statements: "create table p (COLUMNS); PROTECT; create table u (COLUMNS); alter table p inherit u",
        tables: &["u", "p"],
        is_partitioned: false,
    },
    Layout {
        statements: "create table p (COLUMNS); PROTECT; create table u (COLUMNS) partition by list (state);
            create table u0 partition of u for values in (0); alter table u attach partition p default",
        tables: &["u", "u", "p"],
        is_partitioned: false,
    },
    Layout {
        statements: "create table p (COLUMNS) partition by list (state);
            create table p1 partition of p default; PROTECT; alter table p detach partition p1;
            create table u (COLUMNS) partition by list (state);
            create table u0 partition of u for values in (0); alter table u attach partition p1 default",
        tables: &["u", "u", "p1"],
        is_partitioned: false,
    },
    Layout {
        statements: "create table p (COLUMNS) partition by list (id);
            create table p0 partition of p default partition by list (state);
            create table p00 partition of p0 for values in (0); create table p01 partition of p0 default;
            PROTECT; alter table p detach partition p0",
        tables: &["p0", "p0", "p00", "p01"],
        is_partitioned: true,
    },
];

/// A layout with the arguments of its protection.
struct Table {
    layout: &'static Layout,
    /// `fence` is generated from `owner`, and has the same value.
    fence_column: Option<&'static str>,
    operations: &'static str,
    /// What precedes `f`, `g` and `h` in the names of its fences.
    prefix: &'static str,
    is_optional: bool,
}

impl Table {
    fn new(random: &mut Random, is_optional: bool) -> Self {
        let layout = &LAYOUTS[random.below(LAYOUTS.len())];
        let mut operations = vec!["insert, update, delete", "update, delete", "insert", "delete"];
        if !layout
            .statements
            .split("PROTECT")
            .next()
            .unwrap()
            .contains("partition by")
        {
            operations.extend(["update", "insert, update"]);
        }
        Self {
            layout,
            fence_column: random
                .pick(&[None, Some("owner"), Some("owner"), Some("fence")])
                .filter(|_| !is_optional),
            operations: *random.pick(&operations),
            prefix: *random.pick(&PREFIXES),
            is_optional,
        }
    }

    /// Returns the statements that create it in the schema `protected`, and its twin in `twin`.
    fn definition(&self) -> String {
        let by = match self.fence_column {
            Some(column) => format!("fence_column => '{column}', fence_prefix => '{}'", self.prefix),
            None if self.is_optional => OPTIONAL.into(),
            None => format!("fence => '{}f'", self.prefix),
        };
        let protect = format!(
            "select fencegate.protect('p', {by}, operations => '{}')",
            self.operations
        );
        let columns = "id int, owner text, state int, n int, fence text generated always as (owner) stored";
        let layout = self.layout.statements.replace("COLUMNS", columns);
        let schemas = [("twin", ""), ("protected", &protect)].map(|(schema, protect)| {
            format!(
                "drop schema if exists {schema} cascade; create schema {schema}; set search_path = {schema}; {};",
                layout.replace("PROTECT", protect)
            )
        });
        schemas.concat()
    }

    fn protects_an_operation_of(&self, statement: &str) -> bool {
        let statement = statement.replace("copy", "insert");
        self.operations
            .split(", ")
            .any(|operation| statement.contains(operation))
    }

    /// Returns the fences whose tokens the change from `before` to `after` needs.
    fn needed_fences(&self, before: &Rows, after: &Rows) -> BTreeSet<String> {
        let protects = |operation| self.operations.contains(operation);
        // Before it is written, a row has no generated value that a trigger could check.
        let sees_moves = self.layout.is_partitioned && self.fence_column != Some("fence");
        let mut written = Vec::new();
        for id in before.keys().chain(after.keys()) {
            let (old, new) = (before.get(id), after.get(id));
            let (needs_old, needs_new) = match (old, new) {
                _ if old == new => (false, false),
                (Some(old), Some(new)) if old.table == new.table => (protects("update"), protects("update")),
                // To Postgres, a move to another partition is a delete and an insert.
                (Some(old), Some(new)) => (
                    protects("update") || protects("delete"),
                    protects("insert") || protects("update") && sees_moves && old.owner != new.owner,
                ),
                // A table that is a partition cannot tell a delete from a move.
                _ => (
                    protects("delete") || protects("update") && self.layout.statements.contains("attach"),
                    protects("insert"),
                ),
            };
            written.extend(old.filter(|_| needs_old));
            written.extend(new.filter(|_| needs_new));
        }
        let protected = written.into_iter().filter(|row| row.table.starts_with('p'));
        let fence = |row: &Row| self.fence_column.map_or("f".into(), |_| row.owner.clone());
        protected.map(fence).collect()
    }
}

#[derive(PartialEq)]
struct Row {
    owner: String,
    table: String,
    /// Changes with every update.
    place: String,
}

type Rows = BTreeMap<String, Row>;

async fn read_rows(session: &mut Session, table: &str) -> Rows {
    let query = format!(
        "select coalesce(string_agg(concat_ws(' ', id, owner, tableoid::regclass, ctid), ';'), '') from {table}"
    );
    let rows = session.text(&query).await;
    let rows = rows.split_terminator(';').map(|row| {
        let mut fields = row.split(' ').map(str::to_owned);
        let [id, owner, table, place] = std::array::from_fn(|_| fields.next().unwrap());
        (id, Row { owner, table, place })
    });
    rows.collect()
}

/// Writes statements. Inserted rows have ids that no other row had.
struct Statements<'a> {
    random: &'a mut Random,
    tables: &'static [&'static str],
    has_merge: bool,
    next_id: u64,
}

impl Statements<'_> {
    fn condition(&mut self) -> String {
        match self.random.below(5) {
            0 => "true".into(),
            1 => "false".into(),
            2 => format!("t.id = {}", self.random.below(9)),
            3 => format!("t.state = {}", self.random.below(3)),
            _ => format!("t.owner = '{}'", *self.random.pick(&FENCES)),
        }
    }

    fn assignments(&mut self) -> String {
        let (state, owner) = (self.random.below(3), *self.random.pick(&FENCES));
        match self.random.below(4) {
            0 => "n = 1".into(),
            1 => format!("state = {state}"),
            2 => format!("owner = '{owner}'"),
            _ => format!("state = {state}, owner = '{owner}'"),
        }
    }

    fn new_row(&mut self) -> String {
        self.next_id += 1;
        let (owner, state) = (*self.random.pick(&FENCES), self.random.below(3));
        format!("{}, '{owner}', {state}", self.next_id)
    }

    /// A statement that can stand in a `with` clause.
    fn simple(&mut self, table: &str) -> String {
        match self.random.below(4) {
            0 => format!(
                "insert into {table} (id, owner, state) values ({}), ({})",
                self.new_row(),
                self.new_row()
            ),
            1 => format!("delete from {table} t where {}", self.condition()),
            _ => format!(
                "update {table} t set {} where {}",
                self.assignments(),
                self.condition()
            ),
        }
    }

    fn merge(&mut self, table: &str) -> String {
        let mut merge = format!("merge into {table} t using generate_series(0, 9) s (id) on t.id = s.id");
        for _ in 0..self.random.between(1, 3) {
            let condition = self.condition();
            merge += &match self.random.below(4) {
                0 => format!(" when matched and {condition} then delete"),
                1 => format!(
                    " when not matched and s.id = 9 then insert (id, owner, state) values ({})",
                    self.new_row()
                ),
                _ => format!(
                    " when matched and {condition} then update set {}",
                    self.assignments()
                ),
            };
        }
        merge
    }

    fn next(&mut self) -> String {
        let table = *self.random.pick(self.tables);
        if self.random.percent(5) {
            let row = self.new_row().replace(['\'', ' '], "");
            return format!("copy {table} (id, owner, state) from program 'echo {row}' (format csv)");
        }
        let statement = match self.has_merge && self.random.percent(50) {
            true => self.merge(table),
            false => self.simple(table),
        };
        match self.random.below(10) {
            0..3 => format!("with w as ({}) {statement}", self.simple(table)),
            3 => format!("do $$ begin {statement}; end $$"),
            _ => statement,
        }
    }
}

/// Runs a statement in a schema with these tokens, and takes it back. Returns the fences that it needed.
async fn try_write(
    session: &mut Session,
    table: &Table,
    schema: &str,
    tokens: &str,
    statement: &str,
) -> Result<BTreeSet<String>, String> {
    session
        .must(&format!(
            "savepoint s; set local search_path = {schema}; set local fencegate.token = '{tokens}'"
        ))
        .await;
    let before = read_rows(session, table.layout.tables[0]).await;
    let needed = match session.run(statement).await {
        Ok(_) => Ok(table.needed_fences(&before, &read_rows(session, table.layout.tables[0]).await)),
        Err(code) => Err(code),
    };
    session.must("rollback to s").await;
    needed
}

#[tokio::test]
async fn changed_rows_needed_their_tokens_and_holders_are_never_refused() {
    try_generated_writes(false).await;
}

#[tokio::test]
async fn optional_mode_refuses_exactly_the_writers_with_a_stale_token() {
    try_generated_writes(true).await;
}

async fn try_generated_writes(is_optional: bool) {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    let version = session.text("show server_version_num").await;
    let mut tokens_by_prefix = BTreeMap::new();
    for prefix in PREFIXES {
        let (mut stale, mut current) = (Vec::new(), Vec::new());
        for fence in FENCES.map(|fence| format!("{prefix}{fence}")) {
            stale.push(session.take(&fence).await.expose().to_owned());
            current.push(session.take(&fence).await.expose().to_owned());
        }
        tokens_by_prefix.insert(prefix, (stale, current));
    }
    let (mut accepted, mut free, mut refused, mut faults) = (0, 0, 0, Vec::new());
    for seed in seeds("FENCEGATE_TABLES", 120) {
        let mut random = Random::new(seed);
        let table = Table::new(&mut random, is_optional);
        let (stale, current) = &tokens_by_prefix[table.prefix];
        let other_prefix = PREFIXES.into_iter().find(|prefix| *prefix != table.prefix);
        let (_, of_other_prefix) = &tokens_by_prefix[other_prefix.unwrap()];
        session.must(&table.definition()).await;
        // In a table with children, rows that are inserted into it stay in it.
        let has_children = table.layout.statements.contains("inherit");
        let filled = &table.layout.tables[..if has_children { 2 } else { 1 }];
        for schema in ["twin", "protected"] {
            for (place, name) in filled.iter().enumerate() {
                let fill = format!(
                    "set local fencegate.token = '{}';
                     insert into {schema}.{name} (id, owner, state)
                     select id, (array['f', 'g', 'h'])[id / 3 + 1], id % 3 from generate_series(0, 8) id
                      where id % {} = {place}",
                    current.join(" "),
                    filled.len()
                );
                session.must(&fill).await;
            }
        }
        let mut statements = Statements {
            random: &mut random,
            tables: table.layout.tables,
            has_merge: version.as_str() >= "150000",
            next_id: 100,
        };
        for _ in 0..STATEMENTS_PER_TABLE {
            let statement = statements.next();
            let (mut held, mut tokens) = (BTreeSet::new(), Vec::new());
            for (place, fence) in FENCES.into_iter().enumerate() {
                match statements.random.below(6) {
                    0 => {}
                    1 => tokens.push(stale[place].as_str()),
                    2 => tokens.push(&of_other_prefix[place]),
                    _ => {
                        tokens.push(&current[place]);
                        held.insert(fence.to_owned());
                    }
                }
            }
            if is_optional {
                if statements.random.percent(25) {
                    tokens.clear();
                }
                let has_stale = stale.iter().any(|token| tokens.contains(&token.as_str()));
                held = BTreeSet::from_iter((!has_stale).then(|| "f".to_owned()));
            }
            let isolation = *statements.random.pick(&ISOLATION_LEVELS);
            session.begin(isolation).await;
            let on_twin = try_write(&mut session, &table, "twin", "", &statement).await;
            let written = try_write(&mut session, &table, "protected", &tokens.join(" "), &statement).await;
            session.must("rollback").await;
            let fault = match (written, on_twin) {
                (Ok(needed), _) => {
                    accepted += usize::from(!needed.is_empty());
                    free += usize::from(held.is_empty() && !table.protects_an_operation_of(&statement));
                    (!needed.is_subset(&held)).then(|| format!("it wrote rows of {needed:?}"))
                }
                (Err(code), Ok(needed)) => {
                    refused += 1;
                    // With one fence, a protected operation needs the token even if it changes nothing.
                    let needs_f = table.fence_column.is_none() && table.protects_an_operation_of(&statement);
                    let is_holder = needed.is_subset(&held) && (held.contains("f") || !needs_f);
                    (is_holder || !code.starts_with("ZF")).then(|| format!("it was refused with {code}"))
                }
                // Postgres itself refuses it, as with a row that belongs into another partition.
                (Err(_), Err(_)) => None,
            };
            faults.extend(fault.map(|fault| format!("seed {seed}, holding {held:?}: {statement}: {fault}")));
        }
    }
    println!("PostgreSQL {version}: {accepted} protected writes accepted, {free} free, {refused} refused");
    assert!(
        faults.is_empty(),
        "{} faults:\n{}",
        faults.len(),
        faults.join("\n")
    );
    assert!(accepted > 0 && free > 0 && refused > 0);
}

/// A table whose updates are protected has a trigger for deletes, too, in case it becomes a partition.
#[tokio::test]
async fn delete_is_free_where_only_updates_are_protected() {
    for by in ["fence => 'f'", "fence_column => 'owner'"] {
        let mut table = with(&format!(
            "create table p as select 'f' as owner; select fencegate.protect('p', {by}, operations => 'update')"
        ))
        .await;
        table.needs_f("update p set owner = 'f'").await;
        assert_eq!(
            table.session.run("delete from p returning 1").await,
            Ok(1),
            "{by}"
        );
    }
}
