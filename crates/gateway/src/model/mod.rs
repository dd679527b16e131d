//! The requests to a store, their results and their errors. Nothing here runs a statement.

mod columns;
mod error;
mod fence_setting;
mod fence_source;
mod finding;
mod function;
mod idempotency_key;
mod merge_patch;
mod name_patterns;
mod operation;
mod query;
mod result_memory;
mod row_error;
mod stats;
mod table;
mod transaction;
mod write;

pub use fencegate::{
    client::{Condition, Record, RowKey, Value, Version, WrittenRows},
    internal::api::violation::Violation,
};

pub use self::{
    columns::{BulkRows, Columns, Members},
    error::StoreError,
    fence_setting::FenceSetting,
    fence_source::FenceSource,
    finding::{FindingEffect, ServedFinding},
    function::{Function, FunctionCall, FunctionFence},
    idempotency_key::{IdempotencyKey, TransactionOutcome},
    merge_patch::{MergeError, MergePatch},
    name_patterns::{LOCAL_NAME_PATTERN, SQL_NAME_PATTERN},
    operation::{
        BulkOperation, JsonRow, Limits, Reader, Resolution, RowChange, RowOperation, Served, ServedOutline,
        SessionSettings,
    },
    query::{Filter, Predicate, RowPage, RowQuery, SortColumn},
    result_memory::ResultMemory,
    row_error::RowError,
    stats::{BatchObserver, BatchStats, StoreLoad},
    table::{Table, TableFence},
    transaction::{Operation, RecordId, RecordOperation, RecordState, Transaction},
    write::{Change, RecordInfo, Write, WriteResult},
};
pub(crate) use self::{idempotency_key::replay, operation::scalar_text};
