//! Data that a release stored is opened, and its protections hold.

use testkit::{Postgres, Session};

use super::{
    BASELINES, Baseline, V0_1_0, V0_1_1, V0_1_2, V0_1_3, V0_1_4, V0_1_5, V0_1_6, V0_1_7, V0_1_8, V0_1_9,
    V0_1_10, V0_1_11, V0_1_12, V0_1_13, V0_1_14, V0_2_0, V0_3_0,
};
use crate::terminal::{Terminal, json};

/// The token of a lease of then.
fn token(baseline: Baseline, name: &str) -> String {
    let tokens = baseline.read("tokens.txt");
    let token = tokens
        .lines()
        .find_map(|line| line.strip_prefix(&format!("{name} ")));
    token.unwrap().to_owned()
}

/// Reads the two records that both databases have, and refuses the token of then: its server is another one.
#[track_caller]
fn check_records(baseline: Baseline, terminal: &Terminal, lease: &str, versions: [u64; 2]) {
    let token = token(baseline, lease);
    let second = if baseline == V0_1_0 { "hello" } else { "{\"n\": 1}" };
    assert_eq!(terminal.run("fencegate read billing plain"), "{\"n\": 1}");
    assert_eq!(terminal.run("fencegate read billing 'dir/ü name'"), second);
    for (key, version) in ["plain", "dir/ü name"].into_iter().zip(versions) {
        let record = json(&terminal.run(&format!("fencegate read billing '{key}' --json")));
        assert_eq!(
            record["version"].as_str().unwrap(),
            version.to_string(),
            "{record}"
        );
    }
    terminal.fail(77, &format!("fencegate check billing --token {token}"));
    terminal.fail(77, &format!("fencegate write billing plain late --token {token}"));
    let next = terminal.acquire("billing");
    assert!(next.starts_with("2-"), "{next}");
    terminal.run(&format!(
        "fencegate write billing plain new --token {next}; fencegate read billing plain | grep -x new"
    ));
}

#[test]
fn sqlite_file_is_opened() {
    for (baseline, versions) in [
        (V0_1_0, [1798092502770830, 1798092502777513]),
        (V0_1_1, [1798163671982439, 1798163671995523]),
        (V0_1_2, [1798262124255094, 1798262124303790]),
        (V0_1_3, [1798327952117844, 1798327952136547]),
        (V0_1_4, [1798389187149582, 1798389187150926]),
        (V0_1_5, [1798500808723456, 1798500808764954]),
        (V0_1_6, [1798590450088776, 1798590450097136]),
        (V0_1_7, [1798688678956254, 1798688678963086]),
        (V0_1_8, [1798738565670949, 1798738565690507]),
        (V0_1_9, [1798835453780212, 1798835453803797]),
        (V0_1_10, [1798889503241006, 1798889503264922]),
        (V0_1_11, [1798935514086273, 1798935514096864]),
        (V0_1_12, [1799001429792211, 1799001429798200]),
        (V0_1_13, [1799077179806539, 1799077179855806]),
        (V0_1_14, [1799155257724650, 1799155257740598]),
        (V0_2_0, [1799423188742135, 1799423188745878]),
        (V0_3_0, [1799539228321415, 1799539228348256]),
    ] {
        let mut terminal = Terminal::new();
        std::fs::copy(baseline.path("sqlite.db"), terminal.file("gateway.db")).unwrap();
        terminal.set("FENCEGATE_STORE", "sqlite:gateway.db");
        terminal.run("fencegate migrate");
        check_records(baseline, &terminal, "sqlite billing", versions);
    }
}

async fn migrate(baseline: Baseline) -> (Postgres, Session, Terminal) {
    let (server, session) = baseline.restore().await;
    let mut terminal = Terminal::new();
    terminal.set("DATABASE_URL", &server.url());
    terminal.run("fencegate migrate");
    (server, session, terminal)
}

#[tokio::test]
async fn first_postgres_database_is_opened() {
    check_database(V0_1_0, "spare", 2, [1798092500346478, 1798092500347688]).await;
}

#[tokio::test]
async fn second_postgres_database_is_opened() {
    check_database(V0_1_1, "nightly", 1, [1798163670980010, 1798163671009050]).await;
}

#[tokio::test]
async fn third_postgres_database_is_opened() {
    check_database(V0_1_2, "nightly", 1, [1798262109042631, 1798262109337732]).await;
}

#[tokio::test]
async fn fourth_postgres_database_is_opened() {
    check_database(V0_1_3, "nightly", 1, [1798327948130160, 1798327948185880]).await;
}

#[tokio::test]
async fn fifth_postgres_database_is_opened() {
    check_database(V0_1_4, "nightly", 1, [1798389186550156, 1798389186552646]).await;
}

