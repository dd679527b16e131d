//! Telemetry: handlers report each event here once, and this module updates the metrics, publishes the event
//! and stores rejections.
//!
//! Tokens appear with their number only, never with their secret.

use std::{sync::Arc, time::Duration};

use fencegate::{
    Error, FenceName, Locks, RecordKey, Refusal, Token,
    internal::{
        api::bodies::milliseconds,
        fence::rejections::{RejectionLog, RejectionSource, WriteTarget},
        lease::LeaseGrant,
        lock::Term,
    },
};
use serde_json::{Value, json};

use super::{
    auth::Principal,
    events::{EventKind, EventPublisher},
    fenced_requests::change_name,
    metrics::Metrics,
    refused_tokens::TokenUse,
};
use crate::store::{
    BatchObserver, Function, Operation, Store, StoreError, Table, Transaction, TransactionOutcome,
    WriteResult,
};

pub(super) struct Telemetry {
    pub(super) rejections: RejectionLog,
    pub(super) events: Arc<EventPublisher>,
    pub(super) metrics: Arc<Metrics>,
}

/// The subject of a `written` event. It becomes JSON only if the event has a subscriber.
enum WriteSubject {
    Record(RecordKey),
    Row(Arc<Table>, String),
    Rows(Arc<Table>, usize),
    Call(Arc<Function>),
}

impl WriteSubject {
    fn add_to(self, data: &mut Value) {
        match self {
            Self::Record(key) => data["key"] = json!(key.as_str()),
            Self::Row(table, key) => {
                data["key"] = json!(key);
                data["table"] = json!(table.name);
            }
            Self::Rows(table, count) => {
                data["rows"] = json!(count);
                data["table"] = json!(table.name);
            }
            Self::Call(function) => data["function"] = json!(function.name),
        }
    }
}

impl Telemetry {
    pub(super) fn new(locks: &Locks, store: &dyn Store) -> Self {
        let metrics = Arc::new(Metrics::new(locks.service_name()));
        let batch_metrics = metrics.clone();
        store.observe_batches(BatchObserver::new(move |batch| {
            batch_metrics.batch_committed(batch)
        }));
        Self {
            rejections: RejectionLog::new(locks.fences().clone(), RejectionSource::Gateway),
            events: Arc::default(),
            metrics,
        }
    }

    pub(super) fn lease_acquired(
        &self,
        client: &Principal,
        grant: &LeaseGrant,
        label: &str,
        waited: Duration,
    ) {
        self.metrics.acquisitions.increment(&["acquired"]);
        self.metrics.wait_seconds.record(waited);
        self.metrics
            .leases
            .acquired(&grant.fence, grant.token.number(), grant.term.deadline);
        let mut data = lease_data(client, &grant.token);
        data["label"] = json!(label);
        data["ttl_ms"] = json!(milliseconds(grant.term.ttl));
        data["waited_ms"] = json!(milliseconds(waited));
        self.events.publish(EventKind::Acquired, &grant.fence, || data);
    }

    /// `error` is `None` if the request timed out.
    pub(super) fn lease_not_acquired(&self, error: Option<&Error>) {
        let is_held = matches!(error, Some(Error::Held { .. }));
        self.metrics
            .acquisitions
            .increment(&[if is_held { "held" } else { "failed" }]);
    }

    pub(super) fn lease_renewed(&self, fence: &FenceName, token: &Token, term: Term) {
        self.metrics.renewals.increment(1);
        self.metrics.leases.renewed(fence, token.number(), term.deadline);
    }

    /// A renewal has found its lease over. After a forced release, it has not come too late.
    pub(super) fn lease_lost(&self, client: &Principal, fence: &FenceName, token: &Token, was_forced: bool) {
        self.metrics.lease_losses.increment(1);
        self.metrics.leases.lost(fence, token.number());
        if !was_forced {
            let data = lease_data(client, token);
            self.events.publish(EventKind::Lost, fence, || data);
        }
    }

