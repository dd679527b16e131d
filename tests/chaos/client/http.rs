//! Access over HTTP, through both gateways.

use fencegate::{
    FenceName, Nonce, RecordKey,
    client::{Client as GatewayClient, ClientError, TransactionRequest, WriteOptions},
};
use fencegate_gateway::store::{Condition, Value};
use futures::FutureExt;

use super::{
    Client, HeldLeases, HttpLease, LeaseAbandoned, REQUEST_TIMEOUT, TIMEOUT_ERROR, rows, with_timeout,
};
use crate::history::{Input, Output, RecordId, RecordValue, RecordWrite};

impl Client {
    pub(super) async fn acquire_over_http(&mut self, fence: &str) -> Result<HttpLease, LeaseAbandoned> {
        let name: FenceName = fence.parse().unwrap();
        let operation = self.log_call(Input::Acquire(vec![fence.into()]));
        let options = self.acquire_options();
        let gateway = &self.process.gateways[self.lease_gateway];
        match with_timeout(gateway.acquire_grant(&name, &options)).await {
            Ok(grant) => {
                let output = Output::Acquired(vec![(fence.into(), grant.token.number())]);
                self.log_return(operation, output)?;
                Ok(HttpLease {
                    fence: name,
                    token: grant.token,
                    deadline: grant.term.deadline,
                })
            }
            Err(error) => {
                self.lease_gateway = (self.lease_gateway + 1) % self.process.gateways.len();
                self.log_return(operation, Output::Unknown(error))?;
                Err(LeaseAbandoned)
            }
        }
    }

    pub(super) async fn renew_over_http(&mut self, leases: &mut [HttpLease]) -> Result<(), LeaseAbandoned> {
        for HttpLease {
            fence,
            token,
            deadline,
        } in leases
        {
            let operation = self.log_call(Input::Renew(fence.to_string(), token.number()));
            let gateway = &self.process.gateways[self.lease_gateway];
            let output = match with_timeout(gateway.renew(fence, token)).await {
                Ok(renewed) => {
                    *deadline = renewed.term.deadline;
                    Output::Done
                }
                Err(error) => Output::Unknown(error),
            };
            self.log_return(operation, output)?;
        }
        Ok(())
    }

    pub(super) async fn release_over_http(&mut self, leases: Vec<HttpLease>) {
        for HttpLease { fence, token, .. } in leases {
            let operation = self.log_call(Input::Release(vec![(fence.to_string(), token.number())]));
            let gateway = &self.process.gateways[self.lease_gateway];
            let result = with_timeout(gateway.release(&fence, &token)).await;
            let _ = self.log_return(operation, result.map_or_else(Output::Unknown, |()| Output::Done));
        }
    }

    /// Reads with the token or without it. A holder has to see the same value either way.
    pub(super) async fn read_over_http(
        &mut self,
        leases: &HeldLeases,
        record: &RecordId,
    ) -> Result<Option<RecordValue>, String> {
        let gateway = self.random_gateway();
        let token = self.random.percent(60).then(|| leases.token(&record.fence));
        if self.workload.has_rows {
            return with_timeout(rows::read(&gateway, self.workload.table(), token, record)).await;
        }
        let (fence, key) = parse_record_id(record);
        let read = match token {
            Some(token) => with_timeout(gateway.read_with(&fence, &token, &key)).await?,
            None => with_timeout(gateway.read(&fence, &key)).await?,
        };
        Ok(read.map(|record| serde_json::from_slice(&record.value.bytes).unwrap()))
    }

    /// Writes with an idempotency key in most cases. Only then, a request without a response is repeated.
    pub(super) async fn write_over_http(&mut self, leases: &HeldLeases, writes: &[RecordWrite]) -> Output {
        let key_percent = if self.workload.has_single_client { 30 } else { 65 };
        let idempotency_key = self.random.percent(key_percent).then(|| Nonce::random().expose());
        let attempts = if idempotency_key.is_some() { 3 } else { 1 };
        let mut unknown = None;
        for _ in 0..attempts {
            let (gateway, key) = (self.random_gateway(), idempotency_key.clone());
            let request = match self.workload.has_rows {
                true => rows::send_writes(gateway, self.workload.table(), leases, writes, key).left_future(),
                false => send_writes(gateway, leases, writes, key).right_future(),
            };
            match tokio::time::timeout(REQUEST_TIMEOUT, request).await {
                Ok(Ok(())) => return Output::Done,
                Ok(Err(error)) if error.is_outcome_unknown() => unknown = Some(error.to_string()),
                // After an unknown outcome, only a stale token proves that no earlier attempt takes effect.
                Ok(Err(error)) if unknown.is_none() || error.is_refused() => {
                    return Output::Refused(error.to_string());
                }
                Ok(Err(_)) => {}
                Err(_) => unknown = Some(TIMEOUT_ERROR.into()),
            }
            self.pause(0, 60).await;
        }
        Output::Unknown(unknown.unwrap_or_default())
    }

    fn random_gateway(&mut self) -> GatewayClient {
        let gateways = &self.process.gateways;
        gateways[self.random.below(gateways.len())].clone()
    }
}

async fn send_writes(
    gateway: GatewayClient,
    leases: &HeldLeases,
    writes: &[RecordWrite],
    idempotency_key: Option<String>,
) -> Result<(), ClientError> {
    let parts = |write: &RecordWrite| {
        let (fence, key) = parse_record_id(&write.record);
        let value = Value {
            bytes: serde_json::to_vec(&write.value).unwrap(),
            content_type: "application/json".into(),
        };
        (fence, key, leases.token(&write.record.fence), value)
    };
    if let [write] = writes {
        let (fence, key, token, value) = parts(write);
        let options = WriteOptions {
            idempotency_key,
            ..WriteOptions::default()
        };
        return gateway
            .put(&fence, &token, &key, &value, &options)
            .await
            .map(drop);
    }
    let mut transaction = TransactionRequest::new();
    for write in writes {
        let (fence, key, token, value) = parts(write);
        transaction = transaction
            .token(&fence, &token)
            .put(&fence, &key, value, Condition::Always);
    }
    gateway
        .transact(&transaction, idempotency_key.as_ref())
        .await
        .map(drop)
}

fn parse_record_id(record: &RecordId) -> (FenceName, RecordKey) {
    (record.fence.parse().unwrap(), record.key.parse().unwrap())
}
