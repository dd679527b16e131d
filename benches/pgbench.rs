//! Statements that pgbench repeats, prepared, on a Postgres server with the settings of its package.
//!
//! A fenced transaction calls `enter` in a statement of its own, and a fenced `update` calls it inside the
//! `update`. A protected table has the token on the connection, as under `fencegate run`. The writes of
//! 10,000 rows use one statement. The first page lists 100 fences.

use sqlx::{AssertSqlSafe, Connection, PgConnection};
use testkit::{Postgres, postgres};

/// Acquires and releases a fence.
pub const LEASE_SCRIPT: &str = r"
select fencegate.acquire('lease-' || :client_id, '30 s') as token \gset
select fencegate.release('lease-' || :client_id, :token);
";

/// A table of leases as programs write it by hand. A holder with an expired lease goes on writing.
pub const PLAIN_LEASE_SCRIPT: &str = "
insert into plain_lease values ('lease-' || :client_id, :client_id, now() + interval '30 s')
  on conflict (name) do update set holder = excluded.holder, expires_at = excluded.expires_at
  where plain_lease.expires_at < now();
delete from plain_lease where name = 'lease-' || :client_id and holder = :client_id;
";

pub const TRANSACTION_SCRIPT: &str = r"
\set id random(1, 100000)
begin;
update pgbench_accounts set abalance = abalance + 1 where aid = :id;
commit;
";

pub const FENCED_TRANSACTION_SCRIPT: &str = r"
\set id random(1, 100000)
\set number :client_id + 1
begin;
select fencegate.enter('client-' || :client_id, :number || '-' || :secret);
update pgbench_accounts set abalance = abalance + 1 where aid = :id;
commit;
";

/// Checks the token as programs do by hand: a table has the current one. The row stays locked until the commit.
pub const CHECKED_TRANSACTION_SCRIPT: &str = r"
\set id random(1, 100000)
\set number :client_id + 1
begin;
select from plain_token where name = 'client-' || :client_id and token = :number || '-' || :secret for share;
update pgbench_accounts set abalance = abalance + 1 where aid = :id;
commit;
";

pub const UPDATE_SCRIPT: &str = r"
\set id random(1, 100000)
update pgbench_accounts set abalance = abalance + 1 where aid = :id;
";

pub const FENCED_UPDATE_SCRIPT: &str = r"
\set id random(1, 100000)
\set number :client_id + 1
update pgbench_accounts set abalance = abalance + 1 where aid = :id
  and fencegate.enter('client-' || :client_id, :number || '-' || :secret);
";

/// Needs a connection with the token of `client-0`.
pub const PROTECTED_UPDATE_SCRIPT: &str = r"
\set id random(1, 100000)
update protected_accounts set abalance = abalance + 1 where aid = :id;
";

macro_rules! bulk_update {
    ($table:literal) => {
        concat!(
            "\\set first random(1, 90000)\nupdate ",
            $table,
            " set n = n + 1 where id between :first and :first + 9999;"
        )
    };
}

/// Deletes and inserts the same rows.
macro_rules! bulk_replace {
    ($table:literal) => {
        concat!(
            "\\set first random(1, 90000)\nbegin;\ndelete from ",
            $table,
            " where id between :first and :first + 9999;\ninsert into ",
            $table,
            " select n, 'client-0', 0, repeat('x', 80) from generate_series(:first, :first + 9999) n;\ncommit;"
        )
    };
}

/// The first page, as `GET /v1/fences` reads it.
pub const FENCES_SCRIPT: &str = "
select name, number, held, service, label, granted_at, expires_at - clock_timestamp() as expires_in
  from fencegate.fences where name >= '' and starts_with(name, '') and name > '' order by name limit 100;
";

const CREATE_TABLES: &str = "
create table plain_lease (name text primary key, holder int not null, expires_at timestamptz not null);
create table plain_token (name text primary key, token text not null) with (fillfactor = 50);
create table plain_rows (id int primary key, fence text not null, n int not null, padding text not null) with (fillfactor = 50);
create table protected_rows (like plain_rows including all) with (fillfactor = 50);
create table plain_partitions (like plain_rows including all) partition by range (id);
create table protected_partitions (like plain_rows including all) partition by range (id);
do $$
declare
    prefix text;
begin
    foreach prefix in array array['plain', 'protected'] loop
        for part in 0..3 loop
            execute format('create table %1$s_partition_%2$s partition of %1$s_partitions for values from (%3$s) to (%4$s) with (fillfactor = 50)',
                           prefix, part, part * 30000, (part + 1) * 30000);
        end loop;
        execute format($f$insert into %s_rows select n, 'client-0', 0, repeat('x', 80) from generate_series(1, 100000) n$f$, prefix);
        execute format('insert into %1$s_partitions select * from %1$s_rows', prefix);
    end loop;
