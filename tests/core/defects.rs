//! Deliberate defects: each one breaks a function in `sql/`, and the test that is named for it has to fail.
//!
//! The tests run in processes of their own, with `FENCEGATE_TEST_DEFECT`. `FENCEGATE_DEFECT=<name>` checks one.

use std::{
    collections::VecDeque,
    fs::File,
    path::Path,
    process::{Command, Stdio},
    sync::Mutex,
    time::{Duration, Instant},
};

use crate::support::{backend::INVALID_DEFECT, folder};

/// A test that takes longer has failed: it waits for something that does not happen.
const TEST_TIME_LIMIT: Duration = Duration::from_secs(60);

struct Defect {
    name: &'static str,
    /// The file in one of the folders of `sql/`.
    file: &'static str,
    /// Occurs once in the file.
    text: &'static str,
    replacement: &'static str,
    test: &'static str,
}

macro_rules! defects {
    ($($name:literal $file:ident: $text:literal => $replacement:literal, $test:literal;)*) => {
        const DEFECTS: &[Defect] = &[$(Defect {
            name: $name, file: stringify!($file), text: $text, replacement: $replacement, test: $test,
        }),*];
    };
}

defects! {
    // Locked out before you begin.
    "enter takes no lock" admits: "pg_advisory_xact_lock_shared(fencegate.token_lock(hash))" => "hash",
        "handover::old_holder_commits_before_the_handover_or_never";
    "lock and check share a snapshot" admits: "language plpgsql volatile" => "language plpgsql stable",
        "handover::enter_waits_for_a_handover_and_is_refused";
    "enter trusts an old snapshot" admits: "not like 'read %'" => "= 'none'",
        "handover::enter_after_a_handover_is_refused_whatever_the_snapshot";
    "handover takes no row lock" replace_token: "where t.name = seen.name for update;" => "where t.name = seen.name;",
        "handover::enter_after_a_handover_is_refused_whatever_the_snapshot";
    "handover waits for no writer" replace_token: "if seen.holder is not null and" => "if false and",
        "handover::old_holder_commits_before_the_handover_or_never";
    "stalled writers are not disconnected" end_writers: "if pg_terminate_backend(writer) then" => "if false then",
        "handover::stalled_writer_is_disconnected";
    "uncommitted acquisition has no time limit" limit_idle_time: "present = '0' or present::interval > longest::interval" => "false",
        "handover::client_that_does_not_commit_its_acquisition_is_disconnected";
    "uncommitted renewal holds no lock" renew: "not pg_try_advisory_xact_lock_shared(fencegate.token_lock(hash))" => "false",
        "handover::client_that_does_not_commit_its_renewal_is_disconnected";
    "short transactions are spared for ever" end_writers: "and clock_timestamp() < end_all" => "",
        "handover::holder_that_goes_on_writing_is_disconnected";
    "writers of a renewed lease are ended" end_writers: "seen.name is not null and" => "false and",
        "handover::writer_of_a_lease_that_is_renewed_during_a_handover_goes_on";
    "renewal queues behind the next holder" renew: "not pg_try_advisory_xact_lock_shared(fencegate.token_lock(hash))" => "pg_advisory_xact_lock_shared(fencegate.token_lock(hash)) is null",
        "handover::writer_of_a_lease_that_is_renewed_during_a_handover_goes_on";
    "renewed lease is taken" replace_token: "and (next.holder is null or t.expires_at is not distinct from seen.expires_at)" => "",
        "handover::lease_that_is_renewed_during_a_handover_stays";
    "fence changes hands at any isolation level" prepare_handover: "not like 'read %'" => "= 'none'",
        "sql_leases::fence_changes_hands_at_read_committed_only";
    "batch waits for no writer" replace_tokens: "when pg_try_advisory_xact_lock(fencegate.token_lock(t.holder)) then t.holder" => "else t.holder",
        "lease_batches::fence_with_a_writer_is_left_alone_and_others_are_taken";
    "batch takes no row lock" replace_tokens: "for update of t skip locked" => "",
        "lease_batches::enter_after_a_batch_is_refused_whatever_the_snapshot";

    // Only the current token writes.
    "any token enters" admits: "t.name = fence collate \"C\" and t.holder = hash and" => "t.name = fence collate \"C\" and",
        "enter::only_the_current_token_enters";
    "enter accepts null as a token" is_token: "left(token, 19) collate \"C\" <= '9223372036854775807'), false)" => "true), true)",
        "enter::malformed_arguments_are_refused";
    "trigger trusts the setting" check_write: "fencegate.admits(fence, fencegate.token_hash(token))" => "fencegate.is_token(token)",
        "connection_tokens::psql_writes_with_the_token_of_its_connection";
    "trigger can be switched off" protect: "enable always trigger fencegate_statement', part.name" => "enable trigger fencegate_statement', part.name",
        "protected_tables::replica_role_does_not_pass";
    "row can move to another fence" check_rows: "o.%1$I::text]" => "n.%1$I::text]",
        "protected_tables::column_names_the_fence_of_each_row";
    "rows can move to another fence" check_rows: " union all select %1$I::text, false from old_rows" => "",
        "rows_of_statements::single_row_of_another_fence_is_found";
    "two names are one in the column's collation" check_rows: "f.fence collate \"C\"" => "f.fence",
        "rows_of_statements::names_are_compared_byte_by_byte";
    "later partitions are free" protect: "alter table %s enable always trigger fencegate_row" => "alter table %s enable replica trigger fencegate_row",
        "protected_tables::present_and_later_partitions_are_protected";
    "statements on a later parent are free" has_parent: "return exists" => "return false and exists",
        "rows_of_statements::statements_on_a_later_parent_are_checked";
    "later partitions of partitions are free" has_new_partition: "return exists" => "return false and exists",
        "protected_tables::later_partitions_of_partitions_are_protected";
    "rows from a publisher are free" protect: "enable replica trigger fencegate_row" => "disable trigger fencegate_row",
        "rows_of_statements::logical_replication_of_rows_is_refused";
    "replaced trigger goes unnoticed" broken_protections: "and t.tgtype = 2 + 32 + case when p.fence is null then 0 else expected.events end" => "",
        "protected_tables::broken_protections_are_listed";
    "every role may call every function" revoke: "revoke execute on all routines in schema fencegate from public;" => "grant execute on all routines in schema fencegate to public;",
        "roles::program_cannot_get_around_the_rule";
    "record is written without the lock" write_record: "not pg_try_advisory_xact_lock_shared(fencegate.token_lock(token_holder))" => "false",
        "batches::handover_waits_for_a_write_that_has_passed_the_check";

    "locked records hold up the others" write_records: "for update skip locked" => "for update",
        "batches::locked_records_delay_no_other_record";
    "locked record counts as absent" write_records: "is null and exists (" => "is null and false and exists (",
        "batches::locked_records_delay_no_other_record";

    "fence is deleted under its writer" delete_idle_fences: "not pg_try_advisory_xact_lock(fencegate.token_lock(seen.holder))" => "false",
        "idle_fences::fence_stays_while_a_transaction_writes_under_its_expired_token";

    // One holder per token.
    "handover does not compare the row" replace_token: "and t.number = seen.number and t.holder is not distinct from seen.holder" => "or t.name = seen.name",
        "handover::lease_that_is_renewed_during_a_handover_stays";
    "take compares no generation" take: "or generation <> seen.generation" => "",
        "sql_leases::force_release_ends_the_lease_and_acquisitions_under_way";
    "take compares no server run" take: "server_run <> run or" => "",
        "lock_to_token::restart_of_postgres_between_lock_and_exchange_makes_the_acquisition_begin_again";
    "batch compares no generation" replace_tokens: "and w.generation = t.generation" => "",
        "lease_batches::outdated_request_changes_nothing";
    "batch compares no server run" replace_tokens: "w.server_run = run and" => "",
        "lease_batches::outdated_request_changes_nothing";
    "repeated request is refused" take: "if seen.number = next.number and seen.holder = next.holder then" => "if false then",
        "sql_leases::repeated_request_returns_the_same_token";
    "secret does not depend on the server run" make_token: " || convert_to(server_run, 'UTF8')" => "",
        "lock_to_token::lock_has_the_owner_that_follows_from_the_token";

    // Released is dead.
    "deleted fence starts at 1 again" read_fence: "t.number < f.number" => "false",
        "idle_fences::released_token_never_comes_back_after_its_fence_was_deleted";
    "released token writes" release: "next.holder := null;" => "",
        "enter::released_token_does_not_enter";
    "lease of an old copy is renewed" renew: "t.ttl is null or t.expires_at > pg_postmaster_start_time() - interval '10 min'" => "true",
        "sql_leases::lease_that_had_long_expired_before_a_restart_is_over";
    "restarted worker gets the token of its predecessor" acquire: "and seen.expires_at > clock_timestamp() then" => "then",
        "sql_leases::repeated_request_gets_a_new_token_after_expiry";

    // Reserved for one run.
    "release ends the reservation" release: "case when not unused then seen.once end" => "null",
        "sql_leases::reserved_fence_is_not_acquired_before_its_time_is_over";
    "reserved fence is acquired" acquire: "or fencegate.is_reserved(seen, nonce)" => "",
        "sql_leases::reserved_fence_is_not_acquired_before_its_time_is_over";
    "lost answer costs the run" is_reserved: "and seen.holder is distinct from fencegate.token_hash(fencegate.make_token(seen.number, nonce, seen.server_run))" => "",
        "leases::repeated_request_passes_its_own_reservation";
    "batch takes a reserved fence" replace_tokens: "and (t.granted_at + t.once > clock_timestamp()) is not true" => "",
        "lease_batches::fence_that_was_released_in_a_batch_stays_reserved";
    "reserved fence is deleted" delete_idle_fences: "and (t.granted_at + t.once > clock_timestamp()) is not true" => "",
        "sql_leases::reserved_fence_is_not_acquired_before_its_time_is_over";

    // All or nothing.
    "fenced commit is asynchronous" admits: "set_config('synchronous_commit', 'on', true)" => "null",
        "durability::leases_and_fenced_writes_survive_a_crash_where_commits_are_asynchronous";
    "lease is asynchronous" prepare_handover: "perform set_config('synchronous_commit', 'on', true);" => "null;",
        "durability::leases_and_fenced_writes_survive_a_crash_where_commits_are_asynchronous";
    "repeated release does not wait for the standby" require_durable_commit: "perform pg_logical_emit_message(true, 'fencegate', ''::text);" => "",
        "durability::repeated_release_waits_for_the_standby";

    // No operator.
    "token of an earlier server run writes" admits: "and t.server_run = fencegate.server_run()" => "",
        "recovery::postgres::standby_is_promoted_without_the_last_commits";
    "lease outlives a failover" renew: "or t.timeline = fencegate.timeline()" => "or true",
        "recovery::postgres::standby_is_promoted_with_every_commit";
    "lease of before a failover keeps others out" acquire: "and (seen.server_run = run or seen.timeline = fencegate.timeline())" => "",
        "recovery::postgres::standby_is_promoted_with_every_commit";
    "version comes back after a failover" new_version: "return (extract(epoch from clock_timestamp()) * 1000000)::bigint" => "return 0::bigint",
        "recovery::postgres::standby_is_promoted_without_the_last_commits";
}

