//! Only the current token writes: `fencegate.enter` in a transaction, and in a single statement.

use fencegate::Token;
use testkit::{
    Backend, Session,
    session::{ISOLATION_LEVELS, sqlstate},
};

/// A session, and the tables `open` and `guarded`. Only the second one is protected, by the fence `f`.
async fn backend() -> (Backend, Session) {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    let tables = "create table open (id int); create table guarded (id int); select fencegate.protect('guarded', fence => 'f')";
    session.must(tables).await;
    (backend, session)
}

/// A token with the same number and another secret.
fn forged(token: &Token) -> Token {
    format!("{}-9f86d081884c7d659a2feaa0c55ad015", token.number())
        .parse()
        .unwrap()
}

#[tokio::test]
async fn only_the_current_token_enters() {
    let (_backend, mut session) = backend().await;
    let other = session.acquire("other").await;
    for isolation in ISOLATION_LEVELS {
        let stale = session.take(isolation).await;
        let current = session.take(isolation).await;
        for (token, entered) in [
            (&current, Ok(true)),
            (&stale, Err("ZF001".to_owned())),
            (&forged(&current), Err("ZF001".to_owned())),
            (&other, Err("ZF001".to_owned())),
        ] {
            session.begin(isolation).await;
            assert_eq!(
                session.enter(isolation, token).await,
                entered,
                "{token} at {isolation}"
            );
            let commit = session.run("insert into open values (1); commit").await;
            assert_eq!(commit.is_ok(), entered.is_ok(), "{token} at {isolation}");
            let _ = session.run("rollback").await;
        }
        session.begin(isolation).await;
        assert_eq!(
            session.enter("unknown", &current).await,
            Err("ZF001".into()),
            "{isolation}"
        );
        session.must("rollback").await;
        // A report reads under the lock.
        session.begin(&format!("{isolation} read only")).await;
        assert_eq!(session.enter(isolation, &current).await, Ok(true));
        session.must("select from open; commit").await;
    }
    assert_eq!(session.run("select from open").await, Ok(3));
}

/// The end of its time does not end its right to write. The next lease does.
#[tokio::test]
async fn expired_token_enters_until_the_next_lease() {
    let (_backend, mut session) = backend().await;
    let expired = session.acquire("f").await;
    session.expire("f").await;
    session.begin("read committed").await;
    assert_eq!(session.enter("f", &expired).await, Ok(true));
    session.must("insert into guarded values (1); commit").await;
    session.acquire("f").await;
    session.begin("read committed").await;
    assert_eq!(session.enter("f", &expired).await, Err("ZF001".into()));
}

#[tokio::test]
async fn released_token_does_not_enter() {
    let (backend, mut session) = backend().await;
    for isolation in ISOLATION_LEVELS {
        let token = session.acquire(isolation).await;
        let mut late = backend.session().await;
        late.begin(isolation).await;
        late.must("select from open").await;
        assert_eq!(session.call("release", isolation, &token).await, Ok(true));
        let refusal = late.enter(isolation, &token).await.unwrap_err();
        assert!(
            ["ZF001", "40001"].contains(&&*refusal),
            "{refusal} at {isolation}"
        );
        session.begin(isolation).await;
        assert_eq!(
            session.enter(isolation, &token).await,
            Err("ZF001".into()),
            "{isolation}"
        );
        session.must("rollback").await;
    }
}

const PAY_STATEMENT: &str = "update invoice set paid_by = $3 where id = 7 and fencegate.enter($1, $2)";

async fn pay(session: &mut Session, token: &Token, client: &str) -> Result<u64, String> {
    let paid = sqlx::query(PAY_STATEMENT)
        .bind("f")
        .bind(token.expose())
        .bind(client)
        .execute(&mut session.connection);
    paid.await
        .map(|paid| paid.rows_affected())
        .map_err(|error| sqlstate(&error))
}

