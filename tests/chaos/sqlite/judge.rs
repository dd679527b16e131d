//! What the clients of a storm have seen, and the promises that this breaks.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Instant,
};

/// A lease that a client has got.
#[derive(Clone, Debug)]
pub struct Grant {
    pub fence: &'static str,
    pub number: i64,
    /// The lease was granted between these two times.
    pub requested_at: Instant,
    pub received_at: Instant,
    /// Until then, the lease has neither expired, nor has its holder begun to release it.
    pub held_until: Instant,
}

#[derive(Default)]
pub struct History {
    pub grants: Vec<Grant>,
    /// The keys of the records whose writes were acknowledged.
    pub written: BTreeSet<String>,
    /// For each scheduled time, how many commands have run the job and reported its success.
    pub successes: BTreeMap<String, usize>,
}

#[derive(Debug, PartialEq)]
pub enum Violation {
    TwoLiveHolders {
        fence: &'static str,
        numbers: [i64; 2],
    },
    /// A later lease did not get a higher number.
    FallingNumber {
        fence: &'static str,
        numbers: [i64; 2],
    },
    LostRecord(String),
    JobDoneTwice(String),
}

impl History {
    /// `stored` are the keys of the records in the file.
    pub fn violations(&self, stored: &BTreeSet<String>) -> Vec<Violation> {
        let mut violations = Vec::new();
        for one in &self.grants {
            for other in self.grants.iter().filter(|other| other.fence == one.fence) {
                let (fence, numbers) = (one.fence, [one.number, other.number]);
                if other.number > one.number && other.received_at < one.held_until {
                    violations.push(Violation::TwoLiveHolders { fence, numbers });
                }
                if other.number <= one.number && other.requested_at > one.received_at {
                    violations.push(Violation::FallingNumber { fence, numbers });
                }
            }
        }
        violations.extend(
            self.written
                .difference(stored)
                .cloned()
                .map(Violation::LostRecord),
        );
        let repeated = self.successes.iter().filter(|(_, count)| **count > 1);
        violations.extend(repeated.map(|(time, _)| Violation::JobDoneTwice(time.clone())));
        violations
    }
}

#[test]
fn each_kind_of_violation_is_found() {
    let start = Instant::now();
    let grant = |fence, number, seconds: [u64; 3]| {
        let [requested_at, received_at, held_until] =
            seconds.map(|at| start + std::time::Duration::from_secs(at));
        Grant {
            fence,
            number,
            requested_at,
            received_at,
            held_until,
        }
    };
    let history = History {
        grants: vec![
            // The first client learns of its lease only after that has expired.
            grant("correct", 1, [0, 9, 2]),
            grant("correct", 2, [1, 3, 5]),
            grant("shared", 1, [0, 1, 5]),
            grant("shared", 2, [2, 3, 4]),
            grant("repeated", 2, [0, 1, 2]),
            grant("repeated", 2, [3, 4, 5]),
        ],
        written: ["kept".into(), "lost".into()].into(),
        successes: [("Monday".into(), 1), ("Tuesday".into(), 2)].into(),
    };
    let expected = [
        Violation::TwoLiveHolders {
            fence: "shared",
            numbers: [1, 2],
        },
        Violation::FallingNumber {
            fence: "repeated",
            numbers: [2, 2],
        },
        Violation::LostRecord("lost".into()),
        Violation::JobDoneTwice("Tuesday".into()),
    ];
    assert_eq!(
        history.violations(&["kept".into(), "unacknowledged".into()].into()),
        expected
    );
}
