//! The variables in which `fencegate run` passes the token on, and its report of a token that never arrives.

use std::path::Path;

use testkit::{PgBouncer, eventually, eventually::CONDITION_TIMEOUT};

use super::fenced_or_refused::{RUN, open};
use crate::terminal::{Terminal, json};

const INSERT: &str = "psql -Xq $DATABASE_URL -c 'insert into bill values (1)'";
const LOSE: &str = "fencegate lease release billing --force";
const NO_TOKEN: &str = "no write to a protected table has ever carried the token of billing";

/// Returns the variables that a command gets beside those of fencegate itself.
fn variables(terminal: &Terminal, run: &str) -> [String; 3] {
    let output = terminal.run(&format!(
        r#"{run} sh -c 'echo "$PGOPTIONS|$PGAPPNAME|$JAVA_TOOL_OPTIONS"'"#
    ));
    let values: Vec<_> = output.trim_end().split('|').map(String::from).collect();
    values.try_into().unwrap()
}

/// Returns the folder of the jars in this value of `JAVA_TOOL_OPTIONS`.
fn java_folder(java_options: &str) -> &Path {
    let jar = java_options.split(':').nth(1).unwrap();
    Path::new(jar).parent().unwrap()
}

#[tokio::test]
async fn step_with_its_own_options_is_fenced() {
    let (_backend, mut session, terminal) = open("create table bill (n int)").await;
    let step = format!("PGOPTIONS='-c geqo=off' {INSERT}");
    std::fs::write(terminal.file("healthy"), &step).unwrap();
    assert_eq!(terminal.run(&format!("{RUN} sh healthy 2>&1")), "");
    std::fs::write(terminal.file("stale"), format!("trap '' TERM; {LOSE}; {step}")).unwrap();
    let error = terminal.fail(76, "fencegate run billing --grace 1h -- sh stale");
    assert!(error.contains("the token of `fencegate run` is stale"), "{error}");
    assert_eq!(session.run("table bill").await, Ok(1));
}

#[tokio::test]
async fn step_with_its_own_options_is_fenced_by_each_of_nested_runs() {
    let (_backend, mut session, terminal) = open("create table bill (n int)").await;
    let fences = ["billing", "second", "third", "fourth"];
    let runs = fences.map(|fence| format!("fencegate run {fence} --grace 1h --"));
    let (runs, step) = (runs.join(" "), format!("PGOPTIONS='-c geqo=off' {INSERT}"));
    std::fs::write(terminal.file("healthy"), &step).unwrap();
    assert_eq!(terminal.run(&format!("{runs} sh healthy 2>&1")), "");
    for fence in fences {
        let script = format!("trap '' TERM; fencegate lease release {fence} --force; {step}");
        std::fs::write(terminal.file("stale"), script).unwrap();
        let error = terminal.run(&format!("! {runs} sh stale 2>&1"));
        assert!(
            error.contains("the token of `fencegate run` is stale"),
            "{fence}: {error}"
        );
    }
    assert_eq!(session.run("table bill").await, Ok(1));
}

#[tokio::test]
async fn users_variables_are_kept_and_only_optional_tables_need_more() {
    let (_backend, mut session, mut terminal) = open("").await;
    let [options, name, java] = variables(&terminal, RUN);
    assert!(
        options.starts_with("-c fencegate.token=1-") && name.starts_with("fencegate:"),
        "{options} {name}"
    );
    assert!(!java_folder(&java).exists(), "{java}");
    let names = format!("{RUN} sh -c 'printenv PGAPPNAME; fencegate run inner -- printenv PGAPPNAME' | uniq");
    assert_eq!(terminal.run(&names).matches("fencegate:").count(), 2);
    // No folder can be created there.
    assert_eq!(variables(&terminal, &format!("TMPDIR=/dev/null {RUN}"))[2], "");

    terminal.set("PGOPTIONS", "-c geqo=off");
    terminal.set("PGAPPNAME", "bills");
    terminal.set("JAVA_TOOL_OPTIONS", "-Xmx1g");
    let [options, name, java] = variables(&terminal, RUN);
    assert!(
        options.starts_with("-c geqo=off -c fencegate.token="),
        "{options}"
    );
    assert!(name == "bills" && java.ends_with(" -Xmx1g"), "{name} {java}");
    let unchanged = variables(&terminal, "fencegate run billing --explicit-token --");
    assert_eq!(unchanged, ["-c geqo=off", "bills", "-Xmx1g"]);

    session.must("delete from fencegate.optional_schema").await;
    terminal.set("PGAPPNAME", "");
    assert_eq!(variables(&terminal, RUN)[1..], ["", "-Xmx1g"]);
}

