//! Every answer of the gateway is compared with what the tables hold afterwards.
//!
//! Each write leaves a mark of its own. After a success the mark has to be there, also after a failover.
//! After any error but `outcome-unknown` it must never appear. If the gateway says that a read shows the
//! result, the mark has to stay as that read finds it.

use std::{
    cell::Cell,
    collections::BTreeMap,
    time::{Duration, Instant},
};

use futures::future::join_all;
use serde_json::json;
use sqlx::{AssertSqlSafe, PgPool};
use testkit::{
    Postgres, Proxy, Session,
    gateway::{HttpClient, HttpRequest, Program},
    random::Random,
};
use tokio::time::sleep;

const WRITE_TIMEOUT: Duration = Duration::from_secs(1);
const CLIENTS: u64 = 6;

/// A row of `direct` is written by one statement, and a row of `audited` in a transaction.
const TABLES: [&str; 2] = ["direct", "audited"];
const SCHEMA: &str = "
    create table delay (seconds float8); insert into delay values (0);
    create function delay() returns trigger language plpgsql as $$
        begin perform pg_sleep(seconds * random()) from delay where seconds > 0; return coalesce(new, old); end $$;
    create table direct (id bigint primary key, marked bool not null default true);
    insert into direct select n, false from generate_series(1, 100000) n;
    create table audited (like direct including all); insert into audited table direct;
    create trigger delay after insert or update or delete on audited for each row execute function delay();
    create function mark(id bigint) returns void language sql as 'insert into direct values (-id)'";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    CancelSlowCommits,
    LockTables,
    SlowTriggers,
    BreakConnections,
    /// The standby dies, waits for it are cancelled, the primary dies, and the standby is promoted.
    SynchronousFailover,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Insert,
    Put,
    Patch,
    Delete,
    Bulk,
    Call,
    PutRecord,
    DeleteRecord,
}

#[derive(Debug, Clone, Copy)]
struct Write {
    kind: Kind,
    table: &'static str,
    /// A row with this id exists at the start. New rows have its negative.
    id: u64,
    has_key: bool,
}

/// What a client may rely on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Promise {
    Written,
    NotWritten,
    /// The outcome is unknown, and a read has found that it was written or not.
    AsRead(bool),
    None,
}

impl Write {
    fn request(self, client: &HttpClient, token: &str) -> HttpRequest {
        let Self { table, id, .. } = self;
        let new = -id.cast_signed();
        let (method, path, body) = match self.kind {
            Kind::Insert => ("POST", format!("tables/{table}"), json!({"id": new})),
            Kind::Put => ("PUT", format!("tables/{table}/{new}"), json!({})),
            Kind::Patch => ("PATCH", format!("tables/{table}/{id}"), json!({"marked": true})),
            Kind::Delete => ("DELETE", format!("tables/{table}/{id}"), json!({})),
            Kind::Bulk => (
                "POST",
                format!("tables/{table}"),
                json!([{"id": id, "marked": true}, {"id": new}]),
            ),
            Kind::Call => ("POST", "functions/mark".into(), json!({"id": id})),
            Kind::PutRecord => ("PUT", format!("records/{new}"), json!({})),
            Kind::DeleteRecord => ("DELETE", format!("records/{id}"), json!({})),
        };
        let mut request = client
            .request(method, &format!("/v1/fences/f/{path}"))
            .token(token);
        if self.has_key {
            request = request.header("idempotency-key", id.to_string());
        }
        if self.kind == Kind::Bulk {
            request = request.header("prefer", "resolution=merge-duplicates");
        }
        request.body(body.to_string())
    }

