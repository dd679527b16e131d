//! Random interleavings of holders that acquire, enter, write, roll back to savepoints, die and are replaced.
//!
//! `FENCEGATE_SEED=<number>` runs one schedule again, `FENCEGATE_SCHEDULES=<number>` that many.

use std::{
    ops::Range,
    sync::{Arc, Mutex},
    time::Duration,
};

use fencegate::Token;
use sqlx::{AssertSqlSafe, Executor, PgPool};
use testkit::{Backend, Postgres, Session, random::Random, session::ISOLATION_LEVELS};
use tokio::task::JoinSet;

#[derive(Debug, Clone, Copy)]
enum Step {
    /// Replaces the holder of the fence.
    Take,
    Release,
    Begin(&'static str),
    Enter,
    /// Sets `fencegate.token` by hand, without entering.
    SetToken,
    /// Inserts into both tables, or only into the protected one.
    Write,
    Savepoint,
    RollbackTo,
    Commit,
    Rollback,
    /// The connection breaks.
    Disconnect,
}

/// The steps of one client.
fn script(random: &mut Random) -> Vec<Step> {
    let mut steps = vec![Step::Take];
    for _ in 0..=random.below(2) {
        steps.push(Step::Begin(ISOLATION_LEVELS[random.below(3)]));
        if random.below(3) == 0 {
            steps.extend([Step::Savepoint, Step::Enter, Step::RollbackTo]);
            if random.below(2) == 0 {
                steps.push(Step::SetToken);
            }
        } else {
            steps.push(Step::Enter);
        }
        steps.push(Step::Write);
        if random.below(2) == 0 {
            steps.extend([Step::Savepoint, Step::Write, Step::RollbackTo, Step::Write]);
        }
        steps.push(
            [
                Step::Commit,
                Step::Commit,
                Step::Commit,
                Step::Rollback,
                Step::Disconnect,
            ][random.below(5)],
        );
    }
    if random.below(4) == 0 {
        steps.push(Step::Release);
    }
    steps
}

struct Client {
    session: Session,
    fence: String,
    token: Option<Token>,
    /// Whether it has entered, outside a savepoint: then it also writes to a table that nothing protects.
    has_entered: bool,
    is_in_savepoint: bool,
}

impl Client {
    /// Errors are part of the schedule: the rows that are there in the end decide.
    async fn take_step(&mut self, step: Step, is_last: bool, url: &str) {
        let fence = self.fence.clone();
        let result = match (step, self.token.clone()) {
            (Step::Take, _) => {
                let taken = sqlx::query_scalar("select fencegate.take($1)").bind(&fence);
                let taken: Result<String, _> = taken.fetch_one(&mut self.session.connection).await;
                self.token = taken.ok().map(|token| token.parse().unwrap());
                Ok(0)
            }
            (Step::Begin(isolation), _) => {
                self.has_entered = false;
                self.session
                    .run(&format!("begin isolation level {isolation}"))
                    .await
            }
            (Step::Savepoint, _) => {
                self.is_in_savepoint = true;
                self.session.run("savepoint s").await
            }
            (Step::RollbackTo, _) => {
                self.is_in_savepoint = false;
                self.session.run("rollback to s").await
            }
            (Step::Commit, _) => self.session.run("commit").await,
            (Step::Rollback, _) => self.session.run("rollback").await,
            (Step::Disconnect, _) => Err("disconnected".into()),
            (_, None) => Ok(0),
            (Step::Release, Some(token)) => self
                .session
                .call("release", &fence, &token)
                .await
                .map(usize::from),
            (Step::Enter, Some(token)) => {
                let entered = self.session.enter(&fence, &token).await;
                self.has_entered = entered.is_ok() && !self.is_in_savepoint;
                entered.map(usize::from)
            }
            (Step::SetToken, Some(token)) => {
                self.session
                    .run(&format!(
                        "select set_config('fencegate.token', '{}', true)",
                        token.expose()
                    ))
                    .await
            }
            (Step::Write, Some(token)) => {
                let values = format!("values ('{fence}', {})", token.number());
                if self.has_entered {
                    let _ = self.session.run(&format!("insert into open {values}")).await;
                }
                self.session.run(&format!("insert into guarded {values}")).await
            }
        };
        // A handover may have ended the session. An open transaction belongs to this schedule only.
        let is_alive = match is_last {
            true => self.session.run("rollback").await.is_ok(),
            false => self
                .session
                .run("")
                .await
                .is_ok_and(|_| result != Err("disconnected".into())),
        };
        if !is_alive {
            self.has_entered = false;
            self.session = Session::open(url).await;
        }
    }
}

/// Runs one schedule on new fences: two to four clients of two fences, each step by a random client
/// that does not wait.
async fn run_schedule(seed: u64, url: &str, sessions: &mut Vec<Session>) {
    let mut random = Random::new(seed);
    let mut idle: Vec<(Client, Vec<Step>)> = Vec::new();
    for _ in 0..2 + random.below(3) {
        let session = match sessions.pop() {
            Some(session) => session,
            None => Session::open(url).await,
        };
        let fence = format!("{seed}:{}", random.below(2));
        let client = Client {
            session,
            fence,
            token: None,
            has_entered: false,
            is_in_savepoint: false,
        };
        let mut steps = script(&mut random);
        steps.reverse();
        idle.push((client, steps));
    }
    let mut busy = JoinSet::new();
    while !idle.is_empty() || !busy.is_empty() {
        while let Some(done) = busy.try_join_next() {
            idle.push(done.unwrap());
        }
        if idle.is_empty() {
            idle.push(busy.join_next().await.unwrap().unwrap());
        }
        // The client of the last step comes last here, and goes on more often than not. So others find it in
        // the middle of its work.
        let next = match random.below(3) {
            0 => random.below(idle.len()),
            _ => idle.len() - 1,
        };
        let (mut client, mut steps) = idle.swap_remove(next);
        let Some(step) = steps.pop() else {
            sessions.push(client.session);
            continue;
        };
        let url = url.to_owned();
        busy.spawn(async move {
            client.take_step(step, steps.is_empty(), &url).await;
            (client, steps)
        });
        // Most steps end at once. One that waits for another client lets the others go on.
        if let Ok(done) = tokio::time::timeout(Duration::from_millis(4), busy.join_next()).await {
            idle.push(done.unwrap().unwrap());
        }
    }
}

/// Runs schedules, and returns those that broke the rule: in the order of the commits, the numbers of a fence
/// went down.
async fn find_violations(seeds: Range<u64>, pool: &PgPool, server: &Postgres) -> Vec<i64> {
    pool.execute(
        "drop table if exists guarded, open; create table open (fence text, number bigint);
         create table guarded (fence text, number bigint); select fencegate.protect('guarded', fence_column => 'fence')",
    )
    .await
    .unwrap();
    let (mut running, left) = (JoinSet::new(), Arc::new(Mutex::new(seeds)));
    for _ in 0..6 {
        let (url, left) = (server.url(), left.clone());
        running.spawn(async move {
            let mut sessions = Vec::new();
            loop {
                let Some(seed) = left.lock().unwrap().next() else {
                    return;
                };
                tokio::time::timeout(Duration::from_secs(60), run_schedule(seed, &url, &mut sessions))
                    .await
                    .unwrap_or_else(|_| panic!("a schedule does not end: FENCEGATE_SEED={seed}"));
            }
        });
    }
    while let Some(done) = running.join_next().await {
        done.unwrap();
    }
    sqlx::query_scalar(
        "select distinct split_part(fence, ':', 1)::bigint from (
             select fence, number, lag(number) over (partition by fence order by pg_xact_commit_timestamp(xmin), number) as before
               from (select *, xmin from guarded union all select *, xmin from open) written) written
          where before > number",
    )
    .fetch_all(pool)
    .await
    .unwrap()
}

