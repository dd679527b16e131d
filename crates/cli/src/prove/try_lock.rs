//! Finds out whether an advisory lock has kept the second copy out.
//!
//! Postgres shows who waits for a lock, but not who was denied `pg_try_advisory_lock`. That the stopped copy
//! holds an advisory lock proves nothing, because another lock may have outlasted the pause. So the stopped
//! copy is disconnected, which frees only its locks in Postgres. If a new copy gets to the same write, and
//! holds the same lock there, that lock keeps copies apart. The new copy then replaces the first one.

use super::{
    Proof,
    database::TestDatabase,
    trial::{StoppedCopy, Trial},
};
use crate::output::note;

impl Proof {
    /// Disconnects the first copy. Returns a new one, if it gets to the same write with the same lock.
    pub async fn hand_over_lock(
        &self,
        first: &mut StoppedCopy,
        database: &mut TestDatabase,
        trials: &[Trial],
    ) -> anyhow::Result<Option<StoppedCopy>> {
        note(
            "the stopped copy holds an advisory lock: disconnecting it, to see whether another copy gets in",
        );
        database.disconnect(&first.stopped).await?;
        let freed = std::mem::take(&mut first.stopped.advisory_locks);
        let initial_scans = database.hold_writes().await?;
        let mut job = self.start()?;
        if let Some(waiting) = self.next_write(&mut job, database, trials, self.pause).await?
            && waiting.write.is_like(&first.stopped.write)
            && let Some(lock) = database
                .advisory_locks()
                .await?
                .into_keys()
                .find(|key| freed.contains_key(key))
        {
            database.resume(&first.stopped.write, self.pause).await?;
            let mut successor = StoppedCopy::stop(job, waiting, initial_scans, database).await?;
            successor.try_lock = Some(lock);
            return Ok(Some(successor));
        }
        drop(job);
        database.discard_writes().await?;
        Ok(None)
    }
}
