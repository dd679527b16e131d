//! Where the locks are: one rule for all verbs, and the output names the place.

use testkit::{Postgres, Session};

use crate::terminal::{Terminal, json};

#[tokio::test]
async fn first_setting_counts() {
    let mut terminal = Terminal::with_gateway(&[]).await;
    terminal.set("FENCEGATE_STORE", "sqlite:store.db");
    terminal.set("DATABASE_URL", "sqlite:url.db");
    let gateway = format!("gateway {}", terminal.variable("FENCEGATE_GATEWAY"));
    for (place, variable) in [
        (&*gateway, "FENCEGATE_GATEWAY"),
        ("sqlite file store.db", "FENCEGATE_STORE"),
        ("sqlite file url.db", "DATABASE_URL"),
    ] {
        // In each place, the fence is free.
        let acquired = terminal.run("fencegate lease acquire nightly 2>&1");
        assert!(acquired.contains(place), "{acquired}");
        let status = terminal.run("fencegate status");
        assert!(status.lines().next().unwrap().contains(place), "{status}");
        terminal.fail(75, "fencegate run nightly --wait 0s -- true");
        // An empty variable counts as unset.
        terminal.set(variable, "");
    }
}

#[tokio::test]
async fn flag_counts_more_than_variables() {
    let terminal = Terminal::with_gateway(&[]).await;
    let acquired = terminal.run("fencegate lease acquire nightly --store sqlite:flag.db 2>&1");
    assert!(acquired.contains("sqlite file flag.db"), "{acquired}");
    for flag in ["--store sqlite:a", "--locks etcd://a"] {
        let error = terminal.fail(2, &format!("fencegate status --gateway http://a {flag}"));
        assert!(
            error.contains("--gateway cannot be combined with --store or --locks"),
            "{error}"
        );
    }
}

/// As under cron or sudo. The fence may be held in Postgres.
#[test]
fn no_lock_is_granted_without_a_database() {
    let terminal = Terminal::new();
    for verb in [
        "lease acquire nightly",
        "run nightly -- touch ran",
        "run nightly --lead -- touch ran",
    ] {
        let error = terminal.fail(2, &format!("fencegate {verb}"));
        assert!(
            error.contains("set DATABASE_URL") && error.contains("--store sqlite:FILE"),
            "{error}"
        );
    }
    assert_eq!(terminal.run("ls -A"), "");
}

#[test]
fn settings_file_names_the_database() {
    let terminal = Terminal::new();
    std::fs::write(terminal.file("fencegate.toml"), "store = \"sqlite:file.db\"\n").unwrap();
    terminal.run("fencegate lease acquire nightly");
    let list = terminal.run("fencegate lease list --output json --store sqlite:file.db");
    assert_eq!(json(&list)[0]["fence"], "nightly");
}

/// The name may be a typo.
#[test]
fn verbs_that_need_an_existing_fence_create_no_file() {
    let terminal = Terminal::new();
    for verb in ["status", "lease list", "rejections", "read a"] {
        let error = terminal.fail(66, &format!("fencegate {verb} --store sqlite:typo.db"));
        assert!(error.contains("typo.db does not exist"), "{error}");
    }
    assert_eq!(terminal.run("ls"), "");
}

/// As with psql.
#[tokio::test]
async fn database_url_without_a_user_stands_for_the_one_of_the_process() {
    let (server, mut terminal) = (Postgres::start().await, Terminal::new());
    let user = terminal.run("id -un");
    let user = user.trim();
    if user != "postgres" {
        let mut session = Session::open(&server.url()).await;
        session
            .must(&format!("create role \"{user}\" superuser login"))
            .await;
    }
    terminal.set("DATABASE_URL", &server.url().replace("postgres@", ""));
    terminal.run("fencegate migrate && fencegate run billing -- psql -X $DATABASE_URL -c 'select 1'");
}
