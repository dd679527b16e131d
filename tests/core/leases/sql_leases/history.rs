//! The views `history` and `troubled_fences`, and the bounds of the table behind them.

use testkit::Session;

use super::backend;

/// Makes the leases that are held old enough for the history.
const AGE: &str = "update fencegate.current_token set granted_at = granted_at - interval '2 s'";

/// Keeps the leases that are held below a second, however slow the machine is.
const KEEP_BRIEF: &str = "update fencegate.current_token set granted_at = now() + interval '1 h'";

/// Returns a fence's leases, oldest first, each as its outcome, its exit code, `job` and `taken`.
async fn history(session: &mut Session, fence: &str) -> String {
    let query = format!(
        "select string_agg(concat_ws(' ', outcome, exit_code, case when job then 'job' end,
                                     case when taken_over_at is not null then 'taken' end),
                           ', ' order by number)
           from fencegate.history where fence = '{fence}'"
    );
    session.value(&query).await.unwrap_or_default()
}

#[tokio::test]
async fn history_tells_how_each_lease_ended() {
    let (_backend, mut session) = backend().await;
    let expire = "update fencegate.current_token set expires_at = now()";
    let batch = "replace_tokens('{f}', '{{token}}', null, null, null, null, null, null)";
    let batch_take =
        "replace_tokens('{f}', null, array[number + 1], array[server_run], array[generation], null,
                                     null, array[gen_random_uuid()]) from fencegate.fence_state('f')";
    for (options, meanwhile, end, expected) in [
        ("", KEEP_BRIEF, "release('f', '{token}')", ""),
        ("", KEEP_BRIEF, batch, ""),
        ("", AGE, "release('f', '{token}')", "released"),
        (
            "",
            AGE,
            "release('f', '{token}', null, null, null, null, null)",
            "released",
        ),
        ("", AGE, batch, "released"),
        (
            "",
            KEEP_BRIEF,
            "release('f', '{token}', failed => true)",
            "failed",
        ),
        (
            "",
            KEEP_BRIEF,
            "release('f', '{token}', job => true)",
            "released job",
        ),
        (
            "",
            KEEP_BRIEF,
            "release('f', '{token}', exit_code => 0)",
            "released 0 job",
        ),
        (
            "",
            KEEP_BRIEF,
            "release('f', '{token}', exit_code => 3)",
            "failed 3 job",
        ),
        (
            ", once => '1 h'",
            KEEP_BRIEF,
            "release('f', '{token}')",
            "released job",
        ),
        (", once => '1 h'", KEEP_BRIEF, batch, "released job"),
        (
            ", once => '1 h'",
            AGE,
            "release('f', '{token}', unused => true)",
            "",
        ),
        ("", KEEP_BRIEF, "force_release('f')", "forced"),
        ("", KEEP_BRIEF, "renew('f', '{token}')", "held"),
        ("", expire, "fence_state('f')", "expired"),
        ("", expire, "acquire('f')", "expired taken, held"),
        ("", expire, "take('f')", "expired taken, held"),
        ("", expire, batch_take, "expired taken, held"),
        ("", expire, "delete_idle_fences('0 s')", "expired"),
    ] {
        session
            .must("delete from fencegate.current_token; delete from fencegate.ended_lease")
            .await;
        let token = session
            .text(&format!("select fencegate.acquire('f', '1 h'{options})"))
            .await;
        session.must(meanwhile).await;
        session
            .must(&format!("select fencegate.{}", end.replace("{token}", &token)))
            .await;
        assert_eq!(
            history(&mut session, "f").await,
            expected,
            "history after {end}{options}"
        );
    }
}

#[tokio::test]
async fn expired_lease_ends_at_its_expiry_and_keeps_its_holder() {
    let (_backend, mut session) = backend().await;
    session
        .must(
            "select fencegate.take('f', number => 70, service => 'etcd', label => 'first', ttl => '1 s');
             update fencegate.current_token
                set granted_at = '2020-01-01 02:00', expires_at = '2020-01-01 02:05', lock_ttl = '0';
             select fencegate.acquire('f', label => 'second')",
        )
        .await;
    let entry = "select concat_ws(' ', number, service, label, ended_at - granted_at,
                                  taken_over_at > now() - interval '1 min')
                   from fencegate.history where outcome = 'expired'";
    assert_eq!(session.text(entry).await, "70 etcd first 00:05:00 t");
}

