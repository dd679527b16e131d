//! Protected tables: every way to write to them needs the current token.

use fencegate::Token;
use regex::Regex;
use testkit::{Backend, Postgres, Session, session::ISOLATION_LEVELS};

/// The argument of `protect` for optional mode. The session of such a table requires a token, so the same
/// writes are refused as with one fence.
pub(super) const OPTIONAL: &str = "mode => 'optional'";

/// A database with the fences `f` and `g`, and a session of the tables' owner.
pub(super) struct ProtectedTable {
    pub(super) backend: Backend,
    pub(super) session: Session,
    f: Token,
    g: Token,
    /// A stale token, if the table is in optional mode.
    stale: Option<Token>,
}

pub(super) async fn with(tables: &str) -> ProtectedTable {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    let (f, g) = (session.acquire("f").await, session.acquire("g").await);
    session.must(tables).await;
    let mut stale = None;
    if tables.contains(OPTIONAL) {
        session.must("set fencegate.token = 'required'").await;
        stale = Some(session.take("h").await);
        session.take("h").await;
    }
    ProtectedTable {
        backend,
        session,
        f,
        g,
        stale,
    }
}

/// Returns two databases: one with these tables, and one where `t` has two levels of partitions. All rows
/// go to the same partition.
pub(super) async fn twins(tables: &str) -> [ProtectedTable; 2] {
    let definition = Regex::new(r"create table t \((\w+)[^;]*").unwrap();
    let partitioned = definition.replace(
        tables,
        "$0 partition by list ($1); create table middle partition of t default partition by list ($1);
         create table leaf partition of middle default",
    );
    assert_ne!(partitioned, tables);
    [with(tables).await, with(&partitioned).await]
}

impl ProtectedTable {
    /// Checks that a write is refused without the token of `f`, and accepted with it at each isolation level.
    /// In optional mode, also tries it with a stale token, and with an empty setting. Rolls it back.
    pub(super) async fn needs_f(&mut self, write: &str) {
        assert_eq!(self.session.run(write).await, Err("ZF003".into()), "{write}");
        for isolation in ISOLATION_LEVELS {
            assert_eq!(
                self.under_f(isolation, write).await,
                Ok(()),
                "{write} at {isolation}"
            );
        }
        let Some(stale) = &self.stale else { return };
        for (token, expected) in [(stale.expose(), Err("ZF001".into())), (String::new(), Ok(()))] {
            self.session
                .must(&format!("begin; set local fencegate.token = '{token}'"))
                .await;
            assert_eq!(self.session.run(write).await.map(drop), expected, "{write}");
            self.session.must("rollback").await;
        }
    }

    /// The same, also for logical replication.
    async fn needs_f_as_a_replica_too(&mut self, write: &str) {
        self.needs_f(write).await;
        self.session.must("set session_replication_role = replica").await;
        assert_eq!(
            self.session.run(write).await,
            Err("ZF003".into()),
            "{write} as a replica"
        );
        self.session.must("reset session_replication_role").await;
    }

    /// Writes with the token of `f`, and rolls back.
    pub(super) async fn under_f(&mut self, isolation: &str, write: &str) -> Result<(), String> {
        self.session.begin(isolation).await;
        self.session.enter("f", &self.f).await.unwrap();
        let written = self.session.run(write).await.map(drop);
        self.session.must("rollback").await;
        written
    }

    /// The same, but `f` is not the newest token, so that no row takes the shortcut of a fence column.
    pub(super) async fn under_older_f(&mut self, write: &str) -> Result<(), String> {
        let newer = "select fencegate.enter('newer', fencegate.take('newer'))";
        self.under_f("read committed", &format!("{newer}; {write}")).await
    }

    /// Writes with the token of `f`, and commits.
    pub(super) async fn commit_under_f(&mut self, write: &str) {
        self.session.begin("read committed").await;
        self.session.enter("f", &self.f).await.unwrap();
        self.session.must(write).await;
        self.session.must("commit").await;
    }
}