/// Runs the test of a defect, and returns the message that it fails with. Returns an error if it passes.
fn check(defect: &Defect, folder: &Path) -> Result<String, String> {
    let folders = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/sql")).unwrap();
    let mut sources = folders.map(|folder| folder.unwrap().path().join(format!("{}.sql", defect.file)));
    let sql = std::fs::read_to_string(sources.find(|source| source.exists()).unwrap()).unwrap();
    if sql.matches(defect.text).count() != 1 {
        return Err(format!("its text is not once in {}.sql", defect.file));
    }
    let file = folder.join(defect.name.replace(' ', "-"));
    std::fs::write(&file, sql.replace(defect.text, defect.replacement)).unwrap();
    let log = file.with_extension("log");
    let mut test = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", defect.test, "--nocapture"])
        .env("FENCEGATE_TEST_DEFECT", &file)
        .stdout(Stdio::null())
        .stderr(File::create(&log).unwrap())
        .spawn()
        .unwrap();
    let started = Instant::now();
    let status = loop {
        match test.try_wait().unwrap() {
            None if started.elapsed() < TEST_TIME_LIMIT => std::thread::sleep(Duration::from_millis(20)),
            status => break status,
        }
    };
    let Some(status) = status else {
        test.kill().unwrap();
        test.wait().unwrap();
        return Ok("it does not end".into());
    };
    if status.success() {
        return Err(format!("{} passes", defect.test));
    }
    let log = std::fs::read_to_string(log).unwrap();
    if status.code() == Some(INVALID_DEFECT) {
        return Err(log);
    }
    let message = log
        .lines()
        .skip_while(|line| !line.contains("panicked at "))
        .skip(1);
    Ok(message
        .take_while(|line| !line.starts_with("note: ") && !line.starts_with("stack "))
        .collect::<Vec<_>>()
        .join(" "))
}

#[test]
fn every_defect_is_caught_by_its_test() {
    let chosen = std::env::var("FENCEGATE_DEFECT").ok();
    let defects = DEFECTS
        .iter()
        .filter(|defect| chosen.as_ref().is_none_or(|chosen| chosen == defect.name));
    let (waiting, missed, folder) = (
        Mutex::new(defects.collect::<VecDeque<_>>()),
        Mutex::new(Vec::new()),
        folder("defects"),
    );
    assert!(!waiting.lock().unwrap().is_empty(), "there is no such defect");
    std::thread::scope(|threads| {
        for _ in 0..3 {
            threads.spawn(|| {
                loop {
                    let Some(defect) = waiting.lock().unwrap().pop_front() else {
                        return;
                    };
                    match check(defect, folder.path()) {
                        Ok(message) => println!("{}: {message}", defect.name),
                        Err(error) => missed.lock().unwrap().push(format!("{}: {error}", defect.name)),
                    }
                }
            });
        }
    });
    let missed = missed.into_inner().unwrap();
    assert!(missed.is_empty(), "{missed:#?}");
}
