//! `fencegate write` and `read`, and where they find the token.

use testkit::Backend;

use crate::terminal::{Terminal, json};

#[tokio::test]
async fn records_are_written_and_read() {
    for mut terminal in [Terminal::with_sqlite(), Terminal::with_gateway(&[]).await] {
        terminal.set("FENCING_TOKEN", &terminal.acquire("a"));
        terminal.fail(66, "fencegate read a report/1");
        let written = terminal.run("fencegate write a report/1 one --if-absent");
        let version = written.trim().strip_prefix("report/1 has version ").unwrap();
        terminal.fail(73, "fencegate write a report/1 two --if-absent");
        // Unchanged, without a line break.
        assert_eq!(terminal.run("fencegate read a report/1 --fenced"), "one");

        let piped = "fencegate write a report/1 --content-type application/json";
        terminal.run(&format!("printf '{{\"n\":1}}' | {piped} --if-match {version}"));
        terminal.run("fencegate write a report/1 '{\"m\":2}' --patch");
        let read = json(&terminal.run("fencegate read a report/1 --output json"));
        assert_eq!(read["value"], "{\"m\":2,\"n\":1}");
        terminal.run("printf '\\000\\377' > bytes; fencegate write a b --file bytes");
        assert_eq!(
            json(&terminal.run("fencegate read a b --output json"))["value_base64"],
            "AP8="
        );

        let list = terminal.run("fencegate read a --prefix rep");
        assert!(
            list.contains("application/json  13") && list.lines().count() == 2,
            "{list}"
        );
        let version = read["version"].as_str().unwrap();
        terminal.run(&format!(
            "fencegate write a report/1 --delete --if-match {version}"
        ));
        terminal.fail(66, "fencegate read a report/1");

        // A repeated write with the same idempotency key happens once.
        let write = "fencegate write a k v --if-absent";
        let first = terminal.run(&format!("{write} --idempotency-key once"));
        assert_eq!(terminal.run(&format!("{write} --idempotency-key once")), first);
        terminal.fail(73, write);
    }
}

#[test]
fn token_comes_from_flag_file_input_or_environment_and_is_never_shown() {
    let mut terminal = Terminal::with_sqlite();
    let token = terminal.acquire("a");
    std::fs::write(terminal.file("token"), format!("{token}\n")).unwrap();
    terminal.run("fencegate write a k v --token-file - < token");
    terminal.run(&format!("fencegate write a k v --token {token}"));
    let error = terminal.fail(2, "fencegate write a k v");
    assert!(error.contains("no token: set FENCING_TOKEN"), "{error}");
    let error = terminal.fail(2, "fencegate write a k --token-file - < token");
    assert!(error.contains("both the token and the value"), "{error}");

    terminal.set("FENCING_TOKEN", "1-000000000000000000000000000bad");
    // A file counts more than the environment.
    terminal.run("fencegate write a k v --token-file token");
    for verb in ["write a k v", "check a", "lease release a"] {
        let error = terminal.fail(1, &format!("fencegate {verb}"));
        assert!(
            error.contains("FENCING_TOKEN is not a token: ") && !error.contains("bad"),
            "{error}"
        );
    }
}

#[tokio::test]
async fn refused_write_is_recorded_in_postgres() {
    let backend = Backend::postgres().await;
    let mut terminal = Terminal::new();
    terminal.set_database(&backend.url);
    let token = backend.grant("a").await.expose();
    let mut session = backend.session().await;
    session.must("select fencegate.force_release('a')").await;
    terminal.fail(77, &format!("fencegate write a k v --token {token}"));
    assert_eq!(
        session.text("select count(*) from fencegate.rejections").await,
        "1"
    );
}