#[tokio::test]
async fn one_fence_protects_a_table() {
    for by in ["fence => 'f'", OPTIONAL] {
        let tables = format!(
            "create table t (id int primary key, n int); insert into t values (1, 1), (2, 2);
             select fencegate.protect('t', {by})"
        );
        for mut table in twins(&tables).await {
            for write in [
                "insert into t values (3, 3)",
                "insert into t values (1, 3) on conflict (id) do update set n = 3",
                "update t set n = 3",
                "delete from t",
                "truncate t",
                "with w as (delete from t returning 1) select * from w",
                "copy t from program 'seq 10 20 | sed s/$/,1/' with (format csv)",
                "do $$ begin update t set n = 4; end $$",
            ] {
                table.needs_f(write).await;
            }
            for unchanged in [
                "insert into t values (1, 3) on conflict do nothing",
                "update t set n = 3 where false",
            ] {
                table.needs_f(unchanged).await;
            }
            // PostgreSQL 14 has no merge.
            if table
                .session
                .text("select current_setting('server_version_num')::int >= 150000")
                .await
                == "t"
            {
                let merge = "merge into t using (values (1), (9)) v (id) on t.id = v.id
                     when matched then update set n = 5 when not matched then insert values (9, 9)";
                table.needs_f(merge).await;
            }
            // The token of another fence helps only in optional mode.
            table.session.begin("read committed").await;
            table.session.enter("g", &table.g).await.unwrap();
            let expected = if by == OPTIONAL {
                Ok(0)
            } else {
                Err("ZF001".into())
            };
            assert_eq!(table.session.run("update t set n = 0").await, expected);
            table.session.must("rollback").await;
            table
                .session
                .must("select fencegate.unprotect('t'); update t set n = 0")
                .await;
        }
    }
}

#[tokio::test]
async fn column_names_the_fence_of_each_row() {
    let tables = "create table t (id int primary key, fence text, n int);
         insert into t values (1, 'f', 1), (2, 'g', 1), (3, null, 1), (6, 'x/y', 1);
         select fencegate.protect('t', fence_column => 'fence')";
    for mut table in twins(tables).await {
        for write in [
            "update t set fence = 'f' where id in (1, 3, 6)",
            "update t set fence = 'f' where id = 6",
            "insert into t values (4, 'f', 1)",
            "update t set n = 2 where id = 1",
            "delete from t where id = 1",
            "insert into t values (1, 'f', 3) on conflict (id) do update set n = 3",
            "copy t from program 'seq 10 20 | sed s/$/,f,1/' with (format csv)",
        ] {
            table.needs_f(write).await;
        }
        for (write, code) in [
            ("update t set n = 2", "ZF001"),
            ("update t set n = 2 where id = 2", "ZF001"),
            ("update t set fence = 'g' where id = 1", "ZF001"),
            ("update t set fence = 'f' where id = 2", "ZF001"),
            ("update t set fence = null where id = 1", "ZF003"),
            ("update t set n = 2 where id = 3", "ZF003"),
            ("update t set n = 2 where id = 6", "ZF003"),
            ("update t set n = 2 where id in (1, 6)", "ZF003"),
            ("update t set fence = 'f' where id in (2, 6)", "ZF001"),
            ("delete from t where id = 6", "ZF003"),
            ("insert into t values (4, 'a/b', 1)", "ZF003"),
            ("insert into t values (4, 'f', 1), (5, 'g', 1)", "ZF001"),
            (
                "insert into t values (2, 'f', 3) on conflict (id) do update set n = 3",
                "ZF001",
            ),
            ("delete from t where id = 2", "ZF001"),
            ("truncate t", "ZF006"),
        ] {
            assert_eq!(
                table.under_f("read committed", write).await,
                Err(code.into()),
                "{write}"
            );
        }
        // A row without a fence can be put under one by its holder.
        table.needs_f("update t set fence = 'f' where id = 3").await;
        // With both tokens a row moves from one fence to the other.
        table.session.begin("read committed").await;
        table.session.enter("f", &table.f).await.unwrap();
        table.session.enter("g", &table.g).await.unwrap();
        table
            .session
            .must("update t set fence = 'g' where id = 1; commit")
            .await;
        // Another trigger may change the row before it is written.
        table
        .session
        .must(
            "create function move() returns trigger language plpgsql as $$ begin new.fence = 'g'; return new; end $$;
             create trigger zzz before insert on t for each row execute function move()",
        )
        .await;
        assert_eq!(
            table
                .under_f("read committed", "insert into t values (4, 'f', 1)")
                .await,
            Err("ZF001".into())
        );
    }
}