fn number(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    Some(
        text.parse()
            .unwrap_or_else(|_| panic!("{variable} is a number, not {text:?}")),
    )
}

async fn backend() -> Backend {
    Backend::on(
        Postgres::builder()
            .set("track_commit_timestamp", "on")
            .start()
            .await,
    )
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn numbers_never_go_down() {
    let (backend, pool) = {
        let backend = backend().await;
        let pool = backend.pool();
        (backend, pool)
    };
    let seeds = match number("FENCEGATE_SEED") {
        Some(seed) => seed..seed + 1,
        None => {
            let first = u64::from(getrandom::u32().unwrap());
            first..first + number("FENCEGATE_SCHEDULES").unwrap_or(500)
        }
    };
    println!("schedules {seeds:?}");
    let violations = find_violations(seeds, &pool, backend.postgres.as_ref().unwrap()).await;
    assert!(
        violations.is_empty(),
        "run one again with FENCEGATE_SEED= one of {violations:?}"
    );
    let written: i64 = sqlx::query_scalar("select count(*) from guarded")
        .fetch_one(&pool)
        .await
        .unwrap();
    println!("{written} writes");
    assert!(written > 0, "nothing was written");
}

/// The control: without the advisory lock, the schedules find a violation.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn schedules_find_a_missing_lock() {
    let backend = backend().await;
    let pool = backend.pool();
    let function: String = sqlx::query_scalar("select pg_get_functiondef('fencegate.admits'::regproc)")
        .fetch_one(&pool)
        .await
        .unwrap();
    let broken = function
        .replace("pg_advisory_xact_lock_shared(", "abs(")
        .replace(" for key share", "");
    assert_ne!(function, broken);
    pool.execute(AssertSqlSafe(broken)).await.unwrap();
    for first in (0..12_000).step_by(200) {
        if !find_violations(first..first + 200, &pool, backend.postgres.as_ref().unwrap())
            .await
            .is_empty()
        {
            return;
        }
    }
    panic!("12,000 schedules found no violation");
}