end;
$$;
select fencegate.protect('protected_rows', fence_column => 'fence'), fencegate.protect('protected_partitions', fence_column => 'fence');
create table protected_by_one_fence (like plain_rows including all) with (fillfactor = 50);
create table protected_optionally (like plain_rows including all) with (fillfactor = 50);
insert into protected_by_one_fence table plain_rows;
insert into protected_optionally table plain_rows;
select fencegate.protect('protected_by_one_fence', fence => 'client-0'),
       fencegate.protect('protected_optionally', mode => 'optional');
create table protected_accounts (like pgbench_accounts including all) with (fillfactor = 90);
insert into protected_accounts select * from pgbench_accounts;
select fencegate.protect('protected_accounts', fence => 'client-0')";

/// One nonce for all clients: their tokens differ in the number only, because pgbench has no variables for each client.
const CLIENT_TOKENS: &str = "
select fencegate.take('client-' || n, number => n + 1, nonce => '6f1c1e1c-35a0-4b0e-9d0c-0d7c3ad3f7a5')
  from generate_series(0, 15) n";

pub struct Pgbench {
    pub server: Postgres,
    secret: String,
}

impl Pgbench {
    pub async fn start() -> Self {
        let server = Postgres::builder()
            .durable()
            .full_log_segments()
            .set("shared_buffers", "128MB")
            .set("max_connections", 200)
            // The zone of Debian's and Docker's servers.
            .set("timezone", "Etc/UTC")
            .start()
            .await;

        let (_, store) = fencegate_gateway::open(&server.url(), None).await.unwrap();
        store.migrate().await.unwrap();
        // The same free space in each page as fencegate's records have.
        postgres::run(pgbench(&server).args(["--initialize", "--quiet", "--fillfactor=90", "postgres"]));
        let mut connection = PgConnection::connect(&server.url()).await.unwrap();
        for statements in [CREATE_TABLES, "vacuum analyze"] {
            sqlx::raw_sql(statements).execute(&mut connection).await.unwrap();
        }
        let tokens: Vec<String> = sqlx::query_scalar(CLIENT_TOKENS)
            .fetch_all(&mut connection)
            .await
            .unwrap();
        sqlx::query("insert into plain_token select 'client-' || split_part(token, '-', 1)::int - 1, token from unnest($1) token")
            .bind(&tokens)
            .execute(&mut connection)
            .await
            .unwrap();
        let (_, secret) = tokens[0].split_once('-').unwrap();
        Self {
            server,
            secret: secret.to_owned(),
        }
    }

    /// Creates the databases `few_fences` and `many_fences`.
    pub async fn create_fences(&self) {
        let server = &self.server;
        let mut connection = PgConnection::connect(&server.url()).await.unwrap();
        for (database, fences) in [("few_fences", 1_000), ("many_fences", 1_000_000)] {
            sqlx::raw_sql(AssertSqlSafe(format!("create database {database}")))
                .execute(&mut connection)
                .await
                .unwrap();
            let url = server.url_of(database);
            let (_, store) = fencegate_gateway::open(&url, None).await.unwrap();
            store.migrate().await.unwrap();
            let fences = format!(
                "insert into fencegate.current_token (name, number, granted_at) select 'fence-' || n, n, now() from generate_series(1, {fences}) n"
            );
            let mut connection = PgConnection::connect(&url).await.unwrap();
            for statement in [&*fences, "vacuum analyze fencegate.current_token"] {
                sqlx::raw_sql(AssertSqlSafe(statement))
                    .execute(&mut connection)
                    .await
                    .unwrap();
            }
        }
    }

    /// Returns the runs of a script a second. `database` is a name or a URL.
    pub fn rate(&self, database: &str, script: &str, clients: usize, seconds: u64) -> f64 {
        let file = self.server.data().with_file_name("script.sql");
        std::fs::write(&file, script).unwrap();
        let mut command = pgbench(&self.server);
        command.args(["--no-vacuum", "--protocol=prepared", "--jobs=2"]);
        command.args([format!("--client={clients}"), format!("--time={seconds}")]);
        command.arg(format!("--define=secret={}", self.secret));
        if script.contains("protected_") {
            command.env("PGOPTIONS", format!("-c fencegate.token=1-{}", self.secret));
        }
        let report = postgres::run(command.arg("--file").arg(file).arg(database));
        let rate = report
            .lines()
            .find_map(|line| line.strip_prefix("tps = ")?.split(' ').next()?.parse().ok());
        rate.unwrap_or_else(|| panic!("pgbench printed no rate: {report}"))
    }
}

fn pgbench(server: &Postgres) -> std::process::Command {
    let mut command = postgres::command("pgbench");
    command.args([
        "--host=127.0.0.1",
        "--username=postgres",
        &format!("--port={}", server.port()),
    ]);
    command
}