#[tokio::test]
async fn column_can_be_text_uuid_or_integer() {
    for (column_type, value) in [
        ("text", "h"),
        ("varchar(9)", "h"),
        ("int", "42"),
        ("bigint", "42"),
        ("uuid", "9f86d081-884c-7d65-9a2f-eaa0c55ad015"),
    ] {
        let tables = format!(
            "create table t (fence {column_type}); select fencegate.protect('t', fence_column => 'fence')"
        );
        for mut table in twins(&tables).await {
            let insert = format!("insert into t values ('{value}')");
            assert_eq!(
                table.session.run(&insert).await,
                Err("ZF003".into()),
                "{column_type}"
            );
            let token = table.session.take(value).await;
            table.session.begin("read committed").await;
            table.session.enter(value, &token).await.unwrap();
            table.session.must(&insert).await;
        }
    }
}

/// Any client may add a job, and only its present worker may finish it.
#[tokio::test]
async fn only_the_named_operations_are_protected() {
    let tables = "create table t (fence text, state text);
         select fencegate.protect('t', fence_column => 'fence', operations => 'Update, delete')";
    for mut table in twins(tables).await {
        table.session.must("insert into t values ('f', 'new')").await;
        table.needs_f("update t set state = 'done'").await;
        table.needs_f("delete from t").await;
        // Calling it again changes the operations.
        table
            .session
            .must("select fencegate.protect('t', fence => 'f', operations => 'insert')")
            .await;
        table.needs_f("insert into t values ('f', 'new')").await;
        table
            .session
            .must("update t set state = 'done'; delete from t")
            .await;
        table
            .session
            .must("select fencegate.protect('t', fence => 'f')")
            .await;
        table.needs_f("delete from t").await;
    }
}

#[tokio::test]
async fn present_and_later_partitions_are_protected() {
    for by in ["fence => 'f'", "fence_column => 'fence'", OPTIONAL] {
        let protect = format!("select fencegate.protect('t', {by})");
        let mut table = with(&format!(
            "create table t (id int, fence text default 'f') partition by range (id);
             create table t1 partition of t for values from (0) to (10);
             {protect};
             create table t2 partition of t for values from (10) to (20);
             create table t3 (fence text default 'f', id int);
             alter table t attach partition t3 for values from (20) to (30)"
        ))
        .await;
        table.commit_under_f("insert into t values (1), (11), (21)").await;
        for write in [
            "insert into t values (2)",
            "insert into t1 values (2)",
            "insert into t2 values (12)",
            "insert into t3 (id) values (22)",
            "update t set id = id + 10 where id < 20",
            "update t2 set fence = fence",
            "delete from t3",
            "copy t from program 'seq 1 5 | sed s/$/,f/' with (format csv)",
        ] {
            table.needs_f_as_a_replica_too(write).await;
        }
        let truncate_refused = if by.contains("column") { "ZF006" } else { "ZF003" };
        for truncate in ["truncate t", "truncate t1"] {
            assert_eq!(
                table.session.run(truncate).await,
                Err(truncate_refused.into()),
                "{truncate}"
            );
        }
        // Protecting again reaches a truncate of a later partition by itself.
        table.session.must(&protect).await;
        assert_eq!(
            table.session.run("truncate t2").await,
            Err(truncate_refused.into())
        );
        // So does it reach one that leaves the table.
        table.session.must("alter table t detach partition t2").await;
        table.needs_f("insert into t2 values (12)").await;
        table.session.must("select fencegate.unprotect('t2')").await;
        table
            .session
            .must("select fencegate.unprotect('t'); truncate t")
            .await;
        assert_eq!(table.session.run("select from pg_trigger").await, Ok(0));
        assert_eq!(
            table.session.run("select from fencegate.protected_table").await,
            Ok(0)
        );
    }
}

#[tokio::test]
async fn later_partitions_of_partitions_are_protected() {
    for (by, trigger) in [
        ("fence => 'f'", "fencegate_statement"),
        ("fence_column => 'fence'", "fencegate_insert"),
        (OPTIONAL, "fencegate_statement"),
    ] {
        let mut table = with(&format!(
            "create table t (id int, fence text default 'f') partition by range (id);
             create table part partition of t for values from (0) to (100) partition by range (id);
             create table p1 partition of part for values from (0) to (10); select fencegate.protect('t', {by});
             create table p2 partition of part for values from (10) to (20)"
        ))
        .await;
        for write in [
            "insert into p2 values (12)",
            "insert into part values (12)",
            "insert into t values (12)",
            "insert into p1 values (2)",
        ] {
            table.needs_f_as_a_replica_too(write).await;
        }
        let broken = "select from fencegate.broken_protections()";
        assert_eq!(table.session.run(broken).await, Ok(0));
        table
            .session
            .must(&format!("alter table p1 disable trigger {trigger}"))
            .await;
        assert_eq!(table.session.run(broken).await, Ok(1));
    }
}

