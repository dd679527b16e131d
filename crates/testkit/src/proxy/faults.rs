//! Faults that wait for a certain request. If that request never comes, the test has proved nothing.

use std::panic::Location;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

/// Records whether one fault has fired.
#[derive(Clone, Default)]
pub struct FaultFlag(Arc<AtomicBool>);

impl FaultFlag {
    pub fn set(&self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// Fails the test when it is dropped, unless all of its faults have fired.
#[derive(Default)]
pub struct ExpectedFaults(Mutex<Vec<(&'static Location<'static>, FaultFlag)>>);

impl ExpectedFaults {
    #[track_caller]
    pub fn add(&self) -> FaultFlag {
        let fired = FaultFlag::default();
        self.0.lock().unwrap().push((Location::caller(), fired.clone()));
        fired
    }

    pub fn have_fired(&self) -> bool {
        let faults = self.0.lock().unwrap();
        faults.iter().all(|(_, fired)| fired.0.load(Ordering::SeqCst))
    }
}

impl Drop for ExpectedFaults {
    fn drop(&mut self) {
        // A second panic would abort the process.
        if std::thread::panicking() {
            return;
        }
        for (caller, FaultFlag(fired)) in self.0.get_mut().unwrap() {
            assert!(fired.load(Ordering::SeqCst), "the fault at {caller} did not fire");
        }
    }
}
