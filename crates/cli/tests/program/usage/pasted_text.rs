//! Text as people paste it, and as `.env` files, spreadsheets and Windows programs save it.

use testkit::{Backend, gateway::Authority};

use crate::terminal::{Terminal, side_by_side};

const BYTE_ORDER_MARK: &str = "\u{feff}";

#[test]
fn variables_may_have_quotes_and_white_space_around_them() {
    for (name, value) in [
        ("FENCEGATE_MAX_VALUE", "1MiB\r"),
        ("FENCEGATE_MIGRATE", "true "),
        ("FENCEGATE_LISTEN", "\"127.0.0.1:7411\""),
        ("FENCEGATE_DRAIN_TIMEOUT", "'25s'\r\n"),
        ("FENCEGATE_LOCKS", "sqlite\r"),
        ("FENCEGATE_STORE", "\u{feff}sqlite:x.db\u{a0}"),
        ("FENCEGATE_JWT_AUDIENCES", "shop, \"billing\""),
    ] {
        let mut terminal = Terminal::new();
        terminal.set("DATABASE_URL", "sqlite:x.db");
        terminal.set(name, value);
        terminal.run("fencegate config check");
    }
    let mut terminal = Terminal::new();
    terminal.set("FENCEGATE_MAX_VALUE", "1 MB\r of hunter2");
    let error = terminal.fail(2, "fencegate config check");
    assert!(error.contains("FENCEGATE_MAX_VALUE is invalid"), "{error}");
    assert!(
        error.contains("contains a space") && !error.contains("hunter2"),
        "{error}"
    );
}

/// The password is written in Latin-1. A lock on this machine would not exclude the jobs of others.
#[test]
fn url_that_is_not_utf_8_is_not_ignored() {
    let terminal = Terminal::new();
    let url = r"$(printf 'postgres://app:caf\351@127.0.0.1:1/app')";
    side_by_side(["DATABASE_URL", "FENCEGATE_STORE"], |variable| {
        let run = format!("{variable}={url} fencegate run nightly --wait 0s -- touch ran");
        terminal.fail(69, &run);
    });
    assert!(!terminal.file("ran").exists());
}

#[test]
fn invalid_choice_in_a_variable_is_answered_with_the_choices() {
    let mut terminal = Terminal::new();
    terminal.set("FENCEGATE_OUTPUT", "xml");
    let error = terminal.fail(2, "fencegate status");
    assert!(
        error.contains("FENCEGATE_OUTPUT is invalid: it must be table or json"),
        "{error}"
    );
}

#[test]
fn empty_variable_leaves_the_settings_file_in_force() {
    let settings = [
        ("store = 'postgres://127.0.0.1:1/app'", "FENCEGATE_STORE"),
        (
            "store = 'sqlite:x.db'\nlocks = 'redis://127.0.0.1:1'",
            "FENCEGATE_LOCKS",
        ),
        ("gateway = 'http://127.0.0.1:1'", "FENCEGATE_GATEWAY"),
    ];
    side_by_side(settings, |(setting, variable)| {
        side_by_side(["", " ", "\"\""], |empty| {
            let mut terminal = Terminal::new();
            std::fs::write(terminal.file("fencegate.toml"), setting).unwrap();
            terminal.set(variable, empty);
            terminal.fail(69, "fencegate lease acquire job");
        });
    });
}

#[tokio::test]
async fn spellings_of_an_sqlite_url_lead_to_the_same_locks() {
    let terminal = Terminal::new();
    terminal.run("fencegate lease acquire job --store sqlite:x.db");
    for url in [
        "sqlite:x.db ",
        "sqlite:x.db\r",
        " sqlite://x.db",
        "sqlite:x.db?mode=rwc",
        "\"sqlite:x.db\"",
        "sqlite:./x.db",
    ] {
        terminal.fail(75, &format!("fencegate lease acquire job --store '{url}'"));
    }
    // A file that an earlier version made keeps its locks.
    for (name, url) in [
        ("old.db?mode=rwc", "sqlite:old.db?mode=rwc"),
        ("other.db\r", "sqlite:other.db\r"),
    ] {
        terminal.back_up("x.db", name).await;
        let next = terminal.run(&format!("fencegate lease acquire job --store '{url}'"));
        assert!(next.starts_with("2-"), "{url}: {next}");
    }
}

#[test]
fn names_that_look_the_same_are_reported() {
    let terminal = Terminal::with_sqlite();
    for (name, usual) in [("job ", "job"), ("cafe\u{301}", "caf\u{e9}")] {
        let errors = terminal.run(&format!("fencegate lease acquire '{name}' 2>&1 >/dev/null"));
        assert!(
            errors.contains(&format!("\"{usual}\" are different locks")),
            "{errors}"
        );
        let errors = terminal.run(&format!(
            "fencegate run '{name}' --store sqlite:x.db -- true 2>&1"
        ));
        assert!(errors.contains("different locks"), "{errors}");
        let errors = terminal.run(&format!("fencegate lease acquire '{usual}' 2>&1 >/dev/null"));
        assert!(!errors.contains("different locks"), "{errors}");
    }
}

