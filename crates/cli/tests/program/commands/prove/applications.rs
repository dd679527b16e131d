//! The verdicts of `prove` on the applications in this folder's text files, each in a database of its own.

use testkit::{Postgres, Session};

use crate::terminal::{Terminal, side_by_side};

const FOLDER: &str = concat!(
    env!("CARGO_WORKSPACE_DIR"),
    "/crates/cli/tests/program/commands/prove"
);

#[derive(Clone, Default)]
struct Application {
    name: String,
    /// The work, for psql.
    script: String,
    /// Arguments of `prove`.
    arguments: String,
    status: i32,
    /// Parts of the output.
    output: Vec<String>,
    /// A query that is true unless a late write has damaged the data.
    invariant: Option<String>,
    is_fenced: bool,
}

fn read_applications(file: &str) -> Vec<Application> {
    let text = std::fs::read_to_string(format!("{FOLDER}/{file}")).unwrap();
    text.split("\n\n").skip(1).map(parse_application).collect()
}

fn parse_application(paragraph: &str) -> Application {
    let mut application = Application {
        arguments: "-- $LEASED".into(),
        status: 4,
        ..Application::default()
    };
    for line in paragraph.lines() {
        match line.split_once(' ') {
            Some(("#", name)) => application.name = name.into(),
            Some(("arguments:", arguments)) => application.arguments = arguments.into(),
            Some(("status:", status)) => application.status = status.parse().unwrap(),
            Some(("output:", output)) => application.output.push(output.into()),
            Some(("invariant:", query)) => application.invariant = Some(query.into()),
            _ => application.script += &format!("{line}\n"),
        }
    }
    application
}

async fn assert_verdicts(applications: Vec<Application>) {
    let server = Postgres::builder().set("max_connections", 300).start().await;
    Terminal::new().run(&format!(
        "export DATABASE_URL={}; fencegate migrate && psql -Xq -f '{FOLDER}/shop.sql' $DATABASE_URL",
        server.url_of("template1")
    ));
    let mut cases = Vec::new();
    for application in applications {
        cases.push((application, server.create_database().await));
    }
    side_by_side(&cases, |(application, url)| assert_verdict(application, url));
    for (application, url) in &cases {
        if let Some(invariant) = &application.invariant {
            let holds = Session::open(url).await.text(invariant).await == "t";
            assert_eq!(holds, application.status == 0, "{}", application.name);
        }
    }
}

fn assert_verdict(application: &Application, url: &str) {
    let Application {
        name,
        arguments,
        is_fenced,
        ..
    } = application;
    let mut terminal = Terminal::new();
    let psql = format!("psql -Xq -o /dev/null -v ON_ERROR_STOP=1 -v fenced={is_fenced} {url}");
    terminal.set("DATABASE_URL", url);
    terminal.set("PLAIN", &format!("{psql} -f work.sql"));
    terminal.set("LEASED", &format!("{psql} -f leased.sql"));
    std::fs::copy(format!("{FOLDER}/leased.sql"), terminal.file("leased.sql")).unwrap();
    std::fs::write(terminal.file("work.sql"), &application.script).unwrap();
    let output = terminal.fail(
        application.status,
        &format!("fencegate prove {arguments} >&2 # {name}"),
    );
    for part in &application.output {
        assert!(output.contains(part), "{name}: {part} is not in {output}");
    }
}

#[tokio::test]
async fn only_safe_applications_pass() {
    let unfenced = read_applications("unsafe.txt");
    assert!(unfenced.len() >= 12);
    let twin = |application: &Application| Application {
        name: format!("{}, fenced", application.name),
        is_fenced: true,
        status: 0,
        output: vec!["PASSED: ".into()],
        ..application.clone()
    };
    let twins: Vec<_> = unfenced.iter().map(twin).collect();
    assert_verdicts([unfenced, twins, read_applications("verdicts.txt")].concat()).await;
}

#[tokio::test]
async fn safe_applications_pass_without_fencegate() {
    assert_verdicts(read_applications("safe.txt")).await;
}

#[tokio::test]
async fn rows_that_both_copies_insert_do_not_pass() {
    assert_verdicts(read_applications("duplicates.txt")).await;
}

#[tokio::test]
async fn report_claims_only_what_was_seen() {
    assert_verdicts(read_applications("reports.txt")).await;
}

#[tokio::test]
async fn update_without_an_earlier_read_is_harmless() {
    let (server, terminal) = super::open().await;
    // Postgres 14 does not report reads in time.
    let version = Session::open(&server.url())
        .await
        .text("show server_version_num")
        .await;
    let status = if version.starts_with("14") { 4 } else { 0 };
    terminal.fail(
        status,
        "fencegate prove -- psql -Xq $DATABASE_URL -c 'update account set balance = 7'",
    );
}
