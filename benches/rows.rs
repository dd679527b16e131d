//! The requests of our clients for the table of `deploy/production`, and the same work in SQL on a copy that
//! is not protected. A client sends an idempotency key with each write, and its token with each read.
//!
//! The table has 100,000 rows of 50 tenants. The rates count requests, and the filter of a list matches half
//! of the rows. The other side does the work of each request in one statement.
//!
//! The manual's costs of hash partitions and of a large column are estimates from Postgres' processor time
//! for 200 requests. With those partitions, Postgres plans each `PATCH` again. A large column costs time
//! because the version is a hash of the whole row.

use std::time::Duration;

use sqlx::PgPool;
use testkit::{Postgres, Process, gateway::Program};

use crate::{
    delay::start_relay,
    http::{serve, wrk},
    pgbench::Pgbench,
};

const CREATE_TABLES: &str = concat!(
    "create role fencegate_gateway;",
    include_str!("../deploy/production/tables.sql"),
    "create table plain_payment (like payment including all)"
);
const TABLES: &str = "payment,plain_payment:fence-column=tenant";

const ACQUIRE_FENCES: &str = "select fencegate.acquire('t' || n, '1 day') from generate_series(0, 49) n";

/// Gives each of the 50 tenants the references 1000 to 2999. Half of the amounts are zero.
const FILL_TABLES: &str = "
select fencegate.lift_protection('payment');
truncate payment, plain_payment;
insert into payment select 't' || t, n, n % 2 from generate_series(0, 49) t, generate_series(1000, 2999) n;
insert into plain_payment table payment;
analyze payment, plain_payment";

/// A full page follows each of these references.
const VARIABLES: &str = r"
\set t random(0, 49)
\set reference random(1000, 2799)
\set unique random(1, 9000000000000000)
";

/// `write.lua` replaces it in each request.
const UNIQUE: &str = "<a-unique-value>";

#[derive(Clone, Copy, PartialEq)]
pub enum Call {
    /// Without a key, on the table that is not protected.
    BarePatch,
    Patch,
    /// With 1 ms more for each round trip to Postgres.
    DistantPatch,
    /// Replaces a row.
    Put,
    Insert,
    InsertMany,
    Get,
    List,
    FilteredList,
}

impl Call {
    fn path(self, tenant: usize, reference: u32) -> String {
        let key = format!("t{tenant}/{reference}");
        let rest = match self {
            Self::BarePatch => format!("plain_payment/{key}"),
            Self::Patch | Self::DistantPatch | Self::Put | Self::Get => format!("payment/{key}"),
            Self::Insert | Self::InsertMany => "payment".into(),
            Self::List => format!("payment?after={key}"),
            Self::FilteredList => format!("payment?amount=gt.0&after={key}"),
        };
        format!("/v1/fences/t{tenant}/tables/{rest}")
    }

    fn is_insert(self) -> bool {
        matches!(self, Self::Insert | Self::InsertMany)
    }

    fn sql(self) -> String {
        let is_row = "tenant = 't' || :t and reference = :reference";
        let list = |filter| {
            format!(
                "select json_agg(p) from (select * from plain_payment
                  where tenant = 't' || :t and reference > :reference {filter}
                  order by reference limit 100) p"
            )
        };
        match self {
            Self::BarePatch | Self::Patch | Self::DistantPatch | Self::Put => {
                format!("update plain_payment set amount = 17 where {is_row}")
            }
            Self::Insert => "insert into plain_payment values ('t' || :t, :unique || '-0', 17)".into(),
            Self::InsertMany => format!(
                "insert into plain_payment select 't' || :t, :unique || reference, amount
                   from json_populate_recordset(null::plain_payment, '[{}]')",
                new_rows("", 1000)
            ),
            Self::Get => format!("select to_json(p) from plain_payment p where {is_row}"),
            Self::List => list(""),
            Self::FilteredList => list("and amount > 0"),
        }
    }
}

/// Returns JSON objects, separated by commas.
fn new_rows(prefix: &str, count: usize) -> String {
    let rows = (0..count).map(|n| format!(r#"{{"reference": "{prefix}-{n}", "amount": 17}}"#));
    rows.collect::<Vec<_>>().join(",")
}

/// A gateway, and the URL by which it reaches Postgres.
struct Route {
    store: String,
    gateway: String,
    _process: Process,
    program: Program,
}

impl Route {
    async fn start(port: u16) -> Self {
        let store = format!("postgres://postgres@127.0.0.1:{port}/postgres");
        let program = Program::new();
        let (process, gateway) = serve(&program, &["--store", &store, "--table", TABLES]).await;
        Self {
            store,
            gateway,
            _process: process,
            program,
        }
    }
}

pub struct Payments {
    pool: PgPool,
    tokens: Vec<String>,
    near: Route,
    distant: Route,
}

impl Payments {
    pub async fn start(server: &Postgres) -> Self {
        let pool = PgPool::connect(&server.url()).await.unwrap();
        sqlx::raw_sql(CREATE_TABLES).execute(&pool).await.unwrap();
        Self {
            tokens: sqlx::query_scalar(ACQUIRE_FENCES).fetch_all(&pool).await.unwrap(),
            near: Route::start(server.port()).await,
            distant: Route::start(start_relay(server.port(), Duration::from_millis(1))).await,
            pool,
        }
    }

    /// Undoes the writes of the last measurement, and returns the route of the next one.
    async fn prepare(&self, call: Call) -> &Route {
        sqlx::raw_sql(FILL_TABLES).execute(&self.pool).await.unwrap();
        if call == Call::DistantPatch {
            &self.distant
        } else {
            &self.near
        }
    }

    /// Returns the requests a second.
    pub async fn http_rate(&self, call: Call, connections: usize, seconds: u64) -> f64 {
        let route = self.prepare(call).await;
        let references = if call.is_insert() { 0..1 } else { 1000..2800 };
        let mut lines = String::new();
        for reference in references {
            for (tenant, token) in self.tokens.iter().enumerate() {
                lines += &format!("{} {token}\n", call.path(tenant, reference));
            }
        }
        let targets = route.program.folder.path().join("targets");
        std::fs::write(&targets, lines).unwrap();
        let send = |request: &[&str]| wrk(&route.gateway, &targets, request, connections, seconds);
        match call {
            Call::BarePatch => send(&["PATCH", r#"{"amount":17}"#]),
            Call::Patch | Call::DistantPatch => send(&["PATCH", r#"{"amount":17}"#, UNIQUE]),
            Call::Put => send(&["PUT", r#"{"amount":17}"#, UNIQUE]),
            Call::Insert => send(&["POST", &new_rows(UNIQUE, 1), UNIQUE]),
            Call::InsertMany => send(&["POST", &format!("[{}]", new_rows(UNIQUE, 1000)), UNIQUE]),
            Call::Get | Call::List | Call::FilteredList => send(&["GET", ""]),
        }
    }

    /// Returns the statements a second.
    pub async fn sql_rate(&self, pgbench: &Pgbench, call: Call, clients: usize, seconds: u64) -> f64 {
        let route = self.prepare(call).await;
        pgbench.rate(
            &route.store,
            &format!("{VARIABLES}{};", call.sql()),
            clients,
            seconds,
        )
    }
}
