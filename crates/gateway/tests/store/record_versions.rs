//! The effect of a transaction on its records: versions, and conditions between operations.

use fencegate_gateway::store::{
    Change, Condition, Operation, RecordOperation, RecordState, StoreError, Transaction, Value, Version,
    WriteResult,
};

fn operation(change: Change, condition: Condition) -> Operation {
    Operation::Record(RecordOperation {
        fence: "f".parse().unwrap(),
        key: "k".parse().unwrap(),
        change,
        condition,
    })
}

fn put() -> Change {
    Change::Put(Value {
        bytes: vec![],
        content_type: "text/plain".into(),
    })
}

fn apply(operations: Vec<Operation>, version: Option<i64>, now: i64) -> Result<Vec<WriteResult>, StoreError> {
    let transaction = Transaction {
        operations,
        ..Transaction::default()
    };
    let state = RecordState {
        version: version.map(Version),
        value: None,
    };
    let mut records = transaction
        .records()
        .into_keys()
        .map(|id| (id, state.clone()))
        .collect();
    transaction.apply(&mut records, now)
}

#[test]
fn versions_rise_even_if_the_clock_is_behind_and_across_a_delete() {
    for now in [5, 1_000] {
        let changes = [put(), Change::Delete, put(), put()];
        let operations = changes.map(|change| operation(change, Condition::Always)).into();
        let written = apply(operations, Some(100), now).unwrap();
        let versions: Vec<_> = written.iter().filter_map(|written| written.version).collect();
        assert_eq!(versions.len(), 3);
        assert!(versions[0].0 >= now.max(101), "{versions:?}");
        assert!(versions.is_sorted_by(|a, b| a < b), "{versions:?}");
    }
}

#[test]
fn each_condition_sees_the_operations_before_it() {
    let both = vec![
        operation(put(), Condition::Absent),
        operation(Change::Delete, Condition::Present),
    ];
    assert!(apply(both.clone(), None, 1).is_ok());
    let failed = apply(both.into_iter().rev().collect(), None, 1);
    assert!(
        matches!(failed, Err(StoreError::Operation { index: 0, .. })),
        "{failed:?}"
    );
}
