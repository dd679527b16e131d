//! Undoes what a served function or a trigger has left in its session, because the next request may be
//! another tenant's. The reset shares the round trip of the commit. A rollback needs none, because it undoes
//! all of this.
//!
//! A direct session is reset after the commit, and is closed if that fails. It is also closed if it has a
//! temporary table, because PL/pgSQL would keep using the row type of a dropped one.
//!
//! A pooler's session is reset before the commit, because the gateway cannot close it. `reset all` would also
//! remove the pooler's own settings, such as the client's encoding and those of PgBouncer's `connect_query`,
//! and Postgres cannot list the custom ones among them. So the transaction saves the settings that a function
//! may change, and restores those that differ.

use crate::database::postgres::DIRECT_SESSION_SETTINGS;

/// The last statements of a transaction that has begun with [`save_settings`].
///
/// Deferred triggers must still work. They run early only if they may need a temporary table, because
/// `set constraints` also ends the deferral for their own writes. For them and for the commit, each changed
/// setting keeps its value until the transaction ends.
pub(super) const BEFORE_POOLED_COMMIT: [&str; 2] = [
    "close all",
    "do $$
     declare
         -- Empty if the function has run `reset all`.
         saved json := nullif(current_setting('fencegate.saved_settings'), '');
         roles json := json_build_object('session_authorization', current_setting('session_authorization'),
                                         'role', current_setting('role'));
         changed json;
     begin
         if exists (select from pg_depend
                     where refclassid = 'pg_namespace'::regclass and refobjid = pg_my_temp_schema()) then
             set constraints all immediate;
             discard temp;
             -- Plans may still refer to the row types of those tables.
             discard plans;
         end if;
         -- The function's role may lack the privileges for the other settings.
         perform set_config(key, saved ->> key, false) from json_object_keys(roles) key
           where current_setting(key) <> saved ->> key;
         select json_object_agg(key, current_setting(key, true)) into changed
           from json_each_text(saved)
          where current_setting(key, true) is distinct from value
             -- The commit's own `set local` hides a change of these.
             or key in ('synchronous_commit', 'client_min_messages');
         -- Try a reset first, so that a value from the server's configuration keeps following that file.
         perform case when set_config(key, null, false) <> saved ->> key
                      then set_config(key, saved ->> key, false) end
            from json_object_keys(changed) key;
         perform set_config(key, value, true) from json_each_text(changed);
         perform set_config(key, value, true) from json_each_text(roles) where current_setting(key) <> value;
     end $$",
];

/// Returns the statement that saves the settings of a pooler's session. Each of `names` is the SQL literal of
/// an array. The statement must precede the transaction's own `set local`.
pub(super) fn save_settings(names: &[&str]) -> String {
    let names: Vec<_> = names.iter().map(|names| format!("{names}::text[]")).collect();
    format!(
        "select set_config('fencegate.saved_settings',
                           json_object_agg(name, current_setting(name, true))::text, true) is null
           from unnest(array['session_authorization', 'role'] || {}) name",
        names.join(" || ")
    )
}

/// Returns the statements that reset a direct session. `request_settings` are the `set` statements that all
/// requests need, each with its semicolon. The last statement returns a row if the session must be closed.
pub(super) fn after_direct_commit(request_settings: &str) -> String {
    format!(
        "reset session authorization; reset role; reset all; {request_settings} {DIRECT_SESSION_SETTINGS};
         close all;
         select from pg_depend
          where refclassid = 'pg_namespace'::regclass and refobjid = pg_my_temp_schema() limit 1"
    )
}