#[tokio::test]
async fn single_statement_enters_and_writes() {
    let (backend, mut next) = backend().await;
    next.must("create table invoice (id int primary key, paid_by text); insert into invoice values (7)")
        .await;
    for isolation in ISOLATION_LEVELS {
        let mut session = backend.session().await;
        session
            .must(&format!("set default_transaction_isolation = '{isolation}'"))
            .await;
        let stale = next.take("f").await;
        let current = next.take("f").await;
        assert_eq!(
            pay(&mut session, &stale, "stale").await,
            Err("ZF001".into()),
            "{isolation}"
        );
        assert_eq!(pay(&mut session, &current, isolation).await, Ok(1), "{isolation}");
        assert_eq!(next.text("select paid_by from invoice").await, isolation);

        // The next holder replaces the token and writes the row, while the statement waits for it.
        next.begin("read committed").await;
        next.must("select fencegate.take('f'); update invoice set paid_by = 'next'")
            .await;
        let pid = session.pid;
        let paying = tokio::spawn(async move { pay(&mut session, &current, "old").await });
        backend.session().await.until_blocked(pid).await;
        next.must("commit").await;
        let refusal = paying.await.unwrap().unwrap_err();
        assert!(
            ["ZF001", "40001"].contains(&&*refusal),
            "{refusal} at {isolation}"
        );
        assert_eq!(next.text("select paid_by from invoice").await, "next");
    }
}

#[tokio::test]
async fn enter_outside_a_transaction_is_refused() {
    let (_backend, mut session) = backend().await;
    let token = session.acquire("f").await;
    // The server cannot tell it for statements with bind parameters.
    session
        .must(&format!("set test.token = '{}'", token.expose()))
        .await;
    let enter = "fencegate.enter('f', current_setting('test.token'))";
    for alone in [
        format!("select {enter}"),
        format!("  SELECT {enter} ;\n"),
        format!("select * from {enter}"),
        "select \"fencegate\".\"enter\"('f', current_setting('test.token'))".into(),
        format!("/* billing.py: * */ -- 'line' \n select /**/ {enter} /*traceparent='00-1'*/; -- end"),
    ] {
        assert_eq!(session.run(&alone).await, Err("ZF005".into()), "{alone}");
    }
    session.must("create sequence invoice_number").await;
    // Each of these is one transaction.
    for together in [
        format!("select {enter}; insert into guarded values (1)"),
        format!("begin; select {enter}; insert into guarded values (1); commit"),
        format!("do $$ begin perform {enter}; insert into guarded values (1); end $$"),
        format!("insert into open select 1 where {enter}"),
        format!("/* {enter} */ insert into open select 1 where {enter}"),
        format!("select {enter} /* '*/; insert into guarded values (1) /* ' */"),
        format!("select {enter}, nextval('invoice_number')"),
    ] {
        session.must(&together).await;
    }
    assert_eq!(session.run("select from guarded").await, Ok(4));
    // The trigger of the table runs before the condition.
    assert_eq!(
        session
            .run(&format!("insert into guarded select 1 where {enter}"))
            .await,
        Err("ZF003".into())
    );
    session.must("create table row_fence (fence text); select fencegate.protect('row_fence', fence_column => 'fence')").await;
    session
        .must(&format!("insert into row_fence select 'f' where {enter}"))
        .await;
}

#[tokio::test]
async fn malformed_arguments_are_refused() {
    let (_backend, mut session) = backend().await;
    let token = session.acquire("f").await;
    let secret = "9f86d081884c7d659a2feaa0c55ad015";
    let tokens = [
        "null".into(),
        "''".into(),
        format!("'{}'", token.number()),
        "'1-2'".into(),
        format!("'01-{secret}'"),
        format!("'0-{secret}'"),
        format!("'-{secret}'"),
        format!("' 1-{secret}'"),
        format!("'9223372036854775808-{secret}'"),
        format!("'1-{}'", secret.to_uppercase()),
        format!("'1-{secret} '"),
        format!("'{}x'", token.expose()),
        "repeat('1', 1000000)".into(),
    ];
    let names = [
        "null",
        "''",
        "'a/b'",
        "'.'",
        "'..'",
        "E'a\\nb'",
        "E'\\u0085'",
        "repeat('x', 201)",
        "repeat('é', 101)",
    ];
    session.begin("read committed").await;
    session.must("savepoint s").await;
    for function in ["enter", "release", "renew"] {
        for token in &tokens {
            let call = format!("select fencegate.{function}('f', {token})");
            assert_eq!(session.run(&call).await, Err("ZF004".into()), "{call}");
            session.must("rollback to s").await;
        }
    }
    for name in names {
        for call in [
            format!("enter({name}, '1-{secret}')"),
            format!("acquire({name})"),
            format!("take({name})"),
        ] {
            assert_eq!(
                session.run(&format!("select fencegate.{call}")).await,
                Err("ZF004".into()),
                "{call}"
            );
            session.must("rollback to s").await;
        }
    }
    // The longest name and the highest number are well-formed.
    session
        .must("select fencegate.acquire(repeat('x', 200)), fencegate.acquire('ünï cödé 🦀')")
        .await;
    session.must("savepoint s").await;
    assert_eq!(
        session
            .run(&format!(
                "select fencegate.enter('f', '9223372036854775807-{secret}')"
            ))
            .await,
        Err("ZF001".into())
    );
}