#[tokio::test]
async fn tables_that_inherit_are_protected() {
    let mut table = with(
        "create table t (id int, fence text default 'f'); create table c () inherits (t); create table d () inherits (c);
         insert into d values (1); select fencegate.protect('t', fence_column => 'fence')",
    )
    .await;
    for write in [
        "insert into c values (2)",
        "update t set id = 3",
        "delete from only d",
        "update only d set id = 3",
    ] {
        table.needs_f(write).await;
    }
    table
        .session
        .must("select fencegate.unprotect('t'); update t set id = 3")
        .await;
}

/// An update that moves a row to another partition deletes it from its own.
#[tokio::test]
async fn row_does_not_leave_a_protected_table_that_became_a_partition() {
    for by in ["fence => 'f'", OPTIONAL] {
        let mut table = with(&format!(
            "create table parent (id int) partition by range (id);
             create table t (id int); insert into t values (1);
             create table other partition of parent for values from (10) to (20);
             select fencegate.protect('t', {by}, operations => 'update');
             alter table parent attach partition t for values from (0) to (9)"
        ))
        .await;
        table.needs_f("update parent set id = 2").await;
        table.needs_f("update parent set id = 12").await;
    }
}

/// Statements on the parent fire no statement trigger of the table.
#[tokio::test]
async fn table_stays_protected_when_it_becomes_a_partition() {
    for by in ["fence => 'f'", OPTIONAL] {
        let mut table = with(&format!(
            "create table parent (id int) partition by range (id);
             create table t (id int); insert into t values (1);
             select fencegate.protect('t', {by});
             alter table parent attach partition t for values from (0) to (9)"
        ))
        .await;
        for protect in ["", &format!("select fencegate.protect('parent', {by})")] {
            table.session.must(protect).await;
            for write in [
                "update parent set id = 2",
                "insert into parent values (3)",
                "truncate parent",
            ] {
                table.needs_f(write).await;
            }
            let broken = table.session.run("select fencegate.broken_protections()").await;
            assert_eq!(broken, Ok(0));
        }
    }
}

/// A statement on the parent fires no statement trigger of its children.
#[tokio::test]
async fn statements_on_an_unprotected_parent_are_checked() {
    let mut table = with(
        "create table parent (id int); create table t () inherits (parent); insert into t values (1);
         select fencegate.protect('t', fence => 'f')",
    )
    .await;
    for write in [
        "update parent set id = 2",
        "delete from parent",
        "truncate parent",
        "insert into t values (3)",
        "update t set id = 3",
    ] {
        table.needs_f(write).await;
    }
    // With another fence for the parent, both tokens are needed.
    table
        .session
        .must("select fencegate.protect('parent', fence => 'g')")
        .await;
    table
        .session
        .must("select fencegate.protect('t', fence => 'f')")
        .await;
    assert_eq!(
        table.under_f("read committed", "update parent set id = 2").await,
        Err("ZF001".into())
    );
}

#[tokio::test]
async fn cascades_from_an_unprotected_table_are_checked() {
    for by in ["fence => 'f'", OPTIONAL] {
        let tables = format!(
            "create table parent (id int primary key);
             create table t (parent int references parent on delete cascade on update cascade,
                             fence text default 'f');
             insert into parent values (1); insert into t values (1);
             select fencegate.protect('t', {by})"
        );
        for mut table in twins(&tables).await {
            table.needs_f("delete from parent").await;
            table.needs_f("update parent set id = 2").await;
            if by != OPTIONAL {
                let protect = "select fencegate.protect('t', fence_column => 'fence')";
                table.session.must(protect).await;
                table.needs_f("delete from parent").await;
            }
        }
    }
}