#[tokio::test]
async fn sixth_postgres_database_is_opened() {
    check_database(V0_1_5, "nightly", 1, [1798500797515842, 1798500797572930]).await;
}

#[tokio::test]
async fn seventh_postgres_database_is_opened() {
    check_database(V0_1_6, "nightly", 1, [1798590447505663, 1798590447522210]).await;
}

#[tokio::test]
async fn eighth_postgres_database_is_opened() {
    check_database(V0_1_7, "nightly", 1, [1798688677537838, 1798688677544340]).await;
}

#[tokio::test]
async fn ninth_postgres_database_is_opened() {
    check_database(V0_1_8, "nightly", 1, [1798738561058630, 1798738561070964]).await;
}

#[tokio::test]
async fn tenth_postgres_database_is_opened() {
    check_database(V0_1_9, "nightly", 1, [1798835448974207, 1798835449022611]).await;
}

#[tokio::test]
async fn eleventh_postgres_database_is_opened() {
    check_database(V0_1_10, "nightly", 1, [1798889499742268, 1798889499777616]).await;
}

#[tokio::test]
async fn twelfth_postgres_database_is_opened() {
    check_database(V0_1_11, "nightly", 1, [1798935511892324, 1798935511905599]).await;
}

#[tokio::test]
async fn thirteenth_postgres_database_is_opened() {
    check_database(V0_1_12, "nightly", 1, [1799001428478097, 1799001428485937]).await;
}

#[tokio::test]
async fn fourteenth_postgres_database_is_opened() {
    check_database(V0_1_13, "nightly", 1, [1799077174739942, 1799077174771646]).await;
}

#[tokio::test]
async fn fifteenth_postgres_database_is_opened() {
    check_database(V0_1_14, "nightly", 1, [1799155256055523, 1799155256066327]).await;
}

#[tokio::test]
async fn sixteenth_postgres_database_is_opened() {
    check_database(V0_2_0, "nightly", 1, [1799423185357167, 1799423185365581]).await;
}

#[tokio::test]
async fn seventeenth_postgres_database_is_opened() {
    check_database(V0_3_0, "nightly", 1, [1799539216921593, 1799539216977679]).await;
}

#[tokio::test]
async fn schema_of_all_tables_keeps_its_exception_and_gets_new_tables_protected() {
    let (_server, mut session, terminal) = migrate(V0_2_0).await;
    session.must("create table shop.new (id int)").await;
    terminal.run("fencegate run stock -- psql -v ON_ERROR_STOP=1 $DATABASE_URL -c 'delete from shop.item'");
    let protected = "select string_agg(table_name, ' ' order by table_name) from fencegate.protected_table
                      where schema_name = 'shop'";
    assert_eq!(session.text(protected).await, "item new");
}

#[tokio::test]
async fn latest_refusal_of_a_table_stays() {
    let (_server, mut session, _) = migrate(V0_2_0).await;
    let refusal = "select concat_ws(' ', protected_table, reason) from fencegate.latest_table_refusal()";
    assert_eq!(session.text(refusal).await, "public.shared stale");
}

#[tokio::test]
async fn completed_run_and_reasons_of_operators_stay() {
    let (_server, mut session, terminal) = migrate(V0_1_5).await;
    let run = |day| {
        terminal.run(&format!(
            "fencegate run exact --once-for 2026-12-{day} -- echo ran"
        ))
    };
    assert_eq!([26, 27].map(run), ["", "ran\n"]);
    let lifted = session
        .text("select reason from fencegate.lifted_protection")
        .await;
    assert_eq!(lifted, "a repair");
    let forced = "select count(*) from fencegate.history where force_reason is not null";
    assert_eq!(session.text(forced).await, "1");
}

#[tokio::test]
async fn day_between_two_successes_stays_due() {
    let (_server, _, mut terminal) = migrate(V0_1_4).await;
    std::fs::copy(V0_1_4.path("sqlite.db"), terminal.file("jobs.db")).unwrap();
    for _ in ["Postgres", "SQLite"] {
        let backfill = |day| {
            terminal.run(&format!(
                "fencegate run gaps --once-for 2026-12-{day} --backfill -- echo ran"
            ))
        };
        assert_eq!([24, 25, 26, 25].map(backfill), ["", "ran\n", "", ""]);
        terminal.set("FENCEGATE_STORE", "sqlite:jobs.db");
    }
}

#[tokio::test]
async fn history_stays_and_goes_on() {
    let (_server, mut session, terminal) = migrate(V0_1_2).await;
    terminal.run("fencegate run failed-job -- true");
    let jobs = "select string_agg(concat_ws(' ', fence, outcome, exit_code), ', ' order by ended_at)
                  from fencegate.history where exit_code is not null";
    assert_eq!(
        session.text(jobs).await,
        "good-job released 0, failed-job failed 3, export.slot-1 released 0, failed-job released 0"
    );
}

