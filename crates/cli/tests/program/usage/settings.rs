//! Settings: a flag, else a variable, else the settings file, else a default.

use fencegate_gateway::http::Config;
use serde_json::Value;
use testkit::gateway::Program;

use crate::terminal::{Terminal, json};

/// Returns the settings of `serve` with this settings file and these flags, as `fencegate config print` has them.
fn settings(file: &str, flags: &str) -> Value {
    let terminal = Terminal::new();
    std::fs::write(terminal.file("settings.toml"), file).unwrap();
    json(&terminal.run(&format!(
        "fencegate config print --json --config settings.toml {flags}"
    )))
}

#[test]
fn flag_overrides_file_and_file_overrides_default() {
    let file = "max_value = \"2MiB\"\nmax_headers = 50\nmigrate = true\njwt_audiences = [\"a\", \"b\"]\n";
    let found = settings(file, "--max-headers 60 --migrate=false");
    for (key, expected, source) in [
        ("max_value", "2MiB", "settings.toml"),
        ("max_headers", "60", "--max-headers"),
        ("migrate", "false", "--migrate"),
        ("max_json", "16KiB", "default"),
        ("allow_plaintext", "false", "default"),
    ] {
        assert_eq!(found[key]["value"], expected, "{key}");
        assert_eq!(found[key]["source"], source, "{key}");
    }
    assert_eq!(found["jwt_audiences"]["value"], serde_json::json!(["a", "b"]));
    assert_eq!(found["clients"]["value"], Value::Null);
    assert_eq!(settings(file, "")["migrate"]["value"], "true");
    assert_eq!(settings("", "--migrate")["migrate"]["value"], "true");
}

#[test]
fn database_url_counts_as_the_store() {
    let mut terminal = Terminal::new();
    terminal.set("DATABASE_URL", "postgres://hunter2@h/db");
    let settings = terminal.run("fencegate config print");
    assert!(
        settings.contains("store = \"postgres:...hidden\"  # DATABASE_URL\n"),
        "{settings}"
    );
}

#[test]
fn file_may_have_settings_of_other_verbs() {
    let terminal = Terminal::new();
    std::fs::write(
        terminal.file("fencegate.toml"),
        "max_headers = 50\nstore = \"sqlite:store.db\"\n",
    )
    .unwrap();
    terminal.run("fencegate migrate");
}

#[test]
fn store_flag_overrides_the_gateway_in_the_file() {
    let terminal = Terminal::new();
    std::fs::write(
        terminal.file("fencegate.toml"),
        "gateway = \"http://127.0.0.1:1\"\n",
    )
    .unwrap();
    terminal.fail(69, "fencegate lease list");
    terminal.run("fencegate lease acquire nightly --store sqlite:b.db");
}

#[test]
fn errors_in_the_file_name_the_key_and_never_the_value() {
    let terminal = Terminal::new();
    for (file, expected) in [
        (
            "max_vaule = 1",
            "there is no setting \"max_vaule\", did you mean max_value?",
        ),
        ("maxvalue = 1", "did you mean max_value?"),
        ("listen = 127.0.0.1:7411", "(put text in quotes)"),
        ("colour = \"hunter2\"", "there is no setting \"colour\""),
        ("config = \"hunter2\"", "there is no setting \"config\""),
        ("fence = \"hunter2\"", "there is no setting \"fence\""),
        ("[limits]\nmax_value = 1", "there is no setting \"limits\""),
        (
            "max_value = \"hunter2\"",
            "max_value is invalid: expected a number of bytes",
        ),
        ("max_value = -1", "max_value is invalid"),
        (
            "max_value = 1.5",
            "max_value has to be a string, a number, or true or false",
        ),
        (
            "max_value = [1]",
            "max_value has to be a string, a number, or true or false",
        ),
        ("max_headers = 99999999999999999999999", "line 1"),
        (
            "body_timeout = 10",
            "body_timeout is invalid: expected a duration",
        ),
        ("body_timeout = \"0s\"", "it must be from 1ms to 365days"),
        ("max_headers = 0", "it must be from 10 to 10000"),
        ("listen = \"nowhere\"", "listen is invalid"),
        ("migrate = \"perhaps\"", "migrate is invalid"),
        (
            "store = \"file:/nowhere/at/all\"",
            "store is invalid: /nowhere/at/all cannot be read",
        ),
        (
            "store = \"postgres:...hidden\"",
            "store is invalid: the value was hidden",
        ),
        (
            "jwt_audiences = [[\"hunter2\"]]",
            "jwt_audiences has to be a string or a list of strings",
        ),
        ("a = 1\nb = \"hunter2", "line 2"),
        ("max_value = 1\nmax_value = 2", "line 2"),
    ] {
        std::fs::write(terminal.file("settings.toml"), file).unwrap();
        let error = terminal.fail(2, "fencegate config print --config settings.toml");
        assert!(error.contains(expected), "{file}\n{error}");
        assert!(
            error.contains("settings.toml") && !error.contains("hunter2"),
            "{error}"
        );
    }
}

#[test]
fn every_field_of_the_configuration_has_a_flag() {
    let settings = settings("", "");
    let config = format!("{:#?}", Config::default());
    let fields = config
        .lines()
        .filter_map(|line| Some(line.strip_prefix("    ")?.split_once(':')?.0));
    let fields: Vec<_> = fields.filter(|field| !field.starts_with(' ')).collect();
    assert!(fields.len() > 20, "{config}");
    for field in fields {
        let key = match field {
            "authentication" => "clients",
            "tables" => "table",
            "functions" => "function",
            "monitored_jobs" => "monitor_job",
            "tls" => "tls_certificate",
            field => field,
        };
        assert!(settings[key].is_object(), "no flag for {field}");
    }
}

