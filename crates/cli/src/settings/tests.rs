//! Tests of the documentation of the settings. `crates/cli/tests/program/usage/settings.rs` has those of the
//! settings.

use std::path::Path;

use super::*;
use crate::command;

#[test]
fn demo_has_no_settings() {
    let command = with_switch_values(command());
    let demo = command.find_subcommand("demo").unwrap();
    assert!(!reads_file(demo) && demo.get_arguments().all(|arg| arg.get_env().is_none()));
    assert!(reads_file(command.find_subcommand("serve").unwrap()));
}

/// Returns the table that docs/reference/configuration.md must contain.
fn settings_table() -> String {
    let command = with_switch_values(command());
    let serve = command.find_subcommand("serve").unwrap();
    let rows = serve.get_arguments().filter(|arg| is_setting(arg)).map(|arg| {
        let defaults = arg
            .get_default_values()
            .iter()
            .map(|value| value.to_string_lossy());
        let default = match defaults.collect::<Vec<_>>().join(",") {
            default if default.is_empty() => default,
            default => format!("`{default}`"),
        };
        let value = arg.get_value_names().unwrap_or_default().join(" ");
        let help = arg.get_help().map(ToString::to_string).unwrap_or_default();
        format!("| `{}` | {value} | {default} | {help} |\n", key(arg))
    });
    format!(
        "| setting | value | default | meaning |\n| --- | --- | --- | --- |\n{}",
        rows.collect::<String>()
    )
}

#[test]
fn documentation_has_every_setting() {
    const TABLE_BEGIN: &str = "<!-- settings -->\n";
    const TABLE_END: &str = "<!-- end of settings -->\n";
    let path = Path::new(env!("CARGO_WORKSPACE_DIR")).join("docs/reference/configuration.md");
    let page = std::fs::read_to_string(&path).unwrap();
    let (before, rest) = page.split_once(TABLE_BEGIN).unwrap();
    let (found, after) = rest.split_once(TABLE_END).unwrap();
    if std::env::var_os("FENCEGATE_WRITE_DOCS").is_some() {
        std::fs::write(
            &path,
            format!("{before}{TABLE_BEGIN}{}{TABLE_END}{after}", settings_table()),
        )
        .unwrap();
    } else {
        assert_eq!(
            found,
            settings_table(),
            "FENCEGATE_WRITE_DOCS=1 cargo test documentation writes the table"
        );
    }
}
