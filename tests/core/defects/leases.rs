//! Defects of tokens, leases, records and the history, by the promise that they break.

defects! {
    // Locked out before you begin.
    "enter takes no lock" admits: "pg_advisory_xact_lock_shared(fencegate.token_lock(hash))" => "hash",
        "rule::handover::old_holder_commits_before_the_handover_or_never"
        fails "a commit after the handover left: Ok(1)";
    "lock and check share a snapshot" admits: "language plpgsql volatile" => "language plpgsql stable",
        "rule::handover::enter_waits_for_a_handover_and_is_refused"
        fails "entering.await .. read committed left: Ok(true)";
    "enter trusts an old snapshot" admits: "not like 'read %'" => "= 'none'",
        "rule::handover::enter_after_a_handover_is_refused_whatever_the_snapshot"
        fails "repeatable read left: Ok(true)";
    "old snapshot locks no row" admits: "\"POSIX\" for key share" => "\"POSIX\"",
        "rule::generated_orders::no_write_commits_under_a_replaced_token_and_no_holder_is_hindered"
        fails "a write under a replaced token";
    "hand-over changes no key" admits:
        "create or replace" => "drop index fencegate.current_token_holder; create or replace",
        "rule::generated_orders::no_write_commits_under_a_replaced_token_and_no_holder_is_hindered"
        fails "a write under a replaced token";
    "stale token keeps the row locked" require_recent_snapshot:
        "raise exception using errcode = 'ZF001';" => "",
        "rule::generated_orders::no_write_commits_under_a_replaced_token_and_no_holder_is_hindered"
        fails "the next holder was blocked";
    "handover waits for no writer" replace_token: "if seen.holder is not null and" => "if false and",
        "rule::handover::old_holder_commits_before_the_handover_or_never"
        fails "a commit after the handover left: Ok(1)";
    "stalled writers are not disconnected" end_writers:
        "if pg_terminate_backend(writer) then" => "if false then",
        "rule::handover::latency::stalled_writer_delays_a_handover_only_briefly"
        fails "started.elapsed() < MAX_HANDOVER";
    "release overtakes a takeover" release:
        "perform pg_advisory_xact_lock(fencegate.takeover_lock(hash));" => "",
        "rule::handover::holder_that_was_disconnected_learns_of_its_loss" fails "the lease outlived force_release";
    "uncommitted acquisition has no time limit" limit_idle_time:
        "present = '0' or present::interval > longest::interval" => "false",
        "rule::handover::client_that_does_not_commit_its_acquisition_is_disconnected"
        fails "the session may stay idle left";
    "uncommitted renewal holds no lock" renew:
        "not pg_try_advisory_xact_lock_shared(fencegate.token_lock(hash))" => "false",
        "rule::handover::client_that_does_not_commit_its_renewal_is_disconnected"
        fails "due to lock timeout .. fencegate.acquire";
    "short transactions are spared for ever" end_writers: "and clock_timestamp() < end_all" => "",
        "rule::handover::holder_that_goes_on_writing_is_disconnected"
        fails "transaction is still open .. fencegate.take";
    "writers of a renewed lease are ended" end_writers: "seen.name is not null and" => "false and",
        "rule::handover::writer_of_a_lease_that_is_renewed_during_a_handover_goes_on"
        fails "terminating connection .. commit";
    "renewal queues behind the next holder" renew:
        "not pg_try_advisory_xact_lock_shared(fencegate.token_lock(hash))"
        => "pg_advisory_xact_lock_shared(fencegate.token_lock(hash)) is null",
        "rule::handover::writer_of_a_lease_that_is_renewed_during_a_handover_goes_on"
        fails "terminating connection .. commit";
    "renewed lease is taken" replace_token:
        "and (next.holder is null or t.expires_at is not distinct from seen.expires_at)" => "",
        "rule::handover::lease_that_is_renewed_during_a_handover_stays" fails "acquiring.await .. left: Some(";
    "fence changes hands at any isolation level" prepare_handover: "not like 'read %'" => "= 'none'",
        "leases::sql_leases::fence_changes_hands_at_read_committed_only"
        fails "acquire('g') at repeatable read left: Ok(1)";
    "batch waits for no writer" replace_tokens:
        "when fencegate.try_lock_token(t.holder) then t.holder" => "else t.holder",
        "leases::lease_batches::fence_with_a_writer_is_left_alone_and_others_are_taken"
        fails "left: \"{1,2}\" right: \"{2}\"";
    "fast release waits for no writer" release_idle:
        "fencegate.try_lock_token(hash)" => "true",
        "rule::handover::fast_paths::writer_commits_before_the_release_or_never"
        fails "a commit after the release left: Ok(1)";
    "handover ignores registered sessions" try_lock_token: "if not found then" => "if true then",
        "rule::registered_sessions::reset_session_is_gone_before_its_token_is_replaced"
        fails "the session outlived take";
    "old list of sessions hides a registered one" registered_sessions:
        "perform pg_stat_clear_snapshot();" => "",
        "rule::registered_sessions::reset_session_is_gone_before_its_token_is_replaced"
        fails "the session outlived take";
    "reused process id counts as registered" is_connected: "a.backend_start = s.backend_start" => "true",
        "rule::registered_sessions::later_session_with_the_same_process_id_stays_connected"
        fails "the later session left: Err(";
    "rollback leaves a session registered" registered_sessions: "s.xmax = 0 and " => "",
        "rule::registered_sessions::session_stays_connected_in_whichever_transaction_it_has_left" fails "begin";
    "holder with an old snapshot is refused" admits:
        "perform fencegate.require_recent_snapshot(fence);" => "null;",
        "rule::handover::fast_paths::old_snapshot_notices_an_acquisition_and_a_release"
        fails "after the acquisition left: Err(\"ZF001\")";
    "fast acquisition at any isolation level" acquire_free: ", fencegate.prepare_handover()" => "",
        "leases::sql_leases::fence_changes_hands_at_read_committed_only"
        fails "acquire('released') at repeatable read left: Ok(1)";
    "fast release at any isolation level" release_idle: "fencegate.prepare_handover()" => "null",
        "leases::sql_leases::fence_changes_hands_at_read_committed_only" fails "release('f' .. left: Ok(1)";
    "uncommitted renewals have no time limit" renew_many: "perform fencegate.limit_idle_time('3s');" => "",
        "leases::lease_batches::renewals::client_that_does_not_commit_its_renewals_is_disconnected"
        fails "keeps the fence left: Err(\"55P03\")";
    "renewals wait for a locked row" renew_many: " skip locked" => "",
        "leases::lease_batches::renewals::fence_that_is_changing_hands_is_left_out_and_holds_up_no_other"
        fails "the batch has waited left";

    // Only the current token writes.
    "any token enters" admits:
        "t.holder = hash and t.name = fence collate \"POSIX\" and" => "t.name = fence collate \"C\" and",
        "rule::enter::only_the_current_token_enters" fails "left: Ok(true) right: Err(\"ZF001\")";
    "enter accepts null as a token" is_token:
        "left(token, 19) collate \"C\" <= '9223372036854775807'), false)" => "true), true)",
        "rule::enter::malformed_arguments_are_refused" fails "enter('f', null) left: Err(\"ZF001\")";
    "every role may call every function" revoke:
        "revoke execute on routine %s from public"
        => "grant execute on routine %s to public",
        "database::roles::program_cannot_get_around_the_rule" fails "left: Ok(1) right: Err(\"42501\")";
    "record is written without the lock" write_record:
        "not pg_try_advisory_xact_lock_shared(fencegate.token_lock(token_holder))" => "false",
        "rule::handover::fast_paths::write_of_a_record_keeps_its_token_from_being_replaced"
        fails "the write holds no lock left: Ok(1)";
    "locked records hold up the others" write_records: "for update skip locked" => "for update",
        "rule::record_batches::batch_skips_a_locked_record" fails "left: Err(\"55P03\")";
    "locked record counts as absent" write_records:
        "is null and exists (" => "is null and false and exists (",
        "rule::record_batches::batch_skips_a_locked_record" fails "left: Ok(Some(\"condition\"))";
    "fence is deleted under its writer" delete_idle_fences:
        "not fencegate.try_lock_token(seen.holder)" => "false",
        "leases::idle_fences::fence_stays_while_a_transaction_writes_under_its_expired_token"
        fails "delete( .. left: \"1\" right: \"0\"";
    "cached plan of enter reads all fences" admits: " set enable_seqscan = off" => "",
        "rule::enter::plan_from_a_small_table_reads_no_other_fences" fails "session.text(scans) .. left";

    // One holder per token.
    "handover does not compare the row" replace_token:
        "and t.number = seen.number and t.holder is not distinct from seen.holder" => "or t.name = seen.name",
        "rule::handover::lease_that_is_renewed_during_a_handover_stays" fails "acquiring.await .. left: Some(";
    "take compares no generation" take: "or generation <> seen.generation" => "",
        "leases::sql_leases::force_release_ends_the_lease_and_acquisitions_under_way"
        fails "value(&take) .. left: Some(";
    "take compares no server run" take: "server_run <> run or" => "",
        "leases::lock_to_token::restart_of_postgres_between_lock_and_exchange_makes_the_acquisition_begin_again"
        fails "LockCall::Acquire .. left: (1, 0)";
    "batch compares no generation" replace_tokens: "and w.generation = t.generation" => "",
        "leases::lease_batches::outdated_request_changes_nothing" fails "&outdated .. left: \"{1}\"";
    "batch compares no server run" replace_tokens: "w.server_run = run and" => "",
        "leases::lease_batches::outdated_request_changes_nothing" fails "&outdated .. left: \"{1}\"";
    "repeated request is refused" take:
        "if seen.number = next.number and seen.holder = next.holder then" => "if false then",
        "leases::sql_leases::repeated_request_returns_the_same_token" fails "text(&request) .. left: \"2-";
    "secret does not depend on the server run" make_token: " || convert_to(server_run, 'UTF8')" => "",
        "leases::lock_to_token::lock_has_the_owner_that_follows_from_the_token" fails "backend.put .. Refused";
    "fast acquisition takes a held fence" acquire_free: "(t.holder, t.once)" => "(t.once)",
        "rule::handover::fast_paths::released_fence_goes_to_one_of_two_clients"
        fails "both clients have the fence left: Some(";
    "fast acquisition compares no number" acquire_free: "and (over is null or t.number = over)" => "",
        "leases::sql_leases::released_fence_is_not_acquired_over_another_number"
        fails "a late request got the fence left: Some(";
    "any token renews in a batch" renew_many: "t.holder = fencegate.token_hash(w.token) and" => "",
        "leases::lease_batches::renewals::only_current_tokens_are_renewed" fails "left: \"{1,2,3,5}\"";
    "request gets two slots" acquire_slot: "when own is null" => "when true",
        "leases::waiters::slots::repeated_request_gets_no_second_slot" fails "repeated, granted .. \"export.slot-2\"";

    // Released is dead.
    "deleted fence starts at 1 again" read_fence: "t.number < f.number" => "false",
        "leases::idle_fences::released_token_never_comes_back_after_its_fence_was_deleted"
        fails "second.number() > first.number()";
    "released token writes" release_idle: "set holder = null, " => "set ",
        "rule::enter::released_token_does_not_enter" fails "late.enter .. `Ok` value: true";
    "lease of an old copy is renewed" is_renewable:
        "t.ttl is null or t.expires_at > pg_postmaster_start_time() - interval '10 min'" => "true",
        "leases::sql_leases::lease_that_had_long_expired_before_a_restart_is_over" fails "&old .. left: Ok(true)";
    "restarted worker gets the token of its predecessor" repeat_grant:
        "and (t.ttl is null or t.expires_at > clock_timestamp())" => "",
        "leases::sql_leases::repeated_request_gets_a_new_token_after_expiry" fails "next.number() > paused.number()";
    "token of a job writes after its release" release: "next.holder := null;" => "",
        "leases::sql_leases::history::history_tells_how_each_lease_ended" fails "left: \"failed, held\"";
    "batch renews a lease of an old copy" renew_many: "and fencegate.is_renewable(t, run)" => "",
        "leases::lease_batches::renewals::renewal_after_a_restart_lets_the_token_write_again"
        fails "left: \"{1,2,3,4}\"";

    // Reserved for one run.
    "release ends the reservation" release: "case when unused is not true then seen.once end" => "null",
        "leases::waiters::several_fences_are_reserved_together" fails "a is not reserved left: Some(";
    "reserved fence is acquired" acquire: "or fencegate.is_reserved(seen, nonce)" => "",
        "leases::sql_leases::reserved_fence_is_not_acquired_before_its_time_is_over"
        fails "fencegate.acquire .. left: Some(";
    "lost answer costs the run" is_reserved: "and fencegate.is_granted_to(seen, nonce) is not true" => "",
        "leases::repeated_request_passes_its_own_reservation" fails "its own reservation .. Skip";
    "batch takes a reserved fence" replace_tokens:
        "and (fencegate.reserved_until(t) > clock_timestamp()) is not true" => "",
        "leases::lease_batches::fence_that_was_released_in_a_batch_stays_reserved"
        fails "left: \"{1,2}\" right: \"{2}\"";
    "reserved fence is deleted" delete_idle_fences:
        "and (fencegate.reserved_until(t) > clock_timestamp()) is not true" => "",
        "leases::sql_leases::reserved_fence_is_not_acquired_before_its_time_is_over"
        fails "delete_idle_fences .. left: \"1\"";
    "fast acquisition takes a reserved fence" acquire_free: "(t.holder, t.once)" => "(t.holder)",
        "leases::waiters::several_fences_are_reserved_together" fails "f is not reserved left: Some(";

    // All or nothing.
    "fenced commit is asynchronous" admits: "set_config('synchronous_commit', 'on', true)" => "null",
        "database::durability::leases_and_fenced_writes_survive_a_crash_where_commits_are_asynchronous"
        fails "from entry left: \"f\"";
    "lease is asynchronous" prepare_handover:
        "perform set_config('synchronous_commit', 'on', true);" => "null;",
        "database::durability::leases_and_fenced_writes_survive_a_crash_where_commits_are_asynchronous"
        fails "where holder is not null left: \"f\"";
    "repeated release does not wait for the standby" require_durable_commit:
        "ignored := setval('fencegate.durable_commit', 1);" => "",
        "database::durability::repeated_release_waits_for_the_standby" fails "OutcomeUnknown .. Ok(false)";
    "read-only transaction does not wait for the standby" require_durable_commit:
        "perform pg_logical_emit_message(true, 'fencegate', ''::text);" => "",
        "database::durability::read_only_transaction_waits_for_the_standby" fails "has not waited";

    // No operator.
    "token of an earlier server run writes" admits: "and t.server_run = fencegate.server_run()" => "",
        "recovery::postgres::standby_is_promoted_without_the_last_commits"
        fails "session.enter .. `Ok` value: true";
    "lease outlives a failover" is_renewable: "t.timeline = fencegate.timeline()" => "true",
        "leases::sql_leases::failover_ends_a_living_lease" fails "the lease goes on left: Ok(true)";
    "lease of before a failover keeps others out" is_held: "t.timeline = fencegate.timeline()" => "true",
        "leases::sql_leases::failover_ends_a_living_lease" fails "the fence is still held";
    "version comes back after a failover" new_version:
        "return (extract(epoch from clock_timestamp()) * 1000000)::bigint" => "return 0::bigint",
        "recovery::postgres::standby_is_promoted_without_the_last_commits"
        fails "two states of a record have the same version";

    // One lock for all services.
    "take displaces another service" take:
        "ttl is not null and fencegate.is_held_elsewhere(seen, service)" => "false",
        "leases::sql_leases::outside_leases::lock_holder_waits_for_a_living_lease_of_another_service"
        fails "a lease of Postgres was taken";
    "batch displaces another service" replace_tokens:
        "and not fencegate.is_held_elsewhere(t, w.service)" => "",
        "leases::sql_leases::outside_leases::lock_holder_waits_for_a_living_lease_of_another_service"
        fails "a lease of Postgres was taken";
    "outside lease never expires" replace_token: "coalesce(next.ttl, next.lock_ttl)" => "next.ttl",
        "leases::sql_leases::outside_leases::postgres_waits_for_an_outside_lease_until_it_expires"
        fails "f is held by a lock in etcd";
    "outage ends an outside lease" lease_end: "pg_postmaster_start_time() + t.lock_ttl" => "null",
        "leases::sql_leases::outside_leases::outside_lease_has_one_ttl_after_a_restart"
        fails "the outage ended the lease left: Some(";
    "token inherits an expiry" take:
        "next.lock_ttl := ttl;" => "next.lock_ttl := coalesce(ttl, seen.lock_ttl);",
        "leases::sql_leases::outside_leases::take_without_a_ttl_replaces_every_token_and_leaves_no_expiry"
        fails "expiry is left left: \"f\"";

    // Waiters take turns.
    "fast acquisition passes the queue" acquire_free: "elsif takes_turns then" => "elsif false then",
        "leases::waiters::waiters_take_turns" fails "a waiter was overtaken left: Some(";
    "late call of a waiter acquires" acquire_free: "over >= w.first_number and " => "",
        "leases::waiters::waiter_needs_only_a_number_that_it_saw_in_the_queue" fails "b left: true";
    "slot passes the queue" acquire_slot: "free[ahead + 1:]" => "free",
        "leases::waiters::slots::first_waiter_gets_whichever_slot_is_free_first"
        fails "a waiter was overtaken left: Some(";
    "small limit blocks a higher slot" waiters_ahead: "and (slot is null or w.slots >= slot)" => "",
        "leases::waiters::slots::waiter_with_a_small_limit_keeps_no_other_from_a_higher_slot"
        fails "a free slot stays unused left: None";
    "last waiter is woken" wake_next: "order by w.since," => "order by w.since desc,",
        "leases::waiters::notifications::every_release_wakes_the_first_waiter_only" fails "left: [2] right: [3]";
    "releases notify side by side" wake_next:
        "and pg_try_advisory_xact_lock(hashtextextended('fencegate.wake_next', 7411))" => "",
        "leases::waiters::notifications::releases_with_waiters_wait_for_a_standby_side_by_side" fails "did not hold";
    "queue reads former waiters" waiters_ahead: " set enable_bitmapscan = off" => "",
        "leases::sql_leases::plans::queue_does_not_read_former_waiters_again" fails "former waiters were read";
    "cached plan reads all fences" acquire_free: " set enable_seqscan = off" => "",
        "leases::sql_leases::plans::no_function_reads_a_whole_table" fails "all rows were read left: Some(";

    // History.
    "busy fence has no bound" prune_history: "offset 100 " => "offset 1000 ",
        "leases::sql_leases::history::busy_fence_pushes_out_neither_a_quiet_one_nor_its_own_last_success"
        fails "left: \"busy failed 2 251";
    "history has no bound" record_lease: "entry % 1000 = 0" => "false",
        "leases::sql_leases::history::history_of_ever_new_names_is_bounded_and_spares_jobs" fails "left: \"50999";
    "any token corrects the history" record_late_release: " and e.holder = hash" => "",
        "leases::sql_leases::history::release_that_is_overtaken_is_no_takeover" fails "history of d left: \"held\"";

    // One successful run for each scheduled time.
    "failure stores its time" record_lease: "if outcome = 'released' then" => "if true then",
        "jobs::scheduled_runs::only_a_success_stores_its_time" fails "lease.await.unwrap().unwrap() .. Done";
    "time is checked before the lease only" begin_run:
        " or fencegate.run_state(fence, scheduled_for, backfill) <> 'due'" => "",
        "jobs::scheduled_runs::time_is_checked_again_under_the_lease" fails "the time ran twice";
    "broken lease stores its time" release: "if is_broken and outcome = 'released'" => "if false",
        "jobs::scheduled_runs::completion::run_whose_write_a_failover_has_lost_is_not_done"
        fails "the run of nightly gave Ok";
    "second transaction completes again" complete_run: "strpos(completed, encode(hash, 'hex')) = 0" => "false",
        "jobs::scheduled_runs::verdicts::retry_is_rolled_back_if_the_first_transaction_commits"
        fails "bills after a commit left: \"2\"";
    "old release ignores exactly_once" record_lease: "ended.holder) is not null" => "ended.holder) = ''",
        "jobs::scheduled_runs::verdicts::no_kind_of_release_is_a_success_of_a_run_that_is_exactly_once"
        fails "left: [Failed, Released]";
    "old snapshot hides the verdict" complete_run: " for share" => "",
        "jobs::scheduled_runs::verdicts::failure_beside_a_reader_that_stays_connected_is_final"
        fails "a failed run was completed";
    "open write is a success" open_access: "then 'write'" => "then 'read'",
        "jobs::scheduled_runs::verdicts::database_finds_an_open_write_that_the_client_does_not_see"
        fails "a lost write was a success";
    "fast release of a broken lease" release_idle: " and t.server_run = fencegate.server_run()" => "",
        "jobs::scheduled_runs::completion::run_whose_write_a_failover_has_lost_is_not_done"
        fails "a broken lease was released cleanly";
}