#[tokio::test]
async fn expiry_stays_in_the_history_at_its_own_time() {
    let (_backend, mut session) = backend().await;
    let etcd = "take('f', service => 'etcd', ttl => '1 h')";
    let batch = "replace_tokens('{f}', '{{token}}', null, null, null, null, null, null)";
    let expire = "update fencegate.current_token
                     set granted_at = now() - interval '1 h', expires_at = now() - interval '88 s',
                         lock_ttl = lock_ttl * 0";
    let entry = "select concat_ws(' ', outcome, ended_at - granted_at = '3512 s', forced_by,
                                  (select t.at = h.ended_at from fencegate.troubled_fences t))
                   from fencegate.history h where outcome <> 'held'";
    for (begin, end, expected) in [
        (etcd, "release('f', '{token}')", "expired t t"),
        (etcd, "release('f', '{token}', failed => true)", "expired t t"),
        (etcd, batch, "expired t t"),
        (etcd, "release('f', '{token}', exit_code => 0)", "released f"),
        (etcd, "force_release('f')", "expired t postgres t"),
        ("acquire('f')", "force_release('f')", "expired t postgres t"),
        ("acquire('f')", "acquire('f')", "expired t t"),
        ("acquire('f')", "release('f', '{token}')", "released f"),
    ] {
        session
            .must("delete from fencegate.current_token; delete from fencegate.ended_lease")
            .await;
        let token = session.text(&format!("select fencegate.{begin}")).await;
        session.must(expire).await;
        session
            .must(&format!("select fencegate.{}", end.replace("{token}", &token)))
            .await;
        assert_eq!(session.text(entry).await, expected, "{end} after {begin}");
    }
}

#[tokio::test]
async fn log_of_postgres_names_the_fence_of_a_terminated_writer() {
    let (mut backend, mut session) = backend().await;
    let mut writer = backend.session().await;
    let token = writer.acquire("billing").await;
    writer.begin("read committed").await;
    writer.enter("billing", &token).await.unwrap();
    session.expire("billing").await;
    session.acquire("billing").await;
    writer.assert_terminated().await;
    let log = backend.postgres.as_mut().unwrap().process().log();
    let ended = format!("fencegate: ended session {},", writer.pid);
    let line = log.lines().find(|line| line.contains(&ended));
    assert!(line.is_some_and(|line| line.ends_with("\"billing\"")), "{log}");
}

/// The holder releases its lock and its token at once, and the next holder of the lock is faster.
#[tokio::test]
async fn release_that_is_overtaken_is_no_takeover() {
    let (_backend, mut session) = backend().await;
    let late = "update fencegate.ended_lease set release_due_at = now()";
    let soon = "update fencegate.ended_lease set release_due_at = release_due_at + interval '1 h'";
    let release = "release('{fence}', '{token}', exit_code => 3)";
    let stranger = "release('{fence}', '1-00000000000000000000000000000000')";
    for (fence, next_service, meanwhile, end, expected) in [
        ("a", "etcd", soon, release, "failed 3 job, held"),
        (
            "b",
            "etcd",
            soon,
            "force_release('{fence}', 1)",
            "forced taken, held",
        ),
        ("c", "etcd", late, release, "expired taken, held"),
        ("d", "etcd", soon, stranger, "expired taken, held"),
        ("e", "redis", soon, release, "expired taken, held"),
    ] {
        let take = format!("select fencegate.take('{fence}', service => 'etcd', ttl => '1 h')");
        let token = session.text(&take).await;
        session
            .must(&format!(
                "select fencegate.take('{fence}', service => '{next_service}')"
            ))
            .await;
        session.must(meanwhile).await;
        let end = end.replace("{fence}", fence).replace("{token}", &token);
        assert_eq!(session.text(&format!("select fencegate.{end}")).await, "f");
        assert_eq!(history(&mut session, fence).await, expected, "history of {fence}");
    }
}