/// Errors go to logs.
#[tokio::test]
async fn errors_do_not_show_the_secret() {
    let (_backend, mut session) = backend().await;
    let stale = session.take("f").await;
    session.take("f").await;
    session.begin("read committed").await;
    let entered = sqlx::query("select fencegate.enter('f', $1)")
        .bind(stale.expose())
        .execute(&mut session.connection)
        .await;
    let error = format!("{:?}", entered.unwrap_err());
    assert!(error.contains("the current token is 2"), "{error}");
    assert!(
        !error.contains(stale.expose().split_once('-').unwrap().1),
        "{error}"
    );
}

/// Statements that enter `f` and give it up again, with the savepoint that they are in.
const ROLLED_BACK_ENTERS: [&str; 2] = [
    "savepoint s; select fencegate.enter('f', current_setting('test.token')); rollback to s",
    "do $$ begin
        perform fencegate.enter('f', current_setting('test.token'));
        raise 'rolled back';
     exception when others then null; end $$",
];

#[tokio::test]
async fn savepoint_that_is_rolled_back_gives_the_fence_up() {
    let (backend, mut next) = backend().await;
    for (isolation, stale) in ISOLATION_LEVELS.iter().zip(["ZF001", "40001", "40001"]) {
        for rolled_back in ROLLED_BACK_ENTERS {
            let token = next.take("f").await;
            let mut session = backend.session().await;
            session
                .must(&format!("set test.token = '{}'", token.expose()))
                .await;
            session.begin(isolation).await;
            session.must(rolled_back).await;
            // A protected table does not take the write.
            session.must("savepoint t").await;
            assert_eq!(
                session.run("insert into guarded values (1)").await,
                Err("ZF003".into()),
                "{isolation}: {rolled_back}"
            );
            session.must("rollback to t").await;
            // It does with the token, and keeps the fence from then on.
            session
                .must("select set_config('fencegate.token', current_setting('test.token'), true)")
                .await;
            session.must("insert into guarded values (1)").await;
            next.must("set lock_timeout = '50 ms'").await;
            assert_eq!(
                next.run(
                    "select pg_advisory_xact_lock(fencegate.token_lock(holder)) from fencegate.current_token"
                )
                .await,
                Err("55P03".into())
            );
            session.must("rollback").await;

            // After a handover it is refused.
            session.begin(isolation).await;
            session.must(rolled_back).await;
            next.must("select fencegate.take('f')").await;
            session
                .must("select set_config('fencegate.token', current_setting('test.token'), true)")
                .await;
            assert_eq!(
                session.run("insert into guarded values (1)").await,
                Err(stale.into()),
                "{isolation}: {rolled_back}"
            );
        }
    }
    assert_eq!(next.run("select from guarded").await, Ok(0));
}

#[tokio::test]
async fn transaction_enters_several_fences() {
    let (_backend, mut session) = backend().await;
    session.must("create table row_fence (fence text); select fencegate.protect('row_fence', fence_column => 'fence')").await;
    let (f, g) = (session.acquire("f").await, session.acquire("g").await);
    for isolation in ISOLATION_LEVELS {
        session.begin(isolation).await;
        session.must("insert into open values (1)").await;
        for (fence, token) in [("g", &g), ("f", &f), ("f", &f)] {
            assert_eq!(session.enter(fence, token).await, Ok(true));
        }
        session
            .must("insert into guarded values (1); insert into row_fence values ('f'), ('g'); commit")
            .await;
    }
}

