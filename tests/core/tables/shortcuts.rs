//! A statement checks its token once, in the condition of the row triggers: see `row_condition.sql`. That
//! check must not outlive its statement.

use fencegate::internal::database::schema::SCRIPT;
use testkit::{
    Backend, Session,
    baseline::{V0_1_14, V0_2_0},
    postgres::{command, run},
};

use super::protected_tables::{OPTIONAL, twins, with};

const MODES: [&str; 3] = ["fence => 'f'", "fence_column => 'fence'", OPTIONAL];
/// A statement on the parent fires no statement trigger of `t`, so only the row triggers stand in its way.
const UPDATE: &str = "update parent set n = n + 1";
/// Stops a writer within its statement, until the successor has taken over.
const PAUSE: &str = "perform pg_advisory_xact_lock_shared(1)";

/// The holder of the fence `f`, with its token on the connection, and the next holder.
struct Holders {
    _backend: Backend,
    writer: Session,
    successor: Session,
}

impl Holders {
    async fn of_table(by: &str) -> Self {
        let backend = Backend::postgres().await;
        let (mut writer, mut successor) = (backend.session().await, backend.session().await);
        let tables = format!(
            "create table parent (fence text, n int); create table t () inherits (parent);
             insert into t values ('f', 0), ('f', 0); select fencegate.protect('t', {by})"
        );
        successor.must(&tables).await;
        take_for_session(&mut writer, "f").await;
        Self {
            _backend: backend,
            writer,
            successor,
        }
    }

    /// Runs a statement, and takes the fence over while it is at its [`PAUSE`].
    async fn take_over_during(&mut self, statement: &str) -> Result<usize, String> {
        self.successor.must("select pg_advisory_lock(1)").await;
        let pid = self.writer.pid;
        let (result, ()) = tokio::join!(self.writer.run(statement), async {
            self.successor.until_blocked(pid).await;
            self.successor.take("f").await;
            self.successor.must("select pg_advisory_unlock(1)").await;
        });
        result
    }

    async fn rows(&mut self) -> String {
        self.successor.text("select array_agg(n) from t").await
    }
}

async fn take_for_session(session: &mut Session, fence: &str) {
    let take = format!("select set_config('fencegate.token', fencegate.take('{fence}'), false)");
    session.must(&take).await;
}

/// Returns how many calls of PL/pgSQL a write needs, and rolls it back.
async fn calls(session: &mut Session, write: &str) -> u32 {
    let count = "select coalesce(sum(calls), 0) from pg_stat_xact_user_functions";
    session.must("begin; set local track_functions = 'pl'").await;
    let before: u32 = session.text(count).await.parse().unwrap();
    session.must(write).await;
    let after: u32 = session.text(count).await.parse().unwrap();
    session.must("rollback").await;
    after - before
}

#[tokio::test]
async fn write_of_many_rows_calls_no_function_for_each_row() {
    for by in MODES {
        let tables = format!(
            "create table t (id int, fence text); insert into t select generate_series(1, 1000), 'f';
             select fencegate.protect('t', {by})"
        );
        for mut table in twins(&tables).await {
            take_for_session(&mut table.session, "f").await;
            for write in [
                "update t set id = 0",
                "delete from t",
                "copy t from program 'seq 1000 | sed s/$/,f/' with (format csv)",
            ] {
                let calls = calls(&mut table.session, write).await;
                assert!((1..20).contains(&calls), "{by}: {write}: {calls}");
            }
        }
    }
}

#[tokio::test]
async fn table_with_one_fence_needs_no_call_for_each_row_under_an_older_token() {
    let mut table =
        with("create table t as select generate_series(1, 1000) n; select fencegate.protect('t', 'f')").await;
    take_for_session(&mut table.session, "f").await;
    let write = "select fencegate.enter('h', fencegate.take('h')); delete from t";
    assert!(calls(&mut table.session, write).await < 100);
}