/// Returns what a command prints on standard error with these variables. It must succeed.
#[track_caller]
fn warnings(variables: &str, command: &str) -> String {
    Terminal::new().fail(0, &format!("env {variables} fencegate {command}"))
}

#[test]
fn variable_that_is_nearly_a_setting_is_named() {
    for (name, meant) in [
        ("FENCEGATE_CLIENT", "CLIENTS"),
        ("FENCEGATE_CLEINTS", "CLIENTS"),
        ("FENCGATE_CLIENTS", "CLIENTS"),
        ("FENCEGATE_CLIENTS_FILE", "CLIENTS"),
        ("FENCE_GATE_CLIENTS", "CLIENTS"),
        ("FENCEGATE_CLIENTS ", "CLIENTS"),
        ("export FENCEGATE_CLIENTS", "CLIENTS"),
        ("\u{feff}FENCEGATE_CLIENTS", "CLIENTS"),
        ("fencegate_clients", "CLIENTS"),
        ("clients", "CLIENTS"),
        ("FENCEGATE_MAX-VALUE", "MAX_VALUE"),
        ("FENCEGATE_TLS_CERT", "TLS_CERTIFICATE"),
        ("FENCEGATE_LOCK", "LOCKS"),
        ("FENCEGATE_CONFIG_PATH", "CONFIG"),
        ("FENCEGATE_LOG_LEVEL", "LOG"),
    ] {
        let warning = warnings(&format!("'{name}=hunter2'"), "config check");
        let expected = format!(
            "fencegate: the variable {name:?} is no setting, and is ignored: \
             did you mean FENCEGATE_{meant}?\n"
        );
        assert_eq!(warning, expected);
    }
    let warning = warnings("FENCEGATE_STORE_URL=sqlite:a.db", "run a -- true; test $? = 2");
    assert!(warning.contains("did you mean FENCEGATE_STORE?"), "{warning}");
}

#[test]
fn job_without_a_terminal_warns_only_of_a_missing_server() {
    let own = "DATABASE_URL=sqlite:a.db FENCEGATE_LOG_FILE=job.log FENCEGATE_STORE_URL=sqlite:a.db";
    assert_eq!(warnings(own, "run a -- fencegate status"), "");
    assert_eq!(warnings(own, "config check").lines().count(), 2);
    for meant in ["FENCEGATE_LOCKS", "FENCEGATE_GATEWAY"] {
        let warning = warnings(&format!("{own} {meant}_URL=x"), "run a -- true");
        assert!(
            warning.ends_with(&format!("{meant}?\n")) && warning.lines().count() == 1,
            "{warning}"
        );
    }
}

#[tokio::test]
async fn gateway_logs_a_misspelt_variable_and_starts() {
    let program = Program::new();
    let mut command = program.command(&["serve", "--listen=127.0.0.1:0"]);
    command.env("FENCEGATE_CLIENT", "clients.toml");
    let log = program.serve(command).await.0.log();
    let line = log.lines().find(|line| line.contains("FENCEGATE_CLIENTS?"));
    assert_eq!(json(line.expect(&log))["level"], "WARN");
}

#[test]
fn variables_of_kubernetes_of_run_and_of_scripts_are_no_mistakes() {
    let endings = "PORT SERVICE_HOST SERVICE_PORT SERVICE_PORT_HTTP PORT_7411_TCP PORT_7411_TCP_ADDR";
    let mut variables = "FENCEGATE_VERSION=1 FENCEGATE_CI=1 FENCEGATE_API_KEY=k FENCEGATE_CLIENT= \
                         FENCEGATE_STORE_URL=sqlite:a.db TABLE=a LISTEN=1"
        .to_owned();
    for service in ["", "GATEWAY_", "STORE_", "MIGRATE_", "LOCKS_"] {
        variables.extend(
            endings
                .split(' ')
                .map(|ending| format!(" FENCEGATE_{service}{ending}=1")),
        );
    }
    for inner in ["config check", "status", "lease list"] {
        let command = format!("run a --store sqlite:a.db -- fencegate {inner} --store sqlite:a.db");
        assert_eq!(warnings(&variables, &command), "");
    }
    let passed_on = "FENCEGATE_STORE_URL=sqlite:a.db FENCEGATE_STORE=sqlite:a.db table=a store=b";
    assert_eq!(warnings(passed_on, "migrate"), "");
}

#[test]
fn comment_or_reference_in_a_variable_is_named() {
    for (name, value, expected) in [
        ("FENCEGATE_STORE", "sqlite:hunter2.db # the locks", "a comment"),
        ("FENCEGATE_MONITOR_JOB", "a,hunter2 # nightly", "a comment"),
        (
            "DATABASE_URL",
            "postgres://me:${hunter2}@127.0.0.1/app",
            "a variable",
        ),
        ("FENCEGATE_STORE", "sqlite:$(hunter2).db", "a variable"),
    ] {
        let warning = warnings(&format!("'{name}={value}'"), "config check");
        assert!(
            warning.contains(&format!("{name} seems to contain {expected}")),
            "{warning}"
        );
        assert!(!warning.contains("hunter2"), "{warning}");
    }
    assert_eq!(warnings("'FENCEGATE_STORE=sqlite:a#1$b.db'", "config check"), "");
}
