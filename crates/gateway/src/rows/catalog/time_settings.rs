//! Chooses the time zone and the date style of all requests: the operator's, or else those of the server.

use std::sync::OnceLock;

use fencegate::PrimaryPool;
use tokio::sync::OnceCell;

use super::time_defaults;
use crate::model::{RowError, SessionSettings, StoreError};

#[derive(Default)]
pub(super) struct TimeSettingsSource {
    pub(super) flags: OnceLock<SessionSettings>,
    chosen: OnceCell<SessionSettings>,
}

impl TimeSettingsSource {
    /// Returns both settings. Unless the operator has given both, this asks the server until that has
    /// succeeded once.
    pub(super) async fn get(&self, pool: &PrimaryPool) -> Result<&SessionSettings, StoreError> {
        self.chosen.get_or_try_init(|| Box::pin(self.choose(pool))).await
    }

    async fn choose(&self, pool: &PrimaryPool) -> Result<SessionSettings, StoreError> {
        let flags = self.flags.get().cloned().unwrap_or_default();
        if flags.time_zone.is_some() && flags.date_style.is_some() {
            return Ok(flags);
        }
        let defaults = pool.with_other_driver(time_defaults::read).await?;
        let defaults = defaults.map_err(|cause| RowError::Unusable {
            name: "tables and functions".into(),
            reason: format!(
                "the login that reads the server's time zone and date style has failed ({cause}). Pass both \
                 --time-zone and --date-style, with what `show timezone` and `show datestyle` print in psql"
            ),
        })?;
        Ok(SessionSettings {
            time_zone: flags.time_zone.or(Some(defaults.time_zone)),
            date_style: flags.date_style.or(Some(defaults.date_style)),
            ..flags
        })
    }
}
