//! Tables whose column names the fence of each row: a statement is checked once for each fence, and no row gets past that.

use testkit::{Postgres, Session, postgres::command, session::ISOLATION_LEVELS};

use super::protected_tables::{OPTIONAL, twins, with};

/// Two fences may be one in the column's collation.
#[tokio::test]
async fn names_are_compared_byte_by_byte() {
    let tables =
        "create collation folded (provider = icu, locale = 'und-u-ks-level2', deterministic = false);
         create table t (id int, fence text collate folded);
         select fencegate.protect('t', fence_column => 'fence')";
    for mut table in twins(tables).await {
        for rows in ["(1, 'f'), (2, 'F')", "(1, 'F'), (2, 'f')"] {
            let insert = format!("insert into t values {rows}");
            assert_eq!(
                table.under_f("read committed", &insert).await,
                Err("ZF001".into()),
                "{rows}"
            );
            assert_eq!(table.under_older_f(&insert).await, Err("ZF001".into()), "{rows}");
        }
    }
}

/// One row among many has another fence, before the statement or after it.
#[tokio::test]
async fn single_row_of_another_fence_is_found() {
    let mut table = with(
        "create table parent (id int primary key, fence text unique);
         create table t (id int, fence text references parent (fence) on update cascade on delete cascade, n int default 0) partition by range (id);
         create table t1 partition of t for values from (0) to (1000); create table t2 partition of t for values from (1000) to (9000);
         insert into parent values (1, 'f'), (2, 'g'); insert into t select n, 'f' from generate_series(1, 900) n; insert into t values (901, 'g');
         create table source as table t; select fencegate.protect('t', fence_column => 'fence')",
    )
    .await;
    for write in [
        "update t set n = 1",
        "update t1 set n = 1",
        "update t set fence = 'f'",
        "update t set id = id + 1000",
        "update t set fence = 'g' where id = 7",
        "update t set fence = 'g', id = id + 1000 where id = 7",
        "delete from t",
        "delete from t1",
        "delete from parent",
        "update parent set fence = fence || '2'",
        "insert into t table source",
        "insert into t1 table source",
        "copy t from program 'seq 1 500 | sed s/$/,f,1/; echo 1,g,1' with (format csv)",
        "copy t1 from program 'seq 1 500 | sed s/$/,f,1/; echo 1,g,1' with (format csv)",
        "with moved as (delete from t where fence = 'f' returning *) update t set n = 1 where fence = 'g'",
    ] {
        assert_eq!(
            table.under_f("read committed", write).await,
            Err("ZF001".into()),
            "{write}"
        );
        assert_eq!(table.under_older_f(write).await, Err("ZF001".into()), "{write}");
    }
    if table
        .session
        .text("select current_setting('server_version_num')::int >= 150000")
        .await
        == "t"
    {
        for action in ["update set n = 5", "delete"] {
            let merge = format!("merge into t using source s on t.id = s.id when matched then {action}");
            assert_eq!(
                table.under_f("read committed", &merge).await,
                Err("ZF001".into()),
                "{merge}"
            );
        }
    }
    // Without the row of the other fence, all of them pass.
    table.session.must("select fencegate.unprotect('t'); delete from t where fence = 'g'; delete from source where fence = 'g'").await;
    table
        .session
        .must("select fencegate.protect('t', fence_column => 'fence')")
        .await;
    for write in [
        "update t set n = 1",
        "update t set id = id + 1000",
        "delete from t1",
        "delete from parent where fence = 'f'",
        "insert into t table source",
    ] {
        table.needs_f(write).await;
    }
}

/// To Postgres, such an update is a delete and an insert. A trigger may keep the row from its new partition.
#[tokio::test]
async fn rows_that_move_to_another_partition_are_checked() {
    for (operations, by) in [
        ("insert", "fence => 'f'"),
        ("delete", "fence => 'f'"),
        ("insert", "fence_column => 'fence'"),
        ("insert, delete", "fence_column => 'fence'"),
        ("update, delete", "fence_column => 'fence'"),
    ] {
        for keep_out in ["return new", "return null"] {
            if (operations, keep_out) == ("insert", "return null") {
                continue;
            }
            let mut table = with(&format!(
                "create table t (id int, fence text) partition by range (id);
                 create table t1 partition of t for values from (0) to (10); create table t2 partition of t for values from (10) to (20);
                 insert into t values (1, 'f'), (2, 'f'); create function move() returns trigger language plpgsql as $$ begin {keep_out}; end $$;
                 create trigger zzz before insert on t2 for each row execute function move();
                 select fencegate.protect('t', {by}, operations => '{operations}')"
            ))
            .await;
            for write in ["update t set id = 11 where id = 1", "update t set id = id + 10"] {
                assert_eq!(
                    table.session.run(write).await,
                    Err("ZF003".into()),
                    "{operations}, {by}, {keep_out}: {write}"
                );
            }
            table
                .under_f("read committed", "update t set id = id + 10")
                .await
                .unwrap();
            let broken = "select fencegate.broken_protections()";
            assert_eq!(table.session.run(broken).await, Ok(0), "{operations}, {by}");
        }
    }
}