#[tokio::test]
async fn token_of_several_locks_enters_each_of_their_fences() {
    let (_backend, mut session) = backend().await;
    let tokens = [session.take("f").await, session.take("g").await];
    let both = tokens.each_ref().map(fencegate::Token::expose).join(" ");
    let enter = |fence: &str| format!("begin; select fencegate.enter('{fence}', '{both}')");
    for fence in ["f", "g"] {
        session.must(&enter(fence)).await;
        assert_eq!(
            session
                .text(&format!("select fencegate.is_guarded('{fence}')"))
                .await,
            "t"
        );
        session.must("rollback").await;
    }
    session.take("f").await;
    for (fence, has_entered) in [("f", "f"), ("g", "t")] {
        let tried = format!("select fencegate.try_enter('{fence}', '{both}')");
        assert_eq!(session.text(&tried).await, has_entered);
    }
    assert_eq!(session.run(&enter("f")).await, Err("ZF001".into()));
}

/// It counts calls, which do not depend on the machine's load.
#[tokio::test]
async fn long_list_of_tokens_is_not_parsed_for_each_of_its_fences() {
    let (_backend, mut session) = backend().await;
    let held = "create table held as select 'm' || n as fence, fencegate.take('m' || n) as token
                  from generate_series(1, 200) n;
                set track_functions = 'all'";
    session.must(held).await;
    let list = "(select string_agg(token, ' ') from held)";
    let entered = "select count(*) from held
                    where token = any (string_to_array(current_setting('fencegate.token'), ' '))";
    let parsed = "select from pg_stat_xact_user_functions where funcname = 'is_token_list'";
    for function in ["enter", "try_enter"] {
        let enter = format!("begin; select from held where fencegate.{function}(fence, {list})");
        assert_eq!(session.run(&enter).await, Ok(200), "{function}");
        assert_eq!(session.text(entered).await, "200", "{function}");
        assert_eq!(session.run(parsed).await, Ok(0), "{function}");
        session.must("rollback").await;
    }
    session.take("m150").await;
    let refused = format!("select fence from held where not fencegate.try_enter(fence, {list})");
    assert_eq!(session.text(&refused).await, "m150");
}

#[tokio::test]
async fn list_with_a_token_that_is_newer_than_the_snapshot_has_to_be_repeated() {
    let (backend, mut holder) = backend().await;
    let g = holder.take("g").await.expose();
    for function in ["enter", "try_enter"] {
        let mut session = backend.session().await;
        session
            .must("begin isolation level repeatable read; select 1")
            .await;
        let both = format!("{g} {}", holder.take("f").await.expose());
        let enter = format!("select fencegate.{function}('f', '{both}')");
        assert_eq!(session.run(&enter).await, Err("40001".into()), "{function}");
    }
}

#[tokio::test]
async fn session_that_has_entered_is_disconnected_until_it_leaves() {
    let (backend, mut next) = backend().await;
    for leaves in [false, true] {
        let mut session = backend.session().await;
        let token = session.take("f").await;
        assert_eq!(session.call("enter_session", "f", &token).await, Ok(true));
        assert_eq!(session.text("show fencegate.token").await, token.expose());
        if leaves {
            assert_eq!(session.call("leave_session", "f", &token).await, Ok(true));
            assert_eq!(session.text("show fencegate.token").await, "");
        }
        next.take("f").await;
        assert_eq!(session.run("select").await.is_ok(), leaves);
        assert_eq!(next.call("enter_session", "f", &token).await, Err("ZF001".into()));
    }
}

/// Nothing analyzes the table between its first row and the others.
#[tokio::test]
async fn plan_from_a_small_table_reads_no_other_fences() {
    let (_backend, mut session) = backend().await;
    let token = session.take("f").await;
    let write = format!(
        "select fencegate.enter('f', '{}'); insert into rows values ('f')",
        token.expose()
    );
    session
        .must(
            "create table rows (fence text); select fencegate.protect('rows', fence_column => 'fence');
             analyze fencegate.current_token",
        )
        .await;
    let scans = "select seq_scan from pg_stat_xact_user_tables where relname = 'current_token'";
    session.must("begin").await;
    let before = session.text(scans).await;
    for _ in 0..10 {
        session.must(&write).await;
    }
    assert_eq!(session.text(scans).await, before);
}