    /// Returns whether the write is in the database, or `None` if a part of it is.
    async fn is_written(self, database: &PgPool) -> sqlx::Result<Option<bool>> {
        let table = if self.kind == Kind::Call {
            "direct"
        } else {
            self.table
        };
        let query = match self.kind {
            Kind::Insert | Kind::Put | Kind::Call => {
                format!("select exists (select from {table} where id = -$1)")
            }
            Kind::Patch => format!("select marked from {table} where id = $1"),
            Kind::Delete => format!("select not exists (select from {table} where id = $1)"),
            Kind::Bulk => format!(
                "select case count(*) when 0 then false when 2 then true end from {table} where id in ($1, -$1) and marked"
            ),
            Kind::PutRecord => {
                "select exists (select from fencegate.record where fence = 'f' and key = (-$1)::text)".into()
            }
            Kind::DeleteRecord => {
                "select not exists (select from fencegate.record where fence = 'f' and key = $1::text)".into()
            }
        };
        sqlx::query_scalar(AssertSqlSafe(query))
            .bind(self.id.cast_signed())
            .fetch_one(database)
            .await
    }

    /// Sends the write, and once more after an unknown outcome if a repetition is safe.
    async fn execute(self, client: &HttpClient, token: &str, database: &PgPool) -> (Promise, String) {
        let first = self.request(client, token).await;
        if first.status < 300 {
            return (Promise::Written, first.text());
        }
        if !first.text().contains("outcome-unknown") {
            return (Promise::NotWritten, first.text());
        }
        if self.has_key || matches!(self.kind, Kind::Delete | Kind::DeleteRecord) {
            let second = self.request(client, token).await;
            return (
                if second.status < 300 {
                    Promise::Written
                } else {
                    Promise::None
                },
                second.text(),
            );
        }
        let promise = match self.is_written(database).await {
            Ok(Some(is_written)) if first.json()["may_still_commit"] == false => Promise::AsRead(is_written),
            _ => Promise::None,
        };
        (promise, first.text())
    }
}

struct Servers {
    primary: Postgres,
    standby: Postgres,
    proxy: Proxy,
    admin: Session,
}

impl Servers {
    async fn inject(&mut self, fault: Fault) {
        let cancel = |condition| {
            format!(
                "select pg_cancel_backend(pid) from pg_stat_activity where application_name = 'fencegate' and {condition}"
            )
        };
        match fault {
            Fault::CancelSlowCommits => {
                self.configure("commit_delay = 50000").await;
                self.repeat(&cancel(
                    "state = 'active' and query_start < clock_timestamp() - interval '20 ms'",
                ))
                .await;
                self.configure("commit_delay = 0").await;
            }
            Fault::LockTables => {
                let lock =
                    "begin; lock direct, audited, fencegate.record in share mode; select pg_sleep(2); commit";
                // The gateway's short lock timeout lets this session win a deadlock.
                for _ in 0..2 {
                    self.admin.must(lock).await;
                    sleep(WRITE_TIMEOUT / 2).await;
                }
            }
            Fault::SlowTriggers => {
                self.admin.must("update delay set seconds = 2").await;
                sleep(WRITE_TIMEOUT * 3).await;
                self.admin.must("update delay set seconds = 0").await;
            }
            Fault::BreakConnections => {
                self.admin.must("update delay set seconds = 0.3").await;
                for _ in 0..6 {
                    sleep(WRITE_TIMEOUT / 2).await;
                    self.proxy.cut();
                }
                self.admin.must("update delay set seconds = 0").await;
            }
            Fault::SynchronousFailover => {
                self.standby.kill9();
                self.repeat(&cancel("wait_event = 'SyncRep'")).await;
                self.primary.kill9();
                self.standby.restart().await;
                self.admin = Session::open(&self.standby.url()).await;
                self.admin.must("select pg_promote()").await;
                self.proxy
                    .lead_to(format!("127.0.0.1:{}", self.standby.port()))
                    .await;
            }
        }
    }

    async fn configure(&mut self, setting: &str) {
        self.admin.must(&format!("alter system set {setting}")).await;
        self.admin.must("select pg_reload_conf()").await;
    }