#[tokio::test]
async fn only_the_hash_is_readable_for_other_users() {
    let (_backend, _, terminal) = open("").await;
    let job = r#"jar=${JAVA_TOOL_OPTIONS##*:}; cd ${jar%/*}; stat -c '%a %n' . *; grep -l $FENCING_TOKEN *"#;
    std::fs::write(terminal.file("job"), job).unwrap();
    assert_eq!(
        terminal.run(&format!("umask 077; {RUN} sh job")),
        "755 .\n644 hash.jar\n600 token.jar\ntoken.jar\n"
    );
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn hash_stays_for_a_remaining_process_and_is_removed_after_it() {
    let (_backend, _, mut terminal) = open("").await;
    terminal.run("chmod 755 . && mkdir -m 755 tmp");
    terminal.set("TMPDIR", terminal.file("tmp").to_str().unwrap());
    let leave_helper = |name: &str| {
        let helper = format!("setsid sleep 600 >/dev/null 2>&1 & echo $! > {name}");
        let java = terminal.run(&format!("{RUN} sh -c '{helper}; echo $JAVA_TOOL_OPTIONS'"));
        java_folder(&java).to_owned()
    };
    let [running, ended, recent] = ["running", "ended", "recent"].map(leave_helper);
    assert!(running.join("hash.jar").exists() && !running.join("token.jar").exists());
    terminal.run(&format!(
        "touch -d '2 days ago' {}/* {}/* && kill $(cat ended recent)",
        running.display(),
        ended.display()
    ));
    let is_gone = "[ -e /proc/$(cat ended) ] || [ -e /proc/$(cat recent) ] || echo gone";
    eventually(CONDITION_TIMEOUT, async || terminal.run(is_gone) == "gone\n").await;
    leave_helper("last");
    terminal.run("kill $(cat running last)");
    assert_eq!(
        [running, ended, recent].map(|folder| folder.exists()),
        [true, false, true]
    );
}

#[tokio::test]
async fn gateway_without_a_database_url_passes_the_hash() {
    let (backend, _, _) = open("").await;
    let terminal = Terminal::with_gateway_on(&backend.url, &[]).await;
    let [_, name, java] = variables(&terminal, RUN);
    assert!(
        name.starts_with("fencegate:") && !java.is_empty(),
        "{name} {java}"
    );
}

#[tokio::test]
async fn token_that_never_arrives_is_reported_until_it_has() {
    let (backend, _, mut terminal) = open("create table bill (n int)").await;
    let gateway = Terminal::with_gateway_on(&backend.url, &[]).await;
    let is_listed = |terminal: &Terminal| {
        let reports = [
            "fencegate status | grep -A1 'NEVER ARRIVED'",
            "psql -XAt $DATABASE_URL -c 'select fencegate.status_report()' | grep -A1 'NEVER ARRIVED'",
            "fencegate doctor | grep 'has ever carried the token'",
        ];
        let listed = reports.map(|report| terminal.run(&format!("{report}; true")).contains("billing"));
        let jobs = json(&gateway.run("fencegate status --json"))["jobs_without_token"].clone();
        assert_eq!(listed, [jobs == serde_json::json!(["billing"]); 3]);
        listed[0]
    };
    let dropped = format!("{RUN} env -u PGOPTIONS -u PGAPPNAME {INSERT} 2>&1");
    for _ in 0..2 {
        let output = terminal.run(&dropped);
        assert!(output.contains(NO_TOKEN), "{output}");
    }
    assert!(is_listed(&terminal));
    assert_eq!(terminal.fail(1, &format!("{RUN} false")), "");
    assert_eq!(
        terminal.run("fencegate run billing --explicit-token -- true 2>&1"),
        ""
    );
    assert!(!is_listed(&terminal));

    terminal.set("FENCEGATE_GATEWAY", gateway.variable("FENCEGATE_GATEWAY"));
    assert!(terminal.run(&dropped).contains(NO_TOKEN));
    assert_eq!(terminal.run(&format!("{RUN} {INSERT} 2>&1; {RUN} true 2>&1")), "");
    terminal.set("FENCEGATE_GATEWAY", "");
    assert!(!is_listed(&terminal));
}

#[tokio::test]
async fn leader_is_listed_while_it_runs() {
    let (_backend, mut session, terminal) = open("").await;
    let _leader = terminal.start("fencegate run billing --lead -- sleep 600");
    let is_listed = async || session.run("select fencegate.jobs_without_token()").await == Ok(1);
    eventually(CONDITION_TIMEOUT, is_listed).await;
}

#[tokio::test]
async fn read_only_options_apply_only_to_the_command() {
    let (_backend, _, mut terminal) = open("").await;
    terminal.set("PGOPTIONS", "--default-transaction-read-only=on");
    for run in [RUN, "fencegate run billing --explicit-token --"] {
        let show = format!("{run} psql -XAt $DATABASE_URL -c 'show transaction_read_only'");
        assert_eq!(terminal.run(&show), "on\n");
    }
}

#[tokio::test]
async fn empty_options_pass_a_pooler() {
    let (backend, _, mut terminal) = open("").await;
    let pooler = PgBouncer::start_with(backend.postgres.as_ref().unwrap(), 2, "extra_float_digits").await;
    terminal.set("PGOPTIONS", "");
    assert!(variables(&terminal, RUN)[0].starts_with("-c fencegate.token="));
    terminal.set_database(&pooler.url());
    assert_eq!(
        terminal.run("fencegate run billing --explicit-token -- printenv PGOPTIONS"),
        "\n"
    );
}
