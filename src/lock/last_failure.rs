//! The error of a lock service's latest failed attempt. A caller that times out during the retries would
//! otherwise learn no cause.

use parking_lot::Mutex;

use crate::runtime::clock::Moment;

#[derive(Debug, Default)]
pub(super) struct LastFailure(Mutex<Option<(Moment, String)>>);

impl LastFailure {
    pub(super) fn record(&self, detail: String) {
        *self.0.lock() = Some((Moment::now(), detail));
    }

    /// Returns the error, unless it is older than `start`.
    pub(super) fn since(&self, start: Moment) -> Option<String> {
        let (time, detail) = self.0.lock().clone()?;
        (time >= start).then_some(detail)
    }
}
