//! The help in a narrow terminal.

use crate::terminal::Terminal;

const EXAMPLES: &str = include_str!("../../../src/examples.txt");

#[test]
fn examples_can_be_copied_from_80_columns() {
    let terminal = Terminal::new();
    let help = |columns: u32, command: &str| terminal.run(&format!("COLUMNS={columns} {command} --help"));
    let first_steps = |columns| {
        help(columns, "fencegate")
            .split_once("First steps")
            .unwrap()
            .1
            .to_owned()
    };
    assert_eq!(first_steps(80), first_steps(200));
    for example in EXAMPLES.lines() {
        let has_commands = ["lease", "config", "key"].contains(&example.split(' ').nth(1).unwrap());
        let command = Vec::from_iter(example.split(' ').take(2 + usize::from(has_commands)));
        let help = help(80, &command.join(" "));
        assert!(help.lines().any(|line| line.trim() == example), "{help}");
    }
}
