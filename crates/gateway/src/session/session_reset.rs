//! The statements that undo what a request has left in its session, because the next request may be another
//! tenant's. `sql/rows/reset_session.sql` does the work.
//!
//! The reset shares its round trip with the commit or the rollback. So it needs no further wait, and a pooler
//! cannot give the session to another client in between.
//!
//! Prepared statements and `currval` outlast the reset. A custom setting of a pooler or a login trigger
//! outlasts it only if `sql/rows/custom_setting_names.sql` found its name when the session began. So after a
//! migration that first reads such a setting, the operator has to restart the pooler.

/// Returns the statement that must precede the settings of a request's transaction.
pub(super) fn save(is_pooled: bool) -> String {
    format!("select fencegate.save_session({is_pooled})")
}

/// Makes the next [`save`] store the settings again.
pub(super) const FORGET_SAVED: &str = "reset fencegate.session_settings";

/// Returns the statement that resets the session. It must run in a transaction of its own.
pub(super) fn reset(has_rolled_back: bool) -> String {
    format!("select fencegate.reset_session({has_rolled_back})")
}

/// Returns the statements that roll back, and reset the session. The rollback may also undo a [`save`].
pub(super) fn roll_back_and_reset(is_pooled: bool) -> String {
    format!("rollback; begin; {}; {}; commit", save(is_pooled), reset(true))
}