/// `session_replication_role` switches ordinary triggers off.
#[tokio::test]
async fn replica_role_does_not_pass() {
    for by in ["fence => 'f'", OPTIONAL] {
        let tables = format!(
            "create table plain (id int);
             create function refuse() returns trigger language plpgsql as $$ begin raise 'refused'; end $$;
             create trigger refuse before insert on plain for each row execute function refuse();
             create table t (id int); insert into t values (1); select fencegate.protect('t', {by});
             set session_replication_role = replica; insert into plain values (1)"
        );
        for mut table in twins(&tables).await {
            for write in [
                "insert into t values (2)",
                "update t set id = 2",
                "delete from t",
                "truncate t",
            ] {
                assert_eq!(table.session.run(write).await, Err("ZF003".into()), "{write}");
            }
        }
    }
}

/// The subscriber's apply worker has no token, so replication into a protected table stops.
#[tokio::test]
async fn logical_replication_is_refused() {
    let source = Postgres::builder().set("wal_level", "logical").start().await;
    let mut publisher = Session::open(&source.url()).await;
    let mut table =
        with("create table t (id int primary key); select fencegate.protect('t', fence => 'f')").await;
    publisher.must("create table t (id int primary key)").await;
    publisher.must("create publication p for table t").await;
    let subscription = format!(
        "create subscription s connection 'host=127.0.0.1 port={} user=postgres dbname=postgres' publication p with (copy_data = false)",
        source.port()
    );
    table.session.must(&subscription).await;
    publisher.must("insert into t values (1)").await;
    testkit::eventually(testkit::eventually::CONDITION_TIMEOUT, async || {
        table
            .backend
            .postgres
            .as_mut()
            .unwrap()
            .process()
            .log()
            .contains("write to public.t refused")
    })
    .await;
    assert_eq!(table.session.run("select from t").await, Ok(0));
    table.session.must("select fencegate.unprotect('t')").await;
    table.session.until("select count(*) = 1 from t").await;
    table.session.must("drop subscription s").await;
}

#[tokio::test]
async fn requests_that_make_no_sense_are_refused() {
    let mut table = with(
        "create table t (id int, n numeric) partition by range (id);
         create table p partition of t for values from (0) to (1); create view v as select 1 as id",
    )
    .await;
    for (request, code) in [
        ("protect('t')", "22023"),
        ("protect('t', fence => 'f', fence_column => 'id')", "22023"),
        ("protect('t', fence => 'f', mode => 'log')", "22023"),
        ("protect('t', fence => 'f', mode => null)", "22023"),
        ("protect('t', fence => 'f', mode => 'optional')", "22023"),
        ("protect('t', fence_column => 'id', mode => 'optional')", "22023"),
        ("protect('t', fence_prefix => 'p', mode => 'optional')", "22023"),
        ("protect('t', fence => 'f', operations => 'upsert')", "22023"),
        ("protect('t', fence => 'f', operations => '')", "22023"),
        ("protect('t', fence => 'f', operations => null)", "22023"),
        // An update that moves a row to another partition fires no trigger for updates.
        ("protect('t', fence => 'f', operations => 'update')", "22023"),
        (
            "protect('t', fence_column => 'id', operations => 'insert, update')",
            "22023",
        ),
        ("protect('t', fence => 'a/b')", "ZF004"),
        ("protect('t', fence_column => 'missing')", "42703"),
        ("protect('t', fence_column => 'n')", "42703"),
        ("protect('v', fence => 'f')", "42809"),
        ("protect('p', fence => 'f')", "42809"),
        ("protect(null, fence => 'f')", "42809"),
        ("protect('fencegate.current_token', fence => 'f')", "42809"),
        ("protect('fencegate.record', fence_column => 'fence')", "42809"),
        ("unprotect('p')", "42809"),
    ] {
        assert_eq!(
            table.session.run(&format!("select fencegate.{request}")).await,
            Err(code.into()),
            "{request}"
        );
    }
    assert_eq!(table.session.run("select from pg_trigger").await, Ok(0));
}

