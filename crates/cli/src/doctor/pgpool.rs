//! Checks of Pgpool-II, whose default settings do not work with fencegate.
//!
//! `load_balance_mode` is on by default. `failover_on_backend_shutdown` is off by default in version 4.6.1,
//! but on in 4.3.5, whose sample file says otherwise.

use fencegate::{PrimaryPool, internal::database::postgres::acquire};
use sqlx::{AssertSqlSafe, Row};

use super::report::{Report, Severity::Unsafe};

/// The settings that must be off, each with the reason.
const SETTINGS: [(&str, &str); 2] = [
    (
        "failover_on_backend_shutdown",
        "a takeover terminates the session of a stalled writer. Pgpool-II mistakes that for a shutdown, and \
         takes the database offline for all clients",
    ),
    (
        "load_balance_mode",
        "Pgpool-II can send a `select` to a standby, but leases and tokens must be checked on the primary",
    ),
];

/// Reports nothing without Pgpool-II.
pub async fn check(report: &mut Report, pool: &PrimaryPool) -> anyhow::Result<()> {
    let mut connection = acquire(pool).await?;
    for (setting, reason) in SETTINGS {
        // Pgpool-II answers this itself. For Postgres, it is a syntax error.
        let show = sqlx::raw_sql(AssertSqlSafe(format!("pgpool show {setting}")));
        let rows = match show.fetch_all(&mut *connection).await {
            Err(sqlx::Error::Database(_)) => continue,
            rows => rows?,
        };
        for row in rows {
            let value: String = row.try_get_unchecked(0)?;
            let finding = format!("Pgpool-II has {setting} = {value}");
            if value == "off" {
                report.ok(finding);
            } else {
                let remedy = format!("set {setting} = off in pgpool.conf, and restart Pgpool-II");
                report.add(Unsafe, finding).why(reason).remedy(remedy);
            }
        }
    }
    Ok(())
}