    pub(super) fn lease_released(&self, client: &Principal, fence: &FenceName, token: &Token) {
        self.metrics.releases.increment(&["holder"]);
        self.metrics.leases.released(fence, token.number());
        let data = lease_data(client, token);
        self.events.publish(EventKind::Released, fence, || data);
    }

    pub(super) fn lease_force_released(&self, client: &Principal, fence: &FenceName) {
        tracing::warn!(%fence, client = client.name(), "lease released by force");
        self.metrics.releases.increment(&["force"]);
        self.metrics.leases.force_released(fence);
        let data = json!({"client": client.name()});
        self.events.publish(EventKind::ForceReleased, fence, || data);
    }

    pub(super) fn token_refused(
        &self,
        client: &Principal,
        refusal: &Refusal,
        reason: &'static str,
        token_use: TokenUse<'_>,
    ) {
        self.metrics.refused(refusal.reason);
        if let TokenUse::Write(operations) = token_use {
            let target = operations
                .iter()
                .filter(|operation| *operation.fence() == refusal.fence)
                .find_map(write_target);
            self.rejections
                .record_write(refusal, reason, client.name(), target);
        }
        let (client, refused) = (client.clone(), refusal.clone());
        self.events.publish(EventKind::Refused, &refusal.fence, move || {
            json!({
                "token": refused.presented.to_string(),
                "client": client.name(),
                "reason": reason,
                "current": refused.current.map(|number| number.to_string()),
            })
        });
    }

    pub(super) fn write_ended(
        &self,
        client: &Principal,
        kind: &'static str,
        transaction: &Transaction,
        result: &Result<TransactionOutcome, StoreError>,
    ) {
        let outcome = match result {
            Ok(outcome) if outcome.is_replayed => "replayed",
            Ok(_) => "written",
            Err(StoreError::Refused(_)) => "refused",
            Err(error) if error.is_outcome_unknown() => "unknown",
            Err(error) if error.is_unmet_condition() => "condition",
            Err(_) => "failed",
        };
        self.metrics.writes.increment(&[kind, outcome]);
        if let Ok(outcome) = result
            && !outcome.is_replayed
        {
            for (operation, written) in transaction.operations.iter().zip(&outcome.written) {
                let token = transaction
                    .tokens
                    .get(operation.fence())
                    .map(|token| token.number);
                self.publish_write(client, token, operation, written);
            }
        }
    }

    fn publish_write(
        &self,
        client: &Principal,
        token: Option<i64>,
        operation: &Operation,
        written: &WriteResult,
    ) {
        let (client, change, version) = (client.clone(), change_name(operation), written.version);
        let subject = match operation {
            Operation::Record(record) => WriteSubject::Record(record.key.clone()),
            Operation::Row(row) => WriteSubject::Row(row.table.clone(), row.written_key(written)),
            Operation::Bulk(bulk) => WriteSubject::Rows(bulk.table.clone(), bulk.rows.count()),
            Operation::Call(call) => WriteSubject::Call(call.function.clone()),
            Operation::Complete(_) => return,
        };
        self.events
            .publish(EventKind::Written, operation.fence(), move || {
                let mut data = json!({
                    "token": token.map(|number| number.to_string()),
                    "client": client.name(),
                    "change": change,
                    "version": version,
                });
                subject.add_to(&mut data);
                data
            });
    }
}

fn write_target(operation: &Operation) -> Option<WriteTarget> {
    let (table, key) = match operation {
        Operation::Record(record) => (None, Some(record.key.to_string())),
        Operation::Row(row) => (
            Some(row.table.name.clone()),
            row.change.key().map(ToString::to_string),
        ),
        Operation::Bulk(bulk) => (Some(bulk.table.name.clone()), None),
        Operation::Call(_) | Operation::Complete(_) => return None,
    };
    Some(WriteTarget { table, key })
}

fn lease_data(client: &Principal, token: &Token) -> Value {
    json!({"token": token.number().to_string(), "client": client.name()})
}