    async fn repeat(&mut self, statement: &str) {
        let end = Instant::now() + WRITE_TIMEOUT * 3;
        while Instant::now() < end {
            self.admin.must(statement).await;
            sleep(Duration::from_millis(10)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_answer_is_true_under_faults() {
    let primary = Postgres::builder()
        .durable()
        .keep_log()
        .set("commit_siblings", 0)
        .start()
        .await;
    let mut servers = Servers {
        standby: primary.start_standby().await,
        proxy: Proxy::start(format!("127.0.0.1:{}", primary.port())).await,
        admin: Session::open(&primary.url()).await,
        primary,
    };
    let database = PgPool::connect(&servers.primary.url()).await.unwrap();
    fencegate::migrate(&database).await.unwrap();
    let records = "insert into fencegate.record (fence, key, value, content_type, version, token)
                   select 'f', n, '', 'text/plain', 1, 1 from generate_series(1, 100000) n";
    servers.admin.must(&format!("{SCHEMA}; {records}; analyze")).await;
    servers.configure("synchronous_standby_names = '*'").await;
    servers
        .admin
        .until("select sync_state = 'sync' and flush_lsn = sent_lsn from pg_stat_replication")
        .await;
    let serve = format!(
        "serve --listen 127.0.0.1:0 --store postgres://postgres@{}/postgres --write-timeout {WRITE_TIMEOUT:?} \
         --table direct:fence=f,audited:fence=f --function mark:fence=f",
        servers.proxy.addr()
    );
    let program = Program::new();
    let (_gateway, client) = program
        .serve(program.command(&serve.split(' ').collect::<Vec<_>>()))
        .await;
    let token = client.acquire("f").await;

    let (next_id, mut violations, mut counts) = (Cell::new(0), Vec::new(), BTreeMap::new());
    let mut successes = Vec::new();
    use Fault::*;
    for fault in [
        CancelSlowCommits,
        LockTables,
        SlowTriggers,
        BreakConnections,
        SynchronousFailover,
    ] {
        let is_over = Cell::new(false);
        let work = async |number: u64| {
            let (mut random, mut answers) = (Random::stream(next_id.get(), number), Vec::new());
            while !is_over.get() {
                use Kind::*;
                let write = Write {
                    kind: *random.pick(&[Insert, Put, Patch, Delete, Bulk, Call, PutRecord, DeleteRecord]),
                    table: TABLES[random.below(TABLES.len())],
                    id: next_id.replace(next_id.get() + 1) + 1,
                    has_key: random.percent(25),
                };
                answers.push((write, write.execute(&client, &token, &database).await));
                sleep(Duration::from_millis(10)).await;
            }
            answers
        };
        let inject = async {
            servers.inject(fault).await;
            is_over.set(true);
        };
        let (answers, ()) = tokio::join!(join_all((0..CLIENTS).map(work)), inject);
        // A statement that the gateway has abandoned gets the time to commit.
        let idle = "select count(*) = 0 from pg_stat_activity where application_name = 'fencegate' and state <> 'idle'";
        servers.admin.until(idle).await;
        let survivor = match fault {
            SynchronousFailover => PgPool::connect(&servers.standby.url()).await.unwrap(),
            _ => database.clone(),
        };
        let mut answers: Vec<_> = answers.into_iter().flatten().collect();
        for (_, (promise, _)) in &answers {
            *counts.entry((fault, *promise)).or_insert(0) += 1;
        }
        if fault == SynchronousFailover {
            // A read of the old primary says nothing about the new one. Every earlier success counts again.
            answers.retain(|(_, (promise, _))| !matches!(promise, Promise::AsRead(_)));
            answers.append(&mut successes);
        }
        for (write, (promise, answer)) in answers {
            let is_written = write.is_written(&survivor).await.unwrap();
            let is_kept = match promise {
                Promise::Written => is_written == Some(true),
                Promise::NotWritten => is_written == Some(false),
                Promise::AsRead(as_read) => is_written == Some(as_read),
                Promise::None => is_written.is_some(),
            };
            if !is_kept {
                violations.push(format!(
                    "{fault:?}: {write:?} is written: {is_written:?}, after {promise:?}: {answer}"
                ));
            } else if promise == Promise::Written {
                successes.push((write, (promise, answer)));
            }
        }
        let has_effect = counts
            .keys()
            .any(|(counted, promise)| *counted == fault && *promise != Promise::Written);
        assert!(has_effect, "{fault:?} has disturbed no write");
    }
    println!("answers by fault: {counts:#?}");
    assert!(
        violations.is_empty(),
        "{} false answers:\n{}",
        violations.len(),
        violations.join("\n")
    );
    assert!(!successes.is_empty());
}
