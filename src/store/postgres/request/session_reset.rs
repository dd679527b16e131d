//! Undoes what a served function has left in its session, because the next request may be another tenant's.
//!
//! The reset is the last step before the commit, and shares its round trip. After the commit, a pooler may
//! have given the session to another client. A rollback needs no reset, because it undoes all of this itself.
//!
//! On a direct connection, the gateway knows all settings of the session, so it runs `reset all` and sets
//! them again. Behind a pooler, that would also remove the pooler's own settings, such as the client's
//! encoding and those of PgBouncer's `connect_query`. Postgres cannot list the custom ones among them. So
//! there the transaction saves the settings that a function may change, and restores those that differ.

use crate::database::postgres::DIRECT_SESSION_SETTINGS;

/// Held cursors come first, because a table that a cursor reads cannot be dropped.
const DROP_OBJECTS: [&str; 2] = ["close all", "discard temp"];

/// `reset all` leaves out the user and the role.
const RESET_SETTINGS: &str = "reset session authorization; reset role; reset all;";

/// Tries a reset first, so that a setting from the server's configuration keeps following that file. The
/// saved settings are empty if the function has run `reset all` itself.
const RESTORE_SETTINGS: &str = "
    perform case when set_config(key, null, false) <> value then set_config(key, value, false) end
       from json_each_text(nullif(current_setting('fencegate.saved_settings'), '')::json)
      where current_setting(key, true) is distinct from value;";

/// Returns the statement that saves settings for [`pooled`]. Each of `names` is an SQL literal of a `text[]`.
/// It must precede the transaction's own `set local`.
pub(super) fn save_settings(names: &[&str]) -> String {
    let names: Vec<_> = names.iter().map(|names| format!("{names}::text[]")).collect();
    // In this order, because the user decides which roles are allowed, and the role which settings.
    format!(
        "select set_config('fencegate.saved_settings',
                           json_object_agg(name, current_setting(name, true))::text, true) is null
           from unnest(array['session_authorization', 'role'] || {}) name",
        names.join(" || ")
    )
}

/// Returns the statements that reset a pooler's session.
pub(super) fn pooled() -> Vec<String> {
    reset(RESTORE_SETTINGS)
}

/// Returns the statements that reset a direct session. `own_settings` are the `set` statements of requests,
/// each with its semicolon.
pub(super) fn direct(own_settings: &str) -> Vec<String> {
    let mut statements = reset(&format!("{RESET_SETTINGS} {own_settings}"));
    statements.push(DIRECT_SESSION_SETTINGS.into());
    statements
}

/// The commit keeps the level that the function has chosen, such as `remote_apply`. It must also be durable
/// if the function has written nothing, because its result may rely on a commit that no standby has yet.
fn reset(reset_settings: &str) -> Vec<String> {
    let settings = format!(
        "do $reset$
         declare
             commit_level text := current_setting('synchronous_commit');
         begin
             {reset_settings}
             perform set_config('synchronous_commit', commit_level, true);
             perform fencegate.require_durable_commit();
         end $reset$"
    );
    DROP_OBJECTS
        .into_iter()
        .map(String::from)
        .chain([settings])
        .collect()
}
