//! `fencegate man`.

use std::path::PathBuf;

use anyhow::Context;
use clap::Args;

use crate::{help, output::print_line};

#[derive(Args)]
pub struct ManCommand {
    /// Folder for the pages, one for each verb
    #[arg(value_name = "FOLDER")]
    folder: PathBuf,
}

impl ManCommand {
    pub fn run(self) -> anyhow::Result<()> {
        let folder = self.folder.display();
        std::fs::create_dir_all(&self.folder).with_context(|| format!("creating {folder}"))?;
        clap_mangen::generate_to(help::command(), &self.folder)
            .with_context(|| format!("writing to {folder}"))?;
        print_line(&format!("the manual is in {folder}: man {folder}/fencegate.1"))
    }
}
