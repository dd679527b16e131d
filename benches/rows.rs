//! The requests of our clients for the table of `deploy/production`, and the same work in SQL on a copy that
//! is not protected. A client sends an idempotency key with each write, and its token with each read.
//!
//! The table has 100,000 rows of 50 tenants. The rates count requests, and the filter of a list matches half
//! of the rows. The other side does the work of each request in one statement.
//!
//! The manual's cost of a large column is an estimate from Postgres' processor time for 200 requests. Such a
//! column costs time because the version is a hash of the whole row.

use std::time::Duration;

use sqlx::{AssertSqlSafe, PgPool};
use testkit::{Postgres, Process, gateway::Program};

use crate::{
    delay::start_relay,
    http::{serve, wrk},
    pgbench::Pgbench,
};

const CREATE_TABLES: &str = concat!(
    "create role fencegate_gateway login;",
    include_str!("../deploy/production/tables.sql"),
    include_str!("rows.sql")
);
const TABLES: &str = "payment,plain_payment:fence-column=tenant,referred_payment,audited_payment";

const ACQUIRE_FENCES: &str = "select fencegate.acquire('t' || n, '1 day') from generate_series(0, 49) n";

/// Gives each of the 50 tenants the references 1000 to 2999. Half of the amounts are zero. The name of
/// another table can replace `payment`.
const FILL_TABLES: &str = "
select fencegate.lift_protection('payment');
truncate payment, plain_payment, audit cascade;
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
    /// A foreign key with cascades refers to the table.
    CascadePatch,
    AuditedPatch,
    /// The table has row security. The SQL sets its tenant in a transaction.
    SecuredPatch,
    SecuredGet,
    /// Replaces a row.
    Put,
    Insert,
    InsertMany,
    Get,
    List,
    FilteredList,
}

impl Call {
    /// Returns the protected table. Its twin's name begins with `plain_`.
    fn table(self) -> &'static str {
        match self {
            Self::CascadePatch => "referred_payment",
            Self::AuditedPatch => "audited_payment",
            Self::SecuredPatch | Self::SecuredGet => "secured_payment",
            _ => "payment",
        }
    }

    fn has_row_security(self) -> bool {
        matches!(self, Self::SecuredPatch | Self::SecuredGet)
    }

    fn path(self, tenant: usize, reference: u32) -> String {
        let key = format!("t{tenant}/{reference}");
        let rest = match self {
            Self::BarePatch => format!("plain_payment/{key}"),
            Self::Insert | Self::InsertMany => "payment".into(),
            Self::List => format!("payment?after={key}"),
            Self::FilteredList => format!("payment?amount=gt.0&after={key}"),
            _ => format!("{}/{key}", self.table()),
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
        let table = self.table();
        let statement = match self {
            Self::Insert => "insert into plain_payment values ('t' || :t, :unique || '-0', 17)".into(),
            Self::InsertMany => format!(
                "insert into plain_payment select 't' || :t, :unique || reference, amount
                   from json_populate_recordset(null::plain_payment, '[{}]')",
                new_rows("", 1000)
            ),
            Self::Get | Self::SecuredGet => format!("select to_json(p) from plain_{table} p where {is_row}"),
            Self::List => list(""),
            Self::FilteredList => list("and amount > 0"),
            _ => format!("update plain_{table} set amount = 17 where {is_row}"),
        };
        if self.has_row_security() {
            format!("begin;\nselect set_config('app.tenant', 't' || :t, true);\n{statement};\ncommit")
        } else {
            statement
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
    async fn start(port: u16, role: &str, tables: &str) -> Self {
        let store = format!("postgres://{role}@127.0.0.1:{port}/postgres");
        let program = Program::new();
        let (process, gateway) = serve(
            &program,
            &["--store", &store, "--table", tables, "--fence-setting=app.tenant"],
        )
        .await;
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
    secured: Route,
}

impl Payments {
    pub async fn start(server: &Postgres) -> Self {
        let pool = PgPool::connect(&server.url()).await.unwrap();
        sqlx::raw_sql(CREATE_TABLES).execute(&pool).await.unwrap();
        Self {
            tokens: sqlx::query_scalar(ACQUIRE_FENCES).fetch_all(&pool).await.unwrap(),
            near: Route::start(server.port(), "postgres", TABLES).await,
            secured: Route::start(server.port(), "fencegate_gateway", "secured_payment").await,
            distant: Route::start(
                start_relay(server.port(), Duration::from_millis(1)),
                "postgres",
                TABLES,
            )
            .await,
            pool,
        }
    }

    /// Undoes the writes of the last measurement, and returns the route of the next one.
    async fn prepare(&self, call: Call) -> &Route {
        let fill = FILL_TABLES.replace("payment", call.table());
        sqlx::raw_sql(AssertSqlSafe(fill))
            .execute(&self.pool)
            .await
            .unwrap();
        if call == Call::DistantPatch {
            &self.distant
        } else if call.has_row_security() {
            &self.secured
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
            Call::Patch
            | Call::DistantPatch
            | Call::CascadePatch
            | Call::AuditedPatch
            | Call::SecuredPatch => send(&["PATCH", r#"{"amount":17}"#, UNIQUE]),
            Call::Put => send(&["PUT", r#"{"amount":17}"#, UNIQUE]),
            Call::Insert => send(&["POST", &new_rows(UNIQUE, 1), UNIQUE]),
            Call::InsertMany => send(&["POST", &format!("[{}]", new_rows(UNIQUE, 1000)), UNIQUE]),
            Call::Get | Call::SecuredGet | Call::List | Call::FilteredList => send(&["GET", ""]),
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