/// Runs a job so many times. `fence` is an expression, and may use the number `n` of the run.
async fn run_jobs(session: &mut Session, fence: &str, runs: u32, outcome: &str) {
    let jobs = format!(
        "select count(fencegate.release({fence}, fencegate.acquire({fence}), {outcome}))
           from generate_series(1, {runs}) n"
    );
    session.must(&jobs).await;
}

#[tokio::test]
async fn busy_fence_pushes_out_neither_a_quiet_one_nor_its_own_last_success() {
    let (_backend, mut session) = backend().await;
    run_jobs(&mut session, "'monthly'", 1, "exit_code => 0").await;
    run_jobs(&mut session, "'busy'", 1, "exit_code => 0").await;
    run_jobs(&mut session, "'busy'", 250, "exit_code => 1").await;
    let kept =
        "select string_agg(concat_ws(' ', fence, outcome, oldest, newest), ', ' order by fence, outcome)
                  from (select fence, outcome, min(number) as oldest, max(number) as newest
                          from fencegate.history group by 1, 2) kept";
    let expected = "busy failed 152 251, busy released 1 1, monthly released 1 1";
    assert_eq!(session.text(kept).await, expected, "the wrong leases are kept");
}

#[tokio::test]
async fn history_of_ever_new_names_is_bounded_and_spares_jobs() {
    let (_backend, mut session) = backend().await;
    run_jobs(&mut session, "'monthly'", 1, "exit_code => 0").await;
    session
        .must(
            "insert into fencegate.ended_lease (fence, number, granted_at, ended_at, outcome, job)
             select 'old-' || n, 1, now(), now(), 'released', false from generate_series(1, 50900) n",
        )
        .await;
    run_jobs(&mut session, "'order-' || n", 99, "failed => true").await;
    let kept = "select concat_ws(' ', count(*) filter (where not job), count(*) filter (where job),
                                 count(*) filter (where fence like 'order-%')) from fencegate.history";
    assert_eq!(
        session.text(kept).await,
        "50000 1 99",
        "the wrong leases are kept"
    );
}

#[tokio::test]
async fn troubled_fences_have_their_newest_trouble_of_the_last_day() {
    let (_backend, mut session) = backend().await;
    run_jobs(&mut session, "'yesterday'", 1, "exit_code => 1").await;
    session
        .must("update fencegate.ended_lease set ended_at = now() - interval '25 h'")
        .await;
    run_jobs(&mut session, "'good'", 1, "exit_code => 0").await;
    run_jobs(&mut session, "'job-' || n", 2, "exit_code => 1").await;
    session
        .must(
            "select fencegate.acquire('living', '1 h'), fencegate.acquire('dead');
             update fencegate.current_token set expires_at = now() where name = 'dead';
             select fencegate.record_rejections('guard', '{c}', '{job-2}', '{stale}',
                                                '{1}', '{1}', '{0}', '{1}')",
        )
        .await;
    let troubles =
        "select string_agg(name || ' ' || trouble, ', ' order by name) from fencegate.troubled_fences";
    assert_eq!(
        session.text(troubles).await,
        "dead expired, job-1 failed, job-2 refused"
    );
}

#[tokio::test]
async fn lost_lock_expires_unless_it_is_regained() {
    let (_backend, mut session) = backend().await;
    let release = "fencegate.release('{fence}', '{token}')";
    let soon = "update fencegate.ended_lease set release_due_at = now() + interval '1 h'";
    for (fence, service, is_taken_over, end, expected) in [
        ("a", "etcd", false, release, "expired"),
        ("b", "etcd", true, release, "expired taken, held"),
        (
            "c",
            "etcd",
            false,
            "fencegate.renew('c', '{token}', '1 h', regained => true)",
            "held",
        ),
        // A gateway of another lock service never finds the lock.
        ("d", "redis", false, "null", "held"),
    ] {
        let take = format!("select fencegate.take('{fence}', service => 'etcd', ttl => '1 h')");
        let token = session.text(&take).await;
        if is_taken_over {
            session.must(&format!("{take}; {soon}")).await;
        }
        let end = end.replace("{fence}", fence).replace("{token}", &token);
        let lose = format!("select fencegate.record_lost_lock('{fence}', '{token}', '{service}')");
        session.must(&format!("{lose}; select {end}")).await;
        assert_eq!(history(&mut session, fence).await, expected, "history of {fence}");
    }
}