/// A role with the TRIGGER privilege, which `grant all` includes, can replace the triggers. `fencegate
/// doctor` reports it.
#[tokio::test]
async fn broken_protections_are_listed() {
    let mut table = with(
        "create table t (id int, fence text) ; create table part (id int) partition by range (id);
         create table p1 partition of part for values from (0) to (9); create table base (id int);
         select fencegate.protect('t', fence => 'f'); select fencegate.protect('part', fence => 'f')",
    )
    .await;
    let broken = "select coalesce(string_agg(protected_table || ': ' || problem, '; '), '') from fencegate.broken_protections()";
    assert_eq!(table.session.text(broken).await, "");
    // A restored copy has other numbers for the same tables.
    table
        .session
        .must("begin; update fencegate.protected_table set relation = (relation::bigint + 100000)::oid")
        .await;
    assert_eq!(table.session.text(broken).await, "");
    table.session.must("rollback").await;
    let trigger = "public.t: a trigger was dropped, disabled or replaced";
    for (change, problem) in [
        ("drop trigger fencegate_row_update on t", trigger),
        ("drop trigger fencegate_statement on t", trigger),
        ("alter table t disable trigger fencegate_statement", trigger),
        ("alter table t enable trigger fencegate_statement", trigger),
        ("alter table t disable trigger all", trigger),
        (
            "create function nothing() returns trigger language plpgsql as $$ begin return null; end $$;
             create or replace trigger fencegate_statement before insert on t for each statement execute function nothing();
             alter table t enable always trigger fencegate_statement",
            trigger,
        ),
        // The trigger is the same, and lets other operations or fences pass.
        (
            "create or replace trigger fencegate_statement before truncate on t for each statement
                execute function fencegate.check_statement('fence', 'f', 'enforce');
             alter table t enable always trigger fencegate_statement",
            trigger,
        ),
        (
            "create or replace trigger fencegate_statement before insert or update or delete on t for each statement
                execute function fencegate.check_statement('fence', 'f', 'enforce');
             alter table t enable always trigger fencegate_statement",
            trigger,
        ),
        (
            "create or replace trigger fencegate_statement before truncate or insert or update or delete on t for each statement
                execute function fencegate.check_statement('fence', 'mine', 'enforce');
             alter table t enable always trigger fencegate_statement",
            trigger,
        ),
        ("alter table t rename to old; create table t (like old including all)", "public.t: another table has its name now, or it has lost its triggers"),
        ("drop table t", ""),
        ("alter table t inherit base", ""),
        ("alter table p1 disable trigger fencegate_row_insert_p172418cb", "public.part: a trigger was dropped, disabled or replaced"),
    ] {
        table.session.must("begin").await;
        table.session.must(change).await;
        assert_eq!(table.session.text(broken).await, problem, "{change}");
        table.session.must("rollback").await;
    }
    let quoted = r#"create schema "Sales"; create table "Sales"."Order" (id int);
        select fencegate.protect('"Sales"."Order"', fence => 'f'); drop trigger fencegate_row_insert on "Sales"."Order" "#;
    table.session.must(quoted).await;
    let problem = table.session.text(broken).await;
    assert_eq!(
        problem,
        r#""Sales"."Order": a trigger was dropped, disabled or replaced"#
    );
    table.session.must("create role app; grant all on t to app").await;
    let warned = table.backend.postgres.as_mut().unwrap();
    let protect = testkit::postgres::command("psql")
        .args([
            "-X",
            "-c",
            "select fencegate.protect('t', fence => 'f')",
            &warned.url(),
        ])
        .output()
        .unwrap();
    let warning = String::from_utf8_lossy(&protect.stderr);
    assert!(
        warning.contains("app may replace the triggers that protect public.t")
            && warning.contains("revoke trigger on public.t from app"),
        "{warning}"
    );
}

#[tokio::test]
async fn protected_schema_is_renamed_with_the_token_only() {
    let mut table =
        with("create schema app; create schema other; select fencegate.protect_schema('app', 'f')").await;
    table.needs_f("alter schema app rename to shop").await;
    table
        .session
        .must("alter schema other rename to another; begin")
        .await;
    table.session.enter("f", &table.f).await.unwrap();
    table
        .session
        .must("alter schema app rename to shop; commit")
        .await;
    table.needs_f("create table shop.invoice ()").await;
}

