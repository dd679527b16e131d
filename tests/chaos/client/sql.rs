//! Access in SQL: a transaction calls `fencegate.enter` and writes, or only writes if the workload uses no fencing.
//! In optional mode, it only sets its tokens, as `fencegate run` does for an unchanged program.

use sqlx::{AssertSqlSafe, Connection, PgConnection};

use super::{
    Client, HeldLeases, Interface, LeaseAbandoned, OPTIONAL_TABLE, REQUEST_TIMEOUT, ROWS_TABLE,
    TIMEOUT_ERROR, rust, with_timeout,
};
use crate::history::{Input, Output, RecordId, RecordValue, RecordWrite, TokenNumber};

/// An open transaction.
enum OpenTransaction {
    Rust(rust::LeaseTransaction),
    Sql(PgConnection),
}

impl Client {
    pub(super) async fn read_in_sql(
        &mut self,
        leases: &HeldLeases,
        record: &RecordId,
    ) -> Result<Option<RecordValue>, String> {
        let mut connection = self.begin_in_sql(leases).await?;
        let value = with_timeout(read_record(&mut connection, self.workload.table(), record)).await?;
        let rollback = sqlx::query("rollback").execute(&mut connection);
        if with_timeout(rollback).await.is_ok() {
            self.connection = Some(connection);
        }
        Ok(value)
    }

    pub(super) async fn write_in_sql(&mut self, leases: &HeldLeases, writes: &[RecordWrite]) -> Output {
        match self.begin_in_sql(leases).await {
            Ok(connection) => self.write_and_commit(connection, leases, writes).await,
            Err(error) => Output::Refused(error),
        }
    }

    /// Reads, computes and writes in one transaction.
    pub(super) async fn update_in_transaction(
        &mut self,
        leases: &HeldLeases,
        records: Vec<RecordId>,
    ) -> Result<(), LeaseAbandoned> {
        let transaction = match self.interface == Interface::Rust && self.workload.is_fenced {
            true => self.begin(leases).await.map(OpenTransaction::Rust),
            false => self.begin_in_sql(leases).await.map(OpenTransaction::Sql),
        };
        let mut transaction = transaction.map_err(|_| LeaseAbandoned)?;
        let mut values = Vec::new();
        for record in &records {
            let operation = self.log_call(Input::Read(record.clone()));
            let connection: &mut PgConnection = match &mut transaction {
                OpenTransaction::Rust(transaction) => transaction,
                OpenTransaction::Sql(connection) => connection,
            };
            let result = with_timeout(read_record(connection, self.workload.table(), record)).await;
            values.push(self.log_read_return(operation, result)?);
        }
        self.simulate_computation(leases).await?;
        let operation = self.next_operation();
        let writes = self.compute_writes(records, values, operation);
        self.log_write_call(leases, operation, &writes);
        let output = match transaction {
            OpenTransaction::Rust(transaction) => {
                rust::write_and_commit(transaction, self.workload.table(), leases, &writes).await
            }
            OpenTransaction::Sql(connection) => self.write_and_commit(connection, leases, &writes).await,
        };
        self.log_return(operation, output)
    }

    /// Begins a transaction, and enters every fence unless the workload uses no fencing.
    async fn begin_in_sql(&mut self, leases: &HeldLeases) -> Result<PgConnection, String> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => with_timeout(PgConnection::connect(&self.process.config.store_url)).await?,
        };
        with_timeout(sqlx::query("begin").execute(&mut connection)).await?;
        if self.workload.is_fenced && self.workload.is_optional {
            let tokens: Vec<_> = leases.tokens().iter().map(|(_, token)| token.expose()).collect();
            let set = sqlx::query("select set_config('fencegate.token', $1, true)").bind(tokens.join(" "));
            with_timeout(set.execute(&mut connection)).await?;
        } else if self.workload.is_fenced {
            for (fence, token) in leases.tokens() {
                let enter = sqlx::query("select fencegate.enter($1, $2)")
                    .bind(fence.to_string())
                    .bind(token.expose());
                with_timeout(enter.execute(&mut connection)).await?;
            }
        }
        Ok(connection)
    }

    async fn write_and_commit(
        &mut self,
        mut connection: PgConnection,
        leases: &HeldLeases,
        writes: &[RecordWrite],
    ) -> Output {
        for write in writes {
            let is_fenced = self.workload.is_fenced;
            let token = is_fenced.then(|| leases.token(&write.record.fence).number());
            // No COMMIT was sent, so closing the connection rolls back.
            if let Err(error) =
                with_timeout(write_record(&mut connection, self.workload.table(), write, token)).await
            {
                return Output::Refused(error);
            }
        }
        match tokio::time::timeout(REQUEST_TIMEOUT, sqlx::query("commit").execute(&mut connection)).await {
            Ok(Ok(_)) => {
                self.connection = Some(connection);
                Output::Done
            }
            Ok(Err(error)) => Output::Unknown(error.to_string()),
            Err(_) => Output::Unknown(TIMEOUT_ERROR.into()),
        }
    }
}

pub(super) async fn read_record(
    connection: &mut PgConnection,
    table: &str,
    record: &RecordId,
) -> sqlx::Result<Option<RecordValue>> {
    let statement = format!("select value from {table} where fence = $1 and key = $2");
    let value: Option<Vec<u8>> = sqlx::query_scalar(AssertSqlSafe(statement))
        .bind(&record.fence)
        .bind(&record.key)
        .fetch_optional(connection)
        .await?;
    Ok(value.map(|bytes| serde_json::from_slice(&bytes).unwrap()))
}

/// Writes in the same way as the gateway, or without a token if the workload uses no fencing.
pub(super) async fn write_record(
    connection: &mut PgConnection,
    table: &str,
    write: &RecordWrite,
    token: Option<TokenNumber>,
) -> sqlx::Result<()> {
    let statement = match token {
        Some(_) if [ROWS_TABLE, OPTIONAL_TABLE].contains(&table) => format!(
            "insert into {table} (fence, key, value, token) values ($1, $2, $3, $4)
             on conflict (fence, key) do update set value = excluded.value, token = excluded.token"
        ),
        Some(_) => "insert into fencegate.record as r (fence, key, value, content_type, version, token)
             values ($1, $2, $3, 'application/json', fencegate.new_version(), $4)
             on conflict (fence, key) do update set value = excluded.value, token = excluded.token,
                 version = greatest(excluded.version, r.version + 1), updated_at = clock_timestamp()"
            .to_owned(),
        None => format!(
            "insert into {table} (fence, key, value) values ($1, $2, $3)
             on conflict (fence, key) do update set value = excluded.value"
        ),
    };
    let mut query = sqlx::query(AssertSqlSafe(statement))
        .bind(&write.record.fence)
        .bind(&write.record.key)
        .bind(serde_json::to_vec(&write.value).unwrap());
    if let Some(number) = token {
        query = query.bind(number);
    }
    query.execute(connection).await.map(drop)
}