#[tokio::test]
async fn labels_do_not_control_the_terminal() {
    let (backend, mut terminal) = (Backend::postgres().await, Terminal::new());
    terminal.set("DATABASE_URL", &backend.url);
    let acquire = r"select fencegate.acquire('a', label => E'\x1b[2Jworker\x07')";
    backend.session().await.must(acquire).await;
    for command in [
        "status",
        "lease list",
        "lease show a",
        "run a --wait 0s -- true; true",
    ] {
        let shown = terminal.run(&format!("{{ fencegate {command}; }} 2>&1"));
        assert!(
            shown.contains("worker") && !shown.contains(['\x1b', '\x07']),
            "{command}: {shown:?}"
        );
    }
}

#[test]
fn malformed_urls_never_show_their_password() {
    let terminal = Terminal::new();
    std::fs::write(
        terminal.file("urls"),
        "postgres://127.0.0.1:1/app\npostgres://app:hunter2@127.0.0.1:1/app\n",
    )
    .unwrap();
    for (url, expected) in [
        ("postgres:/app:hunter2@127.0.0.1:1/app", "two slashes"),
        ("postgres://app:hunter2#x@127.0.0.1:1/app", "# is %23"),
        ("postgres://app:12?hunter2@127.0.0.1:1/app", "? is %3F"),
        ("postgres://app:12/hunter2@127.0.0.1:1/app", "/ is %2F"),
        ("file:urls", "several lines"),
    ] {
        let errors = terminal.run(&format!("fencegate lease list --store '{url}' 2>&1; true"));
        assert!(
            errors.contains(expected) && !errors.contains("hunter2"),
            "{url}: {errors}"
        );
    }
}

#[tokio::test]
async fn files_of_windows_programs_are_read() {
    let files = Terminal::new();
    let authority = Authority::new();
    authority.write_server_certificate(&files.file(""));
    std::fs::write(files.file("ca.pem"), authority.pem()).unwrap();
    for name in ["tls.pem", "tls.key", "ca.pem"] {
        let text = std::fs::read_to_string(files.file(name)).unwrap();
        std::fs::write(
            files.file(name),
            format!("{BYTE_ORDER_MARK}{}", text.replace('\n', "\r\n")),
        )
        .unwrap();
    }
    let [certificate, key, ca] =
        ["tls.pem", "tls.key", "ca.pem"].map(|name| files.file(name).display().to_string());
    let terminal = Terminal::with_gateway(&["--tls-certificate", &certificate, "--tls-key", &key]).await;
    terminal.run(&format!("fencegate status --ca {ca}"));

    // PowerShell writes UTF-16.
    let text: Vec<u8> = "\u{feff}sqlite:x.db\r\n"
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect();
    std::fs::write(terminal.file("url"), text).unwrap();
    terminal.run("fencegate lease acquire job --store file:url");
    terminal.fail(75, "fencegate lease acquire job --store sqlite:x.db");
}

#[test]
fn capital_m_is_refused_as_a_unit() {
    let terminal = Terminal::new();
    let error = terminal.fail(2, "fencegate serve --drain-notice 5M");
    assert!(error.contains("write 5m for minutes"), "{error}");
}

#[tokio::test]
async fn tokens_may_be_pasted_with_quotes_and_line_ends() {
    let (backend, mut terminal) = (Backend::postgres().await, Terminal::new());
    terminal.set("DATABASE_URL", &backend.url);
    let token = terminal.acquire("a");
    terminal.set("FENCING_TOKEN", &format!("\"{token}\" \r"));
    terminal.run("fencegate check a");
    let enter =
        format!("psql $DATABASE_URL -c \"begin; select fencegate.enter('a', E'{token}\\\\n')\" 2>&1; true");
    let errors = terminal.run(&enter);
    assert!(errors.contains("a line end"), "{errors}");
}

#[tokio::test]
async fn tables_and_columns_are_found_as_people_write_them() {
    let (backend, mut terminal) = (Backend::postgres().await, Terminal::new());
    terminal.set("DATABASE_URL", &backend.url);
    let create =
        "create schema shop; create table shop.order_item (id int); create table \"Ledger\" (\"Fence\" text)";
    backend.session().await.must(create).await;
    let error = terminal.fail(1, "fencegate protect order_item --fence shop");
    assert!(error.contains("Do you mean shop.order_item?"), "{error}");
    terminal.run("fencegate protect '\"Ledger\"' --fence-column '\"Fence\"'");
}
