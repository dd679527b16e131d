//! One client's `patch` where the busy benchmarks do not look: after a pause, and on a table with a partition
//! for each day. The same `update` in SQL writes to a copy that is not protected.

use std::time::{Duration, Instant};

use sqlx::{AssertSqlSafe, PgPool, postgres::PgPoolOptions};
use testkit::{
    Postgres, Process,
    gateway::{HttpClient, Program},
};
use uuid::Uuid;

use crate::http::serve;

/// Creates the tables, each with 100 sensors and 365 days.
const CREATE_TABLES: &str = "
create table reading (sensor int, at timestamptz, amount int, primary key (sensor, at));
create table plain_reading (like reading including all);
create table daily_reading (like reading including all) partition by range (at);
create table plain_daily_reading (like reading including all) partition by range (at);
do $$
declare
    parent text;
    day date;
begin
    foreach parent in array array['daily_reading', 'plain_daily_reading'] loop
        for day in select date '2026-01-01' + n from generate_series(0, 364) n loop
            execute format('create table %I partition of %I for values from (%L) to (%L)',
                           parent || day, parent, day || 'Z', day + 1 || 'Z');
        end loop;
    end loop;
end;
$$;
insert into reading select sensor, timestamptz '2026-01-01Z' + n * interval '24 h', 0
  from generate_series(0, 99) sensor, generate_series(0, 364) n;
insert into plain_reading table reading;
insert into daily_reading table reading;
insert into plain_daily_reading table reading;
select fencegate.protect('reading', fence => 'a'), fencegate.protect('daily_reading', fence => 'a');";

/// Longer than a gateway caches the definition of a table.
const PAUSE: Duration = Duration::from_millis(1100);

/// Postgres plans the first executions of a prepared statement anew.
const WARM_UP_SECONDS: u64 = 7;

#[derive(Clone, Copy)]
pub enum Patch {
    AfterPause,
    Partitioned,
}

impl Patch {
    fn table(self) -> &'static str {
        match self {
            Self::AfterPause => "reading",
            Self::Partitioned => "daily_reading",
        }
    }

    /// Calls `write` with a sensor and a time, again and again. Returns the writes a second, without the
    /// pauses.
    async fn rate(self, seconds: u64, write: impl AsyncFn(i32, String)) -> f64 {
        let end = Instant::now() + Duration::from_secs(seconds);
        let mut writes = 0;
        let mut busy = Duration::ZERO;
        while Instant::now() < end {
            if let Self::AfterPause = self {
                tokio::time::sleep(PAUSE).await;
            }
            let started = Instant::now();
            write(writes % 100, format!("2026-01-{:02}T00:00:00Z", 1 + writes % 31)).await;
            busy += started.elapsed();
            writes += 1;
        }
        f64::from(writes) / busy.as_secs_f64()
    }
}

/// A gateway with a database of its own, so that the partitions do not affect other benchmarks.
pub struct Readings {
    pool: PgPool,
    client: HttpClient,
    token: String,
    _process: Process,
    _program: Program,
}

impl Readings {
    pub async fn start(server: &Postgres) -> Self {
        let url = server.create_database().await;
        let (_, store) = fencegate_gateway::open(&url, None).await.unwrap();
        store.migrate().await.unwrap();
        let options = PgPoolOptions::new().max_connections(1).test_before_acquire(false);
        let pool = options.connect(&url).await.unwrap();
        for statements in [CREATE_TABLES, "vacuum analyze"] {
            sqlx::raw_sql(statements).execute(&pool).await.unwrap();
        }
        let program = Program::new();
        let (process, gateway) =
            serve(&program, &["--store", &url, "--table", "reading,daily_reading"]).await;
        let client = HttpClient::new(gateway.rsplit(':').next().unwrap().parse().unwrap());
        let readings = Self {
            pool,
            token: client.acquire_for("a", "1d").await,
            client,
            _process: process,
            _program: program,
        };
        tokio::join!(
            readings.http_rate(Patch::AfterPause, WARM_UP_SECONDS),
            readings.sql_rate(Patch::AfterPause, WARM_UP_SECONDS)
        );
        readings
    }

    pub async fn http_rate(&self, patch: Patch, seconds: u64) -> f64 {
        let write = async |sensor, at| {
            let path = format!("/v1/fences/a/tables/{}/{sensor}/{at}", patch.table());
            let request = self.client.request("PATCH", &path).token(&self.token);
            let request = request.header("idempotency-key", Uuid::new_v4().to_string());
            let response = request.body(r#"{"amount":17}"#).open().await;
            response.error_for_status().unwrap().bytes().await.unwrap();
        };
        patch.rate(seconds, write).await
    }

    pub async fn sql_rate(&self, patch: Patch, seconds: u64) -> f64 {
        let table = patch.table();
        let update =
            format!("update plain_{table} set amount = 17 where sensor = $1 and at = $2::timestamptz");
        let write = async |sensor, at| {
            let update = sqlx::query(AssertSqlSafe(&*update)).bind(sensor).bind(at);
            assert_eq!(update.execute(&self.pool).await.unwrap().rows_affected(), 1);
        };
        patch.rate(seconds, write).await
    }
}
