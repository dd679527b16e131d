//! `fencegate completions`.

use clap::Args;
use clap_complete::Shell;

use crate::{help, output::print_bytes};

#[derive(Args)]
pub struct CompletionsCommand {
    /// The shell
    #[arg(value_name = "SHELL")]
    shell: Shell,
}

impl CompletionsCommand {
    pub fn run(self) -> anyhow::Result<()> {
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut help::command(), "fencegate", &mut script);
        print_bytes(&script)
    }
}
