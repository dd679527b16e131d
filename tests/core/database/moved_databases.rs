//! docs/operations/database.md: databases with protected tables move to another server.

use sqlx::PgPool;
use testkit::{
    Postgres, Session, folder,
    postgres::{command, run},
};

use fencegate::migrate;

/// The statement on the page, for the new server before the copy.
fn before_copy() -> &'static str {
    let page = include_str!("../../../docs/operations/database.md");
    let section = page.split("## Move to another server").nth(1).unwrap();
    section
        .split("```sql\n")
        .nth(1)
        .unwrap()
        .split("```")
        .next()
        .unwrap()
}

/// `archive` sorts before the tables that it is a part of.
const TABLES: &str = "
    create table orders (n int) partition by range (n); create table orders_1 partition of orders for values from (0) to (99) partition by range (n);
    create table archive partition of orders_1 for values from (0) to (9); select fencegate.protect('orders', fence => 'f');
    create table load (n int); select fencegate.protect('load', fence => 'f'); drop table load;
    create table old_name (n int); select fencegate.protect('old_name', fence => 'f'); alter table old_name rename to new_name;
    create table invoice (n int primary key); select fencegate.protect('invoice', fence => 'f');
    create table account (n int primary key, fence text); select fencegate.protect('account', fence_column => 'fence', operations => 'update, delete');
    create table bill (n int primary key); select fencegate.protect('bill', null, 'n', fence_prefix => 'bill:');
    create table entry (n int primary key) partition by range (n); create table entry_1 partition of entry for values from (0) to (9);
    create table detached partition of entry for values from (9) to (99);
    select fencegate.protect('entry', fence => 'f'); alter table entry detach partition detached;
    select fencegate.release('job', fencegate.acquire('job'), failed => true);
    select fencegate.record_rejections('guard', '{c}', '{f}', '{stale}', '{1}', '{2}', '{0}', '{1}')";

/// Each table refuses writes without a token, also those of logical replication.
async fn is_protected(session: &mut Session) {
    for role in ["origin", "replica"] {
        session
            .must(&format!("set session_replication_role = {role}"))
            .await;
        for write in [
            "insert into invoice values (8)",
            "delete from account",
            "insert into bill values (8)",
            "insert into entry values (8)",
            "insert into detached values (9)",
            "insert into orders values (8)",
            "insert into archive values (8)",
            "insert into new_name values (8)",
        ] {
            assert_eq!(session.run(write).await, Err("ZF003".into()), "{role}: {write}");
        }
    }
    assert_eq!(
        session.run("select from fencegate.broken_protections()").await,
        Ok(0)
    );
}

/// Creates the tables on the old server, and migrates it again.
async fn create_tables(url: &str) -> Session {
    let pool = PgPool::connect(url).await.unwrap();
    migrate(&pool).await.unwrap();
    let mut session = Session::open(url).await;
    session.must(TABLES).await;
    migrate(&pool).await.unwrap();
    session
}

/// Dumps a database with these arguments, and restores the dump into another one.
fn copy(arguments: &[&str], from: &str, to: &str) {
    let folder = folder("dump");
    let file = folder.path().join("dump.sql");
    std::fs::write(&file, run(command("pg_dump").args(arguments).arg(from))).unwrap();
    let mut psql = command("psql");
    psql.args(["-X", "-q", "-v", "ON_ERROR_STOP=1", to]);
    run(psql.stdin(std::fs::File::open(&file).unwrap()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn by_logical_replication() {
    let start = || Postgres::builder().set("wal_level", "logical").start();
    let (old, new) = tokio::join!(start(), start());
    let mut source = create_tables(&old.url()).await;
    let token = source.acquire("f").await;
    let write = async |source: &mut Session, n: u32| {
        source.begin("read committed").await;
        source.enter("f", &token).await.unwrap();
        source
            .must(&format!(
                "insert into invoice values ({n}); insert into entry values ({n}); commit"
            ))
            .await;
    };
    write(&mut source, 1).await;
    source
        .must("insert into account values (1, 'f'); create publication upgrade for all tables")
        .await;

    copy(&["--schema-only"], &old.url(), &new.url());
    let mut target = Session::open(&new.url()).await;
    target.must(before_copy()).await;
    let connection = format!("host=127.0.0.1 port={} user=postgres dbname=postgres", old.port());
    target
        .must(&format!(
            "create subscription upgrade connection '{connection}' publication upgrade"
        ))
        .await;
    target
        .until("select bool_and(srsubstate = 'r') from pg_subscription_rel")
        .await;
    write(&mut source, 2).await;
    target.until("select count(*) = 2 from entry").await;
    assert_eq!(
        target.run("insert into invoice values (8)").await,
        Err("ZF003".into())
    );
    // A deployment that migrates too early does not stop the replication.
    let pool = PgPool::connect(&new.url()).await.unwrap();
    migrate(&pool).await.unwrap();
    write(&mut source, 3).await;
    target.until("select count(*) = 3 from entry").await;
    target.must("drop subscription upgrade").await;
    migrate(&pool).await.unwrap();

    assert_eq!(target.call("renew", "f", &token).await, Ok(false));
    assert!(target.acquire("f").await.number() > token.number());
    assert_eq!(target.run("select from invoice").await, Ok(3));
    // The history and the rejections go on behind their copied rows.
    target
        .must(
            "select fencegate.release('job', fencegate.acquire('job'), failed => true),
                    fencegate.record_rejections('guard', '{c}', '{f}', '{stale}', '{1}', '{2}', '{0}', '{1}')",
        )
        .await;
    is_protected(&mut target).await;
}

#[tokio::test]
async fn by_a_restore_without_triggers() {
    let server = Postgres::start().await;
    let (old, new) = (server.create_database().await, server.create_database().await);
    let mut source = create_tables(&old).await;
    source.must("insert into account values (1, 'f')").await;
    copy(&["--schema-only"], &old, &new);
    copy(&["--data-only", "--disable-triggers"], &old, &new);
    let mut target = Session::open(&new).await;
    target
        .must("set session_replication_role = replica; insert into invoice values (7); reset session_replication_role")
        .await;
    assert_eq!(
        target.run("select from fencegate.broken_protections()").await,
        Ok(7)
    );
    migrate(&PgPool::connect(&new).await.unwrap()).await.unwrap();
    is_protected(&mut target).await;
}