#[tokio::test]
async fn takeover_ends_an_open_write() {
    for by in MODES {
        let mut holders = Holders::of_table(by).await;
        holders.writer.must(&format!("begin; {UPDATE}")).await;
        holders.successor.take("f").await;
        holders.writer.assert_terminated().await;
        assert_eq!(holders.rows().await, "{0,0}", "{by}");
    }
}

#[tokio::test]
async fn prepared_statement_is_refused_after_a_takeover() {
    for by in MODES {
        let mut holders = Holders::of_table(by).await;
        let prepare = format!("prepare write as {UPDATE}; execute write; execute write");
        holders.writer.must(&prepare).await;
        holders.successor.take("f").await;
        let written = holders.writer.run("execute write").await;
        assert_eq!(written, Err("ZF001".into()), "{by}");
        assert_eq!(holders.rows().await, "{2,2}", "{by}");
    }
}

/// Both attempts have the same plan, the same transaction and the same `statement_timestamp()`.
#[tokio::test]
async fn write_after_a_rollback_to_a_savepoint_is_refused_after_a_takeover() {
    for by in MODES {
        let mut holders = Holders::of_table(by).await;
        let attempts = format!(
            "do $$ begin for attempt in 1..2 loop
                 begin
                     {UPDATE}; assert attempt = 2;
                 exception when assert_failure then
                     {PAUSE};
                 end;
             end loop; end $$"
        );
        let written = holders.take_over_during(&attempts).await;
        assert_eq!(written, Err("ZF001".into()), "{by}");
        assert_eq!(holders.rows().await, "{0,0}", "{by}");
    }
}

/// Both batches have the same plan and the same `statement_timestamp()`.
#[tokio::test]
async fn procedure_that_commits_is_refused_after_a_takeover() {
    for by in MODES {
        let mut holders = Holders::of_table(by).await;
        let procedure = format!(
            "create procedure batches() language plpgsql
                 as $$ begin for batch in 1..2 loop {UPDATE}; commit; {PAUSE}; end loop; end $$"
        );
        holders.writer.must(&procedure).await;
        let written = holders.take_over_during("call batches()").await;
        assert_eq!(written, Err("ZF001".into()), "{by}");
        assert_eq!(holders.rows().await, "{1,1}", "{by}");
    }
}

/// No Postgres keeps the constants of a trigger's condition, but the plan of a query does keep them.
#[tokio::test]
async fn condition_that_was_evaluated_for_an_earlier_statement_fires_the_trigger() {
    for by in MODES {
        let mut holders = Holders::of_table(by).await;
        let condition = "select fencegate.row_condition(
                                    relation, 'fencegate_row_update', 'update', fence, fence_column, mode)
                           from fencegate.present_protections()";
        let condition = holders.writer.text(condition).await;
        let prepare = format!("prepare fires as select bool_or({condition}) from t as old, t as new");
        holders.writer.must(&prepare).await;
        assert_eq!(holders.writer.text("execute fires").await, "f", "{by}");
        holders.successor.take("f").await;
        assert_eq!(holders.writer.text("execute fires").await, "t", "{by}");
    }
}

#[tokio::test]
async fn token_writes_no_row_whose_value_only_ends_the_name_of_its_fence() {
    let mut table = with(
        "create table t (id text);
         select fencegate.protect('t', fence_column => 'id', fence_prefix => 'user:')",
    )
    .await;
    for (fence, value, expected) in [
        ("user:7", "7", Ok(0)),
        ("shop:7", "7", Err("ZF001".into())),
        ("user:", "", Err("ZF003".into())),
    ] {
        take_for_session(&mut table.session, fence).await;
        let insert = format!("insert into t values ('{value}')");
        assert_eq!(table.session.run(&insert).await, expected, "{fence}");
    }
}