#[tokio::test]
async fn schema_whose_name_needs_quotes_is_protected() {
    for schema in [r#""App""#, r#""tenant-1""#, r#""user""#, r#""a ""b""""#] {
        let mut table = with(&format!(
            "create schema {schema}; create table {schema}.t (id int);
             create rule old as on delete to {schema}.t do instead nothing;
             select fencegate.protect_schema('{schema}', 'f')"
        ))
        .await;
        for change in [
            format!("create table {schema}.other ()"),
            format!("create policy new on {schema}.t"),
            format!("drop rule old on {schema}.t"),
            format!("drop table {schema}.t"),
            format!("drop schema {schema} cascade"),
        ] {
            table.needs_f(&change).await;
        }
        let unprotected = format!("select fencegate.unprotect_schema('{schema}'); drop table {schema}.t");
        table.session.must(&unprotected).await;
    }
}

/// Postgres does not tell the schema of some of them.
#[tokio::test]
async fn definitions_in_a_protected_schema_are_changed_with_the_token_only() {
    let mut table = with(
        "create schema app; create table app.t (id int);
         create function app.nothing() returns trigger language plpgsql as $$ begin return null; end $$;
         create rule old as on delete to app.t do instead nothing; select fencegate.protect_schema('app', 'f')",
    )
    .await;
    for change in [
        "create table app.other ()",
        "create trigger new after insert on app.t execute function app.nothing()",
        "create policy new on app.t",
        "create rule new as on insert to app.t do instead nothing",
        "drop rule old on app.t",
        "drop table app.t",
    ] {
        table.needs_f(change).await;
    }
    // After the schema is gone, others are not taken for it. A new one with its name is protected again.
    table.session.must("create schema other").await;
    table.commit_under_f("drop schema app cascade").await;
    table
        .session
        .must("alter schema other owner to current_user; create table other.t (); create schema app")
        .await;
    table.needs_f("create table app.t ()").await;
    table.needs_f("alter schema app rename to shop").await;
    // A restored copy has other numbers for the same schemas.
    table
        .session
        .must("update fencegate.protected_schema set schema = 1")
        .await;
    table.needs_f("alter schema app rename to shop").await;
    // It may lack the protected one.
    table
        .session
        .must("update fencegate.protected_schema set schema = 1, name = 'gone'; create table other.more ()")
        .await;
    table
        .session
        .must("alter schema other owner to current_user; create table other.most ()")
        .await;
}

/// They commit in between, so that an error behind them would come too late.
#[tokio::test]
async fn concurrent_commands_are_refused_before_they_begin() {
    let mut table = with(
        "create schema app; create schema \"Other\"; create table app.t (id int) partition by range (id);
         create table app.\"P 1\" partition of app.t for values from (0) to (9); create unique index i on app.\"P 1\" (id);
         create table \"Other\".t (id int); select fencegate.protect_schema('app', 'f')",
    )
    .await;
    let state =
        "select ((select count(*) from pg_index where not indisvalid), (select count(*) from pg_inherits),
                         (select count(*) from pg_index))::text";
    let before = table.session.text(state).await;
    for command in [
        "drop index concurrently app.i",
        "/* it is old */ DROP INDEX CONCURRENTLY IF EXISTS app . \"i\" -- really",
        "create index concurrently on app.\"P 1\" (id)",
        "create unique index concurrently if not exists \"on i\" on only app.\"P 1\"(id)",
        "alter table app.t detach partition app.\"P 1\" concurrently",
        "alter table if exists only app.t detach partition app.\"P 1\" concurrently",
    ] {
        assert_eq!(table.session.run(command).await, Err("ZF003".into()), "{command}");
        assert_eq!(table.session.text(state).await, before, "{command}");
    }
    table.session.must("set search_path = app, public").await;
    assert_eq!(
        table.session.run("drop index concurrently i").await,
        Err("ZF003".into())
    );
    // Other schemas, and roles that know nothing about fencegate, are free.
    table
        .session
        .must("create index concurrently on \"Other\".t (id)")
        .await;
    table
        .session
        .must(
            "create role app; create schema own authorization app; set role app; create table own.t (id int)",
        )
        .await;
    table
        .session
        .must("create index concurrently on own.t (id)")
        .await;
    table.session.must("reset role").await;
    let token = format!("set fencegate.token = '{}'", table.f.expose());
    table.session.must(&token).await;
    table
        .session
        .must("alter table t detach partition \"P 1\" concurrently")
        .await;
    table.session.must("drop index concurrently i").await;
    table
        .session
        .must("select fencegate.unprotect_schema('app'); reset fencegate.token")
        .await;
    table
        .session
        .must("create index concurrently i on \"P 1\" (id)")
        .await;
}
