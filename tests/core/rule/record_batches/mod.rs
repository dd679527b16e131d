//! Batches of records: many writes in one statement, each with its own answer.

mod latency;

use std::{
    collections::{BTreeMap, HashSet},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use fencegate::{DatabaseError, FenceName, Token, internal::types::token::TokenDigest};
use fencegate_gateway::store::{
    Change, Condition, MergePatch, Store, StoreError, Value, Version, Write, WriteResult,
    postgres::PostgresStore,
};
use futures::future::join_all;
use proptest::prelude::*;
use testkit::{
    Backend, Session,
    backend::{name, put},
    eventually,
    eventually::CONDITION_TIMEOUT,
};
use tokio::task::{JoinHandle, JoinSet};

use crate::rule::handover::spare_writers_for;

async fn write_all(backend: &Backend, writes: &[Write]) -> Vec<Result<WriteResult, StoreError>> {
    join_all(writes.iter().map(|write| backend.store.write(write.clone()))).await
}

/// Holds up all writes until the session commits, so that those which come meanwhile go in one batch.
async fn hold_writes(backend: &Backend) -> Session {
    let mut session = backend.session().await;
    session
        .must("begin; lock table fencegate.record in access exclusive mode")
        .await;
    session
}

/// Sends writes that go in few batches.
async fn write_together(backend: &Backend, writes: &[Write]) -> Vec<Result<WriteResult, StoreError>> {
    // Otherwise the writes would leave their batches after some milliseconds, and wait alone.
    let patient = "alter function fencegate.write_record set lock_timeout = 0;
                   alter function fencegate.write_records set lock_timeout = 0";
    backend.session().await.must(patient).await;
    let mut held = hold_writes(backend).await;
    let release = async {
        held.until(
            "select count(*) > 0 from pg_locks where relation = 'fencegate.record'::regclass and not granted",
        )
        .await;
        held.must("commit").await;
    };
    tokio::join!(write_all(backend, writes), release).0
}

/// Waits until a client waits for the advisory lock of a token.
async fn until_handover_waits(session: &mut Session) {
    session
        .until("select count(*) > 0 from pg_locks where locktype = 'advisory' and not granted")
        .await;
}

/// Ends the lease of `f` in the background.
fn force_release(backend: &Backend) -> JoinHandle<()> {
    let url = backend.url.clone();
    tokio::spawn(async move {
        Session::open(&url)
            .await
            .must("select fencegate.force_release('f')")
            .await;
    })
}

fn is_stale(error: &StoreError) -> bool {
    matches!(error, StoreError::Refused(_))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hot_record_gets_every_write() {
    let backend = Backend::postgres().await;
    let token = backend.grant("f").await;
    let clients = (0..100).map(|i| {
        let (backend, token) = (&backend, &token);
        async move {
            let mut versions = Vec::new();
            for n in 0..20 {
                let written = backend.put("f", token, "hot", &format!("{i}/{n}")).await.unwrap();
                versions.push(written.version.unwrap());
            }
            assert!(versions.is_sorted());
            (versions, format!("{i}/19"))
        }
    });
    let done = join_all(clients).await;
    let versions: HashSet<Version> = done.iter().flat_map(|(versions, _)| versions).copied().collect();
    assert_eq!(versions.len(), 2000, "two writes have the same version");
    let record = backend
        .store
        .read(&name("f"), &"hot".parse().unwrap())
        .await
        .unwrap()
        .unwrap();
    assert_eq!(Some(&record.version), versions.iter().max());
    let (_, last_text) = done
        .iter()
        .find(|(versions, _)| versions.contains(&record.version))
        .unwrap();
    assert_eq!(record.value.bytes, last_text.as_bytes());
}

/// Each patch waits for the same record, on a separate connection.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_transactions_leave_connections_to_leases() {
    let backend = Arc::new(Backend::postgres().await);
    let token = backend.grant("f").await;
    let lease = backend
        .locks
        .acquire("g", Duration::from_secs(3600))
        .await
        .unwrap();
    backend.put("f", &token, "hot", "{}").await.unwrap();
    let mut admin = backend.session().await;
    let waiting = "select from pg_stat_activity where wait_event_type = 'Lock'";
    let mut patches = JoinSet::new();
    for n in 0..1500 {
        let store = backend.store.clone();
        let patch = MergePatch::new(format!(r#"{{"n{n}": {n}}}"#).as_bytes(), 1 << 20).unwrap();
        let write = Write {
            change: Change::Merge(patch),
            ..put("f", &token, "hot", "")
        };
        patches.spawn(async move { store.write(write).await });
    }
    let mut most_waiting = 0;
    while patches.len() > 300 {
        lease.renew().await.unwrap();
        most_waiting = most_waiting.max(admin.must(waiting).await);
        while let Some(done) = patches.try_join_next() {
            let done = done.unwrap();
            let is_expected = matches!(
                done,
                Ok(_) | Err(StoreError::Locked | StoreError::Database(DatabaseError::Overloaded))
            );
            assert!(is_expected, "{done:?}");
        }
    }
    // Transactions may have at most half of the pool's 16 connections.
    assert!(
        (1..=8).contains(&most_waiting),
        "{most_waiting} connections waited for the record"
    );
}

/// The next batch has another connection, because nothing of it was sent on the dead one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batch_whose_session_ends_fails_alone() {
    let backend = Backend::postgres().await;
    let token = backend.grant("f").await;
    let store = Arc::new(PostgresStore::new(backend.pool()));
    let mut admin = backend.session().await;
    // Otherwise the write leaves its batch after 50 ms.
    admin
        .must("alter function fencegate.write_record set lock_timeout = 0")
        .await;
    for round in 0..5 {
        let mut held = hold_writes(&backend).await;
        let write = |text: &str| {
            let (store, write) = (store.clone(), put("f", &token, "k", text));
            tokio::spawn(async move { store.write(write).await })
        };
        let first = write("first");
        let waiting = "from pg_locks where locktype = 'relation' and not granted";
        admin.until(&format!("select count(*) > 0 {waiting}")).await;
        let second = write("second");
        assert_eq!(
            admin
                .text(&format!("select count(pg_terminate_backend(pid)) {waiting}"))
                .await,
            "1"
        );
        held.must("commit").await;
        let first = first.await.unwrap();
        assert!(
            matches!(first, Err(StoreError::Database(DatabaseError::OutcomeUnknown(_)))),
            "{first:?}"
        );
        let second = second.await.unwrap();
        assert!(second.is_ok(), "round {round}: {second:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refused_write_affects_no_other_write_of_its_batch() {
    let backend = Backend::postgres().await;
    let (stale, token, other) = (
        backend.grant("f").await,
        backend.grant("f").await,
        backend.grant("g").await,
    );
    let forged: Token = format!("{}-9f86d081884c7d659a2feaa0c55ad015", token.number())
        .parse()
        .unwrap();
    let mut writes = vec![
        (put("f", &stale, "a", "stale"), "stale"),
        (put("f", &token, "a", "good"), "written"),
        (put("f", &stale, "a", "stale again"), "stale"),
        (put("f", &forged, "b", "forged"), "stale"),
        (put("g", &token, "a", "another fence's"), "stale"),
        (put("g", &other, "a", "good"), "written"),
        (
            Write {
                condition: Condition::Present,
                ..put("f", &token, "c", "absent")
            },
            "condition",
        ),
        (
            Write {
                change: Change::Delete,
                ..put("f", &token, "d", "")
            },
            "written",
        ),
        (put("unknown", &token, "a", "never acquired"), "stale"),
    ];
    // Enough that some of both kinds share a batch.
    for i in 0..80 {
        let (token, text, expected) = if i % 2 == 0 {
            (&token, "good", "written")
        } else {
            (&stale, "late", "stale")
        };
        writes.push((put("f", token, &format!("k{i}"), text), expected));
    }
    let (writes, expected): (Vec<_>, Vec<_>) = writes.into_iter().unzip();
    let answers = write_together(&backend, &writes).await;
    for ((write, expected), answer) in writes.iter().zip(expected).zip(answers) {
        let outcome = match &answer {
            Ok(_) => "written",
            Err(StoreError::Refused(_)) => "stale",
            Err(StoreError::Condition { current: None }) => "condition",
            Err(error) => panic!("{error}"),
        };
        assert_eq!(outcome, expected, "{write:?}");
    }
    for (fence, key, text) in [
        ("f", "a", Some("good")),
        ("f", "b", None),
        ("g", "a", Some("good")),
        ("f", "k0", Some("good")),
        ("f", "k1", None),
    ] {
        assert_eq!(backend.text(fence, key).await.as_deref(), text, "{fence} {key}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_that_postgres_rejects_fails_alone() {
    let backend = Backend::postgres().await;
    let token = backend.grant("f").await;
    backend
        .session()
        .await
        .must("alter table fencegate.record add check (value <> 'poison'::bytea)")
        .await;
    let writes: Vec<_> = (0..100)
        .map(|i: i32| {
            let text = if i % 33 == 7 {
                "poison".into()
            } else {
                i.to_string()
            };
            // Several writes go to the last record, and one of them is poison.
            put("f", &token, &format!("k{:02}", i.min(95)), &text)
        })
        .collect();
    for (i, answer) in write_together(&backend, &writes).await.iter().enumerate() {
        assert_eq!(answer.is_err(), i % 33 == 7, "{i}: {answer:?}");
    }
    assert_eq!(backend.text("f", "k95").await.as_deref(), Some("99"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_one_of_several_puts_finds_a_record_absent() {
    let backend = Backend::postgres().await;
    let token = backend.grant("f").await;
    let create = |key, text| Write {
        condition: Condition::Absent,
        ..put("f", &token, key, text)
    };
    let writes = [create("other", "x"), create("k", "first"), create("k", "second")];
    let results = write_together(&backend, &writes).await;
    assert!(
        matches!(
            results[..],
            [Ok(_), Ok(_), Err(StoreError::Condition { current: Some(_) })]
        ),
        "{results:?}"
    );
    assert_eq!(backend.text("f", "k").await.as_deref(), Some("first"));
}

/// Each import has 256 writes in flight, and transactions that wait for a record hold all other connections.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn five_imports_fit_beside_blocked_transactions() {
    let backend = Backend::postgres().await;
    let token = backend.grant("f").await;
    backend.put("f", &token, "locked", "{}").await.unwrap();
    let mut other = backend.session().await;
    other.must("begin; select from fencegate.record for update").await;
    let mut patches = JoinSet::new();
    for _ in 0..20 {
        let patch = Write {
            change: Change::Merge(MergePatch::new(b"{}", 100).unwrap()),
            ..put("f", &token, "locked", "")
        };
        let store = backend.store.clone();
        patches.spawn(async move { store.write(patch).await });
    }
    other
        .until("select count(*) = 8 from pg_locks where not granted")
        .await;
    let writes = Vec::from_iter((0..5 * 256).map(|n| put("f", &token, &n.to_string(), "x")));
    for result in write_all(&backend, &writes).await {
        result.unwrap();
    }
    assert!(patches.try_join_next().is_none());
}

/// A token that was found stale is refused from memory. No token is ever accepted from memory.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stale_token_is_refused_each_time() {
    let backend = Backend::postgres().await;
    let (stale, token) = (backend.grant("f").await, backend.grant("f").await);
    assert!(is_stale(&backend.put("f", &stale, "k", "x").await.unwrap_err()));
    let mut held = hold_writes(&backend).await;
    let again = tokio::time::timeout(Duration::from_secs(10), backend.put("f", &stale, "k", "x"));
    let refused = again
        .await
        .expect("it waits for nothing in the database")
        .unwrap_err();
    assert!(is_stale(&refused), "{refused}");
    let undecided = tokio::time::timeout(Duration::from_millis(300), backend.put("f", &token, "k", "x"));
    assert!(
        undecided.await.is_err(),
        "a token was accepted without the database"
    );
    held.must("commit").await;
    backend.put("f", &token, "k", "good").await.unwrap();
}

/// A trigger holds the write up after the check of its token, and the fence changes hands meanwhile.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handover_waits_for_a_write_that_has_passed_the_check() {
    let backend = Arc::new(Backend::postgres().await);
    let token = backend.grant("f").await;
    backend.put("f", &token, "k", "first").await.unwrap();
    let mut admin = backend.session().await;
    spare_writers_for(&mut admin, "10 s").await;
    admin
        .must(
            "create table go ();
             create function pause() returns trigger language plpgsql as $$ begin
                 while not exists (select from public.go) loop perform pg_sleep(0.01); end loop;
                 return new;
             end $$;
             create trigger pause before update on fencegate.record for each row execute function pause()",
        )
        .await;
    let writing = tokio::spawn({
        let (backend, token) = (backend.clone(), token.clone());
        async move { backend.put("f", &token, "k", "second").await }
    });
    admin
        .until("select count(*) > 0 from pg_stat_activity where wait_event = 'PgSleep'")
        .await;
    let handover = force_release(&backend);
    until_handover_waits(&mut admin).await;
    admin.must("insert into go default values").await;
    handover.await.unwrap();
    assert_eq!(backend.text("f", "k").await.as_deref(), Some("second"));
    writing.await.unwrap().unwrap();
    assert!(is_stale(
        &backend.put("f", &token, "k", "late").await.unwrap_err()
    ));
}

/// The write requires that the record exists, so it would be rejected if the record counted as absent.
#[tokio::test]
async fn batch_skips_a_locked_record() {
    let backend = Backend::postgres().await;
    let mut gateway = backend.session().await;
    let token = gateway.acquire("f").await;
    backend.put("f", &token, "k", "old").await.unwrap();
    let mut other = backend.session().await;
    other.must("begin; select from fencegate.record for update").await;
    let write = "select outcome from fencegate.current_token t, fencegate.write_records(
        '{f}', array[t.number], array[t.holder], '{1}', '{k}', '{true}', '{new}', '{a/b}',
        conditions => '{2}', versions => '{0}', replaced => '{0}', waits => false)";
    assert_eq!(gateway.try_value(write).await, Ok(Some("again".into())));
    other.must("rollback").await;
    assert_eq!(gateway.text(write).await, "written");
}

/// Memory and connections are bounded while a fence's writes cannot go on.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_writes_are_bounded() {
    let backend = Arc::new(Backend::postgres().await);
    let (token, other) = (backend.grant("f").await, backend.grant("g").await);
    let mut next = backend.session().await;
    next.must("begin; select pg_advisory_xact_lock(fencegate.token_lock(holder)) from fencegate.current_token where name = 'f'").await;
    let answered = Arc::new(AtomicUsize::new(0));
    let waiting: Vec<_> = (0..30_000)
        .map(|i| {
            let (backend, token, answered) = (backend.clone(), token.clone(), answered.clone());
            tokio::spawn(async move {
                let answer = backend.put("f", &token, &format!("k{i}"), "x").await;
                answered.fetch_add(1, Ordering::Relaxed);
                answer
            })
        })
        .collect();
    eventually(2 * CONDITION_TIMEOUT, async || {
        backend.put("g", &other, "k", "x").await.unwrap();
        answered.load(Ordering::Relaxed) >= 30_000 - 2 * 8192 - 2 * 512
    })
    .await;
    next.must("rollback").await;
    let mut written = 0;
    for answer in waiting {
        match answer.await.unwrap() {
            Ok(_) => written += 1,
            Err(error) => assert!(error.is_retryable(), "{error}"),
        }
    }
    assert!(written > 0, "{written}");
}

/// A write of the random schedule: its record, its value (none: a delete), and its condition.
type RandomWrite = (u8, Option<u8>, Condition);

/// Applies a write to the model. Returns whether it is written, and whether there was a record before.
fn apply(records: &mut BTreeMap<u8, u8>, &(key, value, condition): &RandomWrite) -> (bool, bool) {
    let existed = records.contains_key(&key);
    let holds = condition.holds(existed.then_some(Version(1)));
    match (holds, value) {
        (false, _) => {}
        (true, Some(value)) => drop(records.insert(key, value)),
        (true, None) => drop(records.remove(&key)),
    }
    (holds, existed)
}

fn write_of((key, value, condition): &RandomWrite, fence: &FenceName, token: TokenDigest) -> Write {
    let change = match value {
        Some(value) => Change::Put(Value {
            bytes: vec![*value],
            content_type: "a/b".into(),
        }),
        None => Change::Delete,
    };
    Write {
        fence: fence.clone(),
        token,
        key: key.to_string().parse().unwrap(),
        change,
        condition: *condition,
    }
}

#[test]
fn batch_does_what_its_writes_do_in_turn() {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap();
    let backend = runtime.block_on(Backend::postgres());
    let counter = std::cell::Cell::new(0);
    let condition = prop_oneof![3 => Just(Condition::Always), 1 => Just(Condition::Absent), 1 => Just(Condition::Present)];
    let step = (0u8..4, proptest::option::weighted(0.7, 0u8..100), condition);
    let config = ProptestConfig {
        cases: 150,
        failure_persistence: None,
        ..ProptestConfig::default()
    };
    proptest!(config, |(steps in proptest::collection::vec(step, 1..40))| {
        counter.set(counter.get() + 1);
        let fence = name(&format!("f{}", counter.get()));
        runtime.block_on(async {
            let token = backend.grant(fence.as_str()).await.digest();
            let writes: Vec<_> = steps.iter().map(|step| write_of(step, &fence, token)).collect();
            let (mut records, mut versions) = (BTreeMap::new(), HashSet::new());
            for (step, answer) in steps.iter().zip(write_all(&backend, &writes).await) {
                let (is_written, existed) = apply(&mut records, step);
                match answer {
                    Ok(written) => {
                        assert!(is_written, "{step:?}");
                        assert_eq!((written.existed, written.version.is_some()), (existed, step.1.is_some()), "{step:?}");
                        assert!(written.version.is_none_or(|version| versions.insert((step.0, version))));
                    }
                    Err(StoreError::Condition { current }) => assert_eq!((is_written, current.is_some()), (false, existed), "{step:?}"),
                    Err(error) => panic!("{step:?}: {error}"),
                }
            }
            for key in 0..4u8 {
                let stored = backend.store.read(&fence, &key.to_string().parse().unwrap()).await.unwrap();
                assert_eq!(stored.map(|record| record.value.bytes[0]), records.get(&key).copied());
            }
        });
    });
}
