//! Fingerprints, which tell a repeated request from another one with the same idempotency key.

use fencegate::Token;
use fencegate_gateway::store::{Change, Condition, Operation, RecordOperation, Transaction, Value, Version};

fn put(key: &str, text: &str, condition: Condition) -> Transaction {
    let value = Value {
        bytes: text.into(),
        content_type: "text/plain".into(),
    };
    Transaction {
        operations: vec![Operation::Record(RecordOperation {
            fence: "f".parse().unwrap(),
            key: key.parse().unwrap(),
            change: Change::Put(value),
            condition,
        })],
        ..Transaction::default()
    }
}

#[test]
fn fingerprint_depends_on_every_part_except_the_tokens() {
    let first = put("ab", "c", Condition::Always);
    let mut repeated = first.clone();
    let token: Token = "1-9f86d081884c7d659a2feaa0c55ad015".parse().unwrap();
    repeated.tokens.insert("f".parse().unwrap(), token.digest());
    assert_eq!(first.fingerprint(), repeated.fingerprint());
    for other in [
        put("a", "bc", Condition::Always),
        put("ab", "c", Condition::Absent),
        put("ab", "c", Condition::Version(Version(1))),
    ] {
        assert_ne!(first.fingerprint(), other.fingerprint());
    }
}