/// The restore makes the fence column the first one. Then a new column gets its old number, and its name.
#[tokio::test]
async fn restore_that_renumbers_the_columns_lets_no_row_in() {
    let table = with(
        "create table t (gone int, fence text); alter table t drop column gone;
         select fencegate.protect('t', fence_column => 'fence')",
    )
    .await;
    let copy = table.backend.postgres.as_ref().unwrap().create_database().await;
    let dump = run(command("pg_dump").args(["--inserts", &table.backend.url]));
    let statements = dump.lines().filter(|line| !line.starts_with('\\'));
    let statements = statements.collect::<Vec<_>>().join("\n");
    Session::open(&copy).await.must(&statements).await;

    let mut session = Session::open(&copy).await;
    take_for_session(&mut session, "h").await;
    let swap = "begin; alter table t add column next text;
                alter table t rename fence to old; alter table t rename next to fence";
    session.must(swap).await;
    let written = session.run("insert into t (old, fence) values ('h', 'g')").await;
    assert_eq!(written, Err("ZF003".into()));
    session.must("rollback").await;

    let insert = "insert into t select 'h' from generate_series(1, 1000)";
    assert!(calls(&mut session, insert).await < 20);
    let written = session.run("insert into t values ('h'), ('g')").await;
    assert_eq!(written, Err("ZF001".into()));
}

#[tokio::test]
async fn triggers_without_the_shortcut_work_until_they_are_renewed() {
    let (_server, mut session) = V0_1_14.restore().await;
    let tables = "create table one (id int, fence text); create table updated (like one);
         create table tree (like one) partition by list (id); create table leaf partition of tree default;
         create table disabled (like one);
         create table mixed (like one) partition by list (id); create table own (like one);
         insert into one select generate_series(1, 200), 'f';
         insert into updated table one; insert into tree table one; insert into own table one;
         select fencegate.protect('one', 'f'), fencegate.protect('updated', 'f', operations => 'update'),
                fencegate.protect('tree', fence_column => 'fence', operations => 'update, delete'),
                fencegate.protect('disabled', 'f'), fencegate.protect('mixed', 'f'),
                fencegate.protect('own', 'g');
         alter table disabled disable trigger user; alter table mixed attach partition own default";
    session.must(tables).await;
    session.must(SCRIPT).await;

    for is_renewed in [false, true] {
        take_for_session(&mut session, "f").await;
        for name in ["one", "updated", "tree"] {
            let calls = calls(&mut session, &format!("update {name} set id = 0")).await;
            assert_eq!(calls < 20, is_renewed, "{name}: {calls}");
        }
        assert_eq!(session.run("delete from own").await, Err("ZF001".into()));
        session.take("f").await;
        for name in ["one", "updated", "tree"] {
            let update = format!("update {name} set id = 0");
            assert_eq!(session.run(&update).await, Err("ZF001".into()), "{name}");
        }
        session
            .must("delete from updated where id = (select min(id) from updated)")
            .await;
        let broken = "select string_agg(protected_table, ' ') from fencegate.broken_protections()";
        assert_eq!(session.text(broken).await, "public.disabled");
        session.must("call fencegate.renew_protections()").await;
    }
    assert_eq!(session.run("select fencegate.slow_protections()").await, Ok(0));
}

#[tokio::test]
async fn shortcut_of_a_batch_admits_only_current_tokens_also_with_the_triggers_of_0_2_0() {
    let (_server, mut session) = V0_2_0.restore().await;
    let table = "create table t (fence text); select fencegate.protect('t', fence_column => 'fence')";
    session.must(table).await;
    session.must(SCRIPT).await;
    let fences = Vec::from_iter((1..=20).map(|number| format!("f{number}")));
    let insert = "insert into t select 'f' || generate_series(1, 20)";
    for is_renewed in [false, true] {
        let mut tokens = Vec::new();
        for fence in &fences {
            tokens.push(session.take(fence).await.expose());
        }
        let settings = format!(
            "set fencegate.batch = on; set fencegate.token = '{}'",
            tokens.join(" ")
        );
        session.must(&settings).await;
        let calls = calls(&mut session, insert).await;
        assert_eq!(calls < 20, is_renewed, "{calls}");
        session.take("f7").await;
        assert_eq!(session.run(insert).await, Err("ZF001".into()));
        session.must("call fencegate.renew_protections()").await;
    }
}