/// The second row has another fence when it is written than when the statement named it.
#[tokio::test]
async fn triggers_that_change_the_fence_do_not_help() {
    let mut table = with(
        "create function move() returns trigger language plpgsql as $$ begin if new.id = 2 then new.fence = 'g'; end if; return new; end $$;
         create table t (id int, fence text) partition by range (id); create table t1 partition of t for values from (0) to (10);
         create trigger zzz before insert or update on t for each row execute function move();
         select fencegate.protect('t', fence_column => 'fence')",
    )
    .await;
    table
        .commit_under_f("insert into t values (1, 'f'), (3, 'f')")
        .await;
    for write in [
        "insert into t values (1, 'f'), (2, 'f')",
        "insert into t1 values (1, 'f'), (2, 'f')",
        "update t set id = id - 1",
    ] {
        assert_eq!(
            table.under_f("read committed", write).await,
            Err("ZF001".into()),
            "{write}"
        );
    }
}

/// Statements on a parent fire no statement trigger of the table.
#[tokio::test]
async fn statements_on_a_later_parent_are_checked() {
    for (create, attach) in [
        (
            "create table parent (id int, fence text)",
            "alter table t inherit parent",
        ),
        (
            "create table parent (id int, fence text) partition by range (id)",
            "alter table parent attach partition t for values from (0) to (10)",
        ),
    ] {
        let mut table = with(&format!(
            "{create}; create table t (id int, fence text); insert into t values (1, 'f'), (2, 'f');
             select fencegate.protect('t', fence_column => 'fence'); {attach}"
        ))
        .await;
        for write in [
            "update parent set id = 3",
            "delete from parent",
            "insert into t values (4, 'f')",
        ] {
            table.needs_f(write).await;
        }
        assert_eq!(
            table.session.run("select fencegate.broken_protections()").await,
            Ok(0)
        );
    }
}

#[tokio::test]
async fn detached_partition_stays_protected() {
    for by in ["fence => 'f'", "fence_column => 'fence'", OPTIONAL] {
        let mut table = with(&format!(
            "create table t (id int, fence text default 'f') partition by range (id); create table t1 partition of t for values from (0) to (10);
             select fencegate.protect('t', {by}); alter table t detach partition t1"
        ))
        .await;
        table.needs_f("insert into t1 values (1)").await;
        table
            .session
            .must("select fencegate.unprotect('t1'); insert into t1 values (1)")
            .await;
    }
}

/// Postgres copies the parent's row triggers to the new partition, so their names must differ from its own.
#[tokio::test]
async fn protected_table_with_partitions_can_be_attached_to_another() {
    for by in [
        "fence => 'f'",
        "fence_column => 'fence', operations => 'update, delete'",
        OPTIONAL,
    ] {
        // The new table has the name under which the old one was protected.
        let mut table = with(&format!(
            "create table t (id int, fence text) partition by list (id);
             create table leaf partition of t default; insert into t values (1, 'f');
             select fencegate.protect('t', {by}); alter table t rename to old;
             create table t (like old) partition by list (id); select fencegate.protect('t', {by})"
        ))
        .await;
        for (change, written) in [
            ("alter table t attach partition old default".into(), "t"),
            (format!("select fencegate.protect('t', {by})"), "t"),
            ("alter table t detach partition old".into(), "old"),
        ] {
            table.session.must(&change).await;
            table.needs_f(&format!("update {written} set id = 2")).await;
            table.needs_f("delete from leaf").await;
            let broken = table.session.run("select fencegate.broken_protections()").await;
            assert_eq!(broken, Ok(0), "{by}: {change}");
        }
    }
}

/// Inserts are free, so only a trigger of the table above them sees the row's new fence.
#[tokio::test]
async fn row_that_moves_within_a_detached_partition_needs_both_tokens() {
    let mut table = with(
        "create table live (id int, fence text) partition by list (id);
         create table t partition of live default partition by list (fence);
         create table t_f partition of t for values in ('f'); create table t_g partition of t default;
         insert into t values (1, 'f');
         select fencegate.protect('live', fence_column => 'fence', operations => 'update, delete');
         alter table live detach partition t",
    )
    .await;
    table.needs_f("update t set id = 2").await;
    let moved = table.under_f("read committed", "update t set fence = 'g'").await;
    assert_eq!(moved, Err("ZF001".into()));
}