async fn check_database(baseline: Baseline, other_fence: &str, rejection_count: usize, versions: [u64; 2]) {
    let (_server, mut session, terminal) = migrate(baseline).await;
    let fences = json(&terminal.run("fencegate lease list --all --json"));
    for (name, number) in [
        ("billing", "1"),
        (other_fence, "1"),
        ("external", "42"),
        ("sql-lease", "1"),
    ] {
        let fences = fences.as_array().unwrap();
        let found = fences
            .iter()
            .any(|fence| fence["fence"] == name && fence["number"] == number);
        assert!(found, "{name}: {fences:?}");
    }
    let rejections = json(&terminal.run("fencegate rejections --json"));
    assert_eq!(
        rejections.as_array().unwrap().len(),
        rejection_count,
        "{rejections}"
    );
    check_records(baseline, &terminal, "billing", versions);
    // Numbers go on where they were.
    assert!(
        session
            .text("select fencegate.take('external')")
            .await
            .starts_with("43-")
    );
    session
        .must(&format!("select fencegate.force_release('{other_fence}')"))
        .await;
    assert!(session.acquire(other_fence).await.expose().starts_with("2-"));
}

#[tokio::test]
async fn protections_hold_after_the_upgrade() {
    check_protections(V0_1_0, "worker-1").await;
    for baseline in &BASELINES[1..] {
        check_protections(*baseline, "job:1").await;
    }
}

async fn check_protections(baseline: Baseline, job_fence: &str) {
    let (_server, mut session, mut terminal) = migrate(baseline).await;
    terminal.set("JOB", job_fence);
    assert_eq!(session.run("select fencegate.broken_protections()").await, Ok(0));
    for (write, error) in [
        ("update invoice set paid = true where id = 1", Some("ZF003")),
        ("delete from job where id = 1", Some("ZF003")),
        ("truncate job", Some("ZF006")),
        ("create table app_schema.other ()", Some("ZF003")),
        ("drop table app_schema.t", Some("ZF003")),
        // The first release's table leaves inserts free.
        (
            "insert into job values (3, 'worker-1', false)",
            (baseline != V0_1_0).then_some("ZF003"),
        ),
        ("insert into reported values (2)", None),
    ] {
        let written = session.run(write).await;
        assert_eq!(written.err().as_deref(), error, "{write}");
    }
    assert!(terminal.run("fencegate rejections").contains("public.reported"));
    terminal.run(
        "set -e
        fencegate run billing -- psql -v ON_ERROR_STOP=1 $DATABASE_URL -c 'update invoice set paid = true where id = 1'
        fencegate run $JOB -- psql -v ON_ERROR_STOP=1 $DATABASE_URL -c 'delete from job where id = 1'
        fencegate run migrations -- psql -v ON_ERROR_STOP=1 $DATABASE_URL -c 'create table app_schema.other ()'
        fencegate unprotect invoice && fencegate unprotect job && fencegate unprotect reported",
    );
    session.must("truncate invoice, job, reported; select fencegate.unprotect_schema('app_schema'); drop schema app_schema cascade").await;
}

/// `migrate` runs while jobs hold leases.
#[tokio::test]
async fn lease_from_before_the_upgrade_goes_on() {
    for baseline in BASELINES {
        upgrade_under_a_lease(baseline).await;
    }
}

async fn upgrade_under_a_lease(baseline: Baseline) {
    let (server, mut session) = baseline.restore().await;
    let token = session.acquire("billing").await;
    let mut terminal = Terminal::new();
    terminal.set("DATABASE_URL", &server.url());
    terminal.run("fencegate migrate");
    assert_eq!(session.call("renew", "billing", &token).await, Ok(true));
    session.must("begin").await;
    session.enter("billing", &token).await.unwrap();
    session.must("update invoice set paid = true; commit").await;
    terminal.fail(75, "fencegate lease acquire billing");
    assert_eq!(session.call("release", "billing", &token).await, Ok(true));
}

/// It would refuse if it took one of the release's objects for the user's.
#[tokio::test]
async fn schema_is_uninstalled_after_an_upgrade() {
    let uninstall = "fencegate uninstall --delete-records --force";
    for baseline in BASELINES {
        let (server, _session) = baseline.restore().await;
        let mut terminal = Terminal::new();
        terminal.set("DATABASE_URL", &server.url());
        let error = terminal.fail(1, uninstall);
        assert!(error.contains("fencegate migrate"), "{baseline:?}: {error}");
        terminal.run(&format!("fencegate migrate && {uninstall}"));
    }
}
