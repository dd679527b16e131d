//! Access through `fencegate::Lease` and its transactions.

use fencegate::{AcquireOptions, Error, FencedTransaction};
use sqlx::{Postgres, Transaction};

use super::{
    Client, HeldLeases, LeaseAbandoned, REQUEST_TIMEOUT, TIMEOUT_ERROR, sql::read_record, sql::write_record,
    with_timeout,
};
use crate::history::{Input, Output, RecordId, RecordValue, RecordWrite};

pub(super) type LeaseTransaction = FencedTransaction<Transaction<'static, Postgres>>;

impl Client {
    pub(super) async fn acquire_in_rust(&mut self, fences: &[String]) -> Result<HeldLeases, LeaseAbandoned> {
        let operation = self.log_call(Input::Acquire(fences.to_vec()));
        let options = self.acquire_options();
        let locks = match self.workload.has_two_services {
            true => &self.process.postgres_locks,
            false => &self.process.locks,
        };
        let result = match fences {
            [fence] => with_timeout(locks.acquire_with(fence.as_str(), options))
                .await
                .map(HeldLeases::Rust),
            fences => {
                let names = fences.iter().map(String::as_str);
                with_timeout(locks.acquire_many(names, options))
                    .await
                    .map(HeldLeases::RustGroup)
            }
        };
        let output = match &result {
            Ok(leases) => Output::Acquired(leases.token_numbers()),
            Err(error) => Output::Unknown(error.clone()),
        };
        self.log_return(operation, output)?;
        Ok(result.unwrap())
    }

    pub(super) fn acquire_options(&self) -> AcquireOptions {
        AcquireOptions {
            ttl: self.process.config.ttl,
            wait: REQUEST_TIMEOUT / 2,
            ..AcquireOptions::default()
        }
    }

    pub(super) async fn release_in_rust(&mut self, leases: HeldLeases) {
        let operation = self.log_call(Input::Release(leases.token_numbers()));
        let result = match leases {
            HeldLeases::Rust(lease) => with_timeout(lease.release()).await,
            HeldLeases::RustGroup(leases) => with_timeout(leases.release()).await,
            HeldLeases::Http(_) => unreachable!(),
        };
        let _ = self.log_return(operation, result.map_or_else(Output::Unknown, |()| Output::Done));
    }

    pub(super) async fn begin(&self, leases: &HeldLeases) -> Result<LeaseTransaction, String> {
        match leases {
            HeldLeases::Rust(lease) => with_timeout(lease.begin(&self.process.pool)).await,
            HeldLeases::RustGroup(leases) => with_timeout(leases.begin(&self.process.pool)).await,
            HeldLeases::Http(_) => unreachable!(),
        }
    }

    pub(super) async fn read_in_rust(
        &mut self,
        leases: &HeldLeases,
        record: &RecordId,
    ) -> Result<Option<RecordValue>, String> {
        let mut transaction = self.begin(leases).await?;
        let value = with_timeout(read_record(&mut transaction, self.workload.table(), record)).await?;
        let _ = with_timeout(transaction.rollback()).await;
        Ok(value)
    }

    pub(super) async fn write_in_rust(&mut self, leases: &HeldLeases, writes: &[RecordWrite]) -> Output {
        match self.begin(leases).await {
            Ok(transaction) => write_and_commit(transaction, self.workload.table(), leases, writes).await,
            Err(error) => Output::Refused(error),
        }
    }
}

pub(super) async fn write_and_commit(
    mut transaction: LeaseTransaction,
    table: &str,
    leases: &HeldLeases,
    writes: &[RecordWrite],
) -> Output {
    for write in writes {
        let token = Some(leases.token(&write.record.fence).number());
        if let Err(error) = with_timeout(write_record(&mut transaction, table, write, token)).await {
            return Output::Refused(error);
        }
    }
    match tokio::time::timeout(REQUEST_TIMEOUT, transaction.commit()).await {
        Ok(Ok(())) => Output::Done,
        Ok(Err(error @ Error::LeaseLost)) => Output::Refused(error.to_string()),
        Ok(Err(error)) => Output::Unknown(error.to_string()),
        Err(_) => Output::Unknown(TIMEOUT_ERROR.into()),
    }
}