/// Their rows are in no transition table.
#[tokio::test]
async fn foreign_partitions_are_protected() {
    for by in ["fence => 'f'", "fence_column => 'fence'", OPTIONAL] {
        let mut table =
            with("create extension postgres_fdw; create table far (id int, fence text default 'f')").await;
        let port = table.session.text("select current_setting('port')").await;
        table
            .session
            .must(&format!(
                "create server far foreign data wrapper postgres_fdw options (host '127.0.0.1', port '{port}', dbname 'postgres');
                 create user mapping for postgres server far options (user 'postgres');
                 create table t (id int, fence text default 'f') partition by range (id); create table t1 partition of t for values from (0) to (10);
                 create foreign table t2 partition of t for values from (10) to (20) server far options (table_name 'far');
                 select fencegate.protect('t', {by}); set fencegate.token = 'required'"
            ))
            .await;
        for write in [
            "insert into t values (1), (11)",
            "insert into t2 values (11)",
            "insert into t1 values (1)",
        ] {
            assert_eq!(table.session.run(write).await, Err("ZF003".into()), "{write}");
            table.under_f("read committed", write).await.unwrap();
        }
    }
}

#[tokio::test]
async fn stale_holder_routes_no_row_to_a_new_child() {
    let mut table = with(
        "create table t (id int, fence text); select fencegate.protect('t', fence_column => 'fence');
         create table child () inherits (t);
         create function route() returns trigger language plpgsql
             as 'begin insert into child values (new.*); return null; end';
         create trigger route before insert on t for each row execute function route()",
    )
    .await;
    let session = &mut table.session;
    let stale = session.take("g").await.expose();
    let current = session.take("g").await.expose();
    for (id, tokens, expected) in [
        (1, stale.clone(), Err("ZF001".into())),
        (2, format!("{stale} required"), Err("ZF001".into())),
        (3, current.clone(), Ok(0)),
        (4, format!("{stale} {current}"), Ok(0)),
    ] {
        session.must(&format!("set fencegate.token = '{tokens}'")).await;
        let inserted = session.run(&format!("insert into t values ({id}, 'g')")).await;
        assert_eq!(inserted, expected, "{id}");
    }
    assert_eq!(
        session.text("select array_agg(id order by id) from t").await,
        "{3,4}"
    );
}

/// Postgres drops the row triggers with the column, and a table that inherits gets none.
#[tokio::test]
async fn rows_are_checked_where_row_triggers_are_missing() {
    let mut table = with(
        "create table t (id int, fence text); select fencegate.protect('t', fence_column => 'fence');
         create table child () inherits (t); insert into child values (1, 'f')",
    )
    .await;
    table.needs_f("update t set id = 2").await;
    table.needs_f("delete from t").await;
    table
        .session
        .must("drop table child; alter table t drop column fence cascade")
        .await;
    assert_eq!(
        table.session.run("insert into t values (1)").await,
        Err("ZF003".into())
    );
    table.session.must("alter table t add column fence text").await;
    table.needs_f("insert into t values (1, 'f')").await;
    assert_eq!(
        table.session.run("select fencegate.broken_protections()").await,
        Ok(1)
    );
}

/// The writer's snapshot is older than the change, and shows other triggers and parents than there are.
#[tokio::test]
async fn old_snapshot_hides_no_change_of_the_layout() {
    for (layout, change) in [
        (
            "create table t (like u); insert into t values (1, 'f'); select fencegate.protect('t', fence_column => 'fence')",
            "alter table u attach partition t default",
        ),
        (
            "create table live (like u) partition by list (id); create table t partition of live default;
             insert into t values (1, 'f'); select fencegate.protect('live', fence_column => 'fence')",
            "alter table live detach partition t; alter table u attach partition t default",
        ),
    ] {
        let mut table = with(&format!(
            "create table u (id int, fence text) partition by list (id); {layout}"
        ))
        .await;
        let mut writer = table.backend.session().await;
        writer
            .must("begin isolation level repeatable read; select 1")
            .await;
        table.session.must(change).await;
        assert_eq!(writer.run("delete from u").await, Err("ZF003".into()), "{change}");
    }
}

/// The settings keep what an earlier statement, with the token, left in them.
#[tokio::test]
async fn settings_do_not_spare_a_row_its_check() {
    for by in ["fence => 'f'", "fence_column => 'fence'"] {
        let mut table = with(&format!(
            "create table parent (id int, fence text); create table t () inherits (parent);
             insert into t values (1, 'f'); select fencegate.protect('t', {by})"
        ))
        .await;
        // While an arrival is pending, no row takes a shortcut.
        table
            .commit_under_f(
                "set local fencegate.arrival = pending; update parent set id = 2;
                 select set_config('fencegate.rows_' || n, current_setting('fencegate.rows_' || n, true), false)
                   from generate_series(0, 63) n",
            )
            .await;
        assert_eq!(
            table.session.run("update parent set id = 3").await,
            Err("ZF003".into()),
            "{by}"
        );
    }
}

/// It counts calls, which do not depend on the machine's load.
#[tokio::test]
async fn statement_checks_each_of_many_fences_once() {
    let mut table = with(
        "create table t as select 'm' || n % 500 as fence, 0 as n from generate_series(1, 5000) n;
         select fencegate.protect('t', fence_column => 'fence');
         create table token as select fence, fencegate.take(fence) as token from t group by fence",
    )
    .await;
    let session = &mut table.session;
    let enter = "begin; select fencegate.enter(fence, token) from token";
    session
        .must(&format!(
            "{enter}; set local track_functions = 'pl'; update t set n = 1"
        ))
        .await;
    let calls = session
        .text("select calls from pg_stat_xact_user_functions where funcname = 'admits'")
        .await;
    assert!((500..=1000).contains(&calls.parse::<u32>().unwrap()), "{calls}");
    session.must("rollback").await;
    session.must(&format!("{enter} where fence <> 'm250'")).await;
    assert_eq!(session.run("update t set n = 1").await, Err("ZF001".into()));
}

/// Apply workers fire no statement triggers.
#[tokio::test]
async fn logical_replication_of_rows_is_refused() {
    let source = Postgres::builder().set("wal_level", "logical").start().await;
    let mut publisher = Session::open(&source.url()).await;
    let mut table = with("create table t (id int primary key, fence text); select fencegate.protect('t', fence_column => 'fence')").await;
    publisher
        .must("create table t (id int primary key, fence text)")
        .await;
    publisher.must("create publication p for table t").await;
    let subscription = format!(
        "create subscription s connection 'host=127.0.0.1 port={} user=postgres dbname=postgres' publication p with (copy_data = false)",
        source.port()
    );
    table.session.must(&subscription).await;
    publisher.must("insert into t values (1, 'f')").await;
    testkit::eventually(testkit::eventually::CONDITION_TIMEOUT, async || {
        let server = table.backend.postgres.as_mut().unwrap();
        server.process().log().contains("write to public.t refused")
    })
    .await;
    assert_eq!(table.session.run("select from t").await, Ok(0));
}

/// The usual way to another type. The triggers' condition stays with the old column.
#[tokio::test]
async fn column_that_has_taken_the_name_of_the_fence_column_lets_no_row_in() {
    for isolation in ISOLATION_LEVELS {
        let tables = "create table t (fence varchar(50), next text);
             select fencegate.protect('t', fence_column => 'fence')";
        for mut table in twins(tables).await {
            let token = table.session.take("h").await.expose();
            let mut writer = table.backend.session().await;
            writer.begin(isolation).await;
            writer
                .must(&format!("select fencegate.enter('h', '{token}')"))
                .await;
            let swap = "alter table t rename fence to old; alter table t rename next to fence";
            table.session.must(swap).await;
            let written = writer.run("insert into t (fence) values ('h'), ('g')").await;
            assert_eq!(written, Err("ZF003".into()), "{isolation}");

            let problem = table
                .session
                .text("select problem from fencegate.broken_protections()")
                .await;
            assert!(problem.contains("renamed"), "{problem}");
            table
                .session
                .must("select fencegate.protect('t', fence_column => 'fence')")
                .await;
            table.needs_f("insert into t (fence) values ('f')").await;
            assert_eq!(
                table.session.run("select fencegate.broken_protections()").await,
                Ok(0)
            );
        }
    }
}

#[tokio::test]
async fn transaction_that_is_older_than_the_protection_has_to_be_repeated() {
    let tables = "create table t (fence text)";
    for mut table in twins(tables).await {
        let mut writer = table.backend.session().await;
        writer
            .must("begin isolation level repeatable read; select 1")
            .await;
        table
            .session
            .must("select fencegate.protect('t', fence_column => 'fence')")
            .await;
        assert_eq!(
            writer.run("insert into t values ('f')").await,
            Err("40001".into())
        );
    }
}

#[tokio::test]
async fn protect_names_a_foreign_partition() {
    let table = with(
        "create extension postgres_fdw; create server far foreign data wrapper postgres_fdw;
         create table t (id int) partition by list (id); create foreign table shard partition of t default server far",
    )
    .await;
    let protect = [
        "-Xc",
        "select fencegate.protect('t', fence => 'f')",
        &table.backend.url,
    ];
    let output = command("psql").args(protect).output().unwrap();
    let warning = String::from_utf8(output.stderr).unwrap();
    assert!(warning.contains("public.shard is a foreign table"), "{warning}");
}
