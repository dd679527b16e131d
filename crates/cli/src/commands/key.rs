//! `fencegate key`: API keys.

use clap::Subcommand;
use fencegate_gateway::http::auth::{ApiKey, check_name};
use serde_json::json;

use crate::output::OutputArgs;

#[derive(Subcommand)]
pub enum KeyVerb {
    /// Create an API key, and print it once, with its entry for the clients file
    New {
        /// Name of the client
        #[arg(value_name = "NAME", value_parser = |text: &str| check_name(text).map(|()| text.to_owned()))]
        name: String,
        /// Give the entry only the right `read`, as for the dashboard
        #[arg(long)]
        read_only: bool,
        #[command(flatten)]
        output: OutputArgs,
    },
}

impl KeyVerb {
    pub fn run(self) -> anyhow::Result<()> {
        let Self::New {
            name,
            read_only,
            output,
        } = self;
        let key = ApiKey::generate()?;
        let hashed = key.hashed().to_string();
        let created = json!({"name": name, "key": key.expose(), "hashed": hashed});
        // A JSON string is a valid key in TOML.
        let client = &created["name"];
        let rights = if read_only {
            r#"["read"]"#
        } else {
            r#"["lease", "write", "read"]"#
        };
        output.print(&created, || {
            format!(
                "The API key, which is not shown again. The client sends it as Authorization: Bearer \
                    KEY:\n\n  {}\n\nIts entry in the clients file; restrict the rights to some fences with \
                    \"invoices:*\":\n\n  [clients.{client}]\n  keys = [\"{hashed}\"]\n  rights = {{ \"*\" = \
                    {rights} }}",
                key.expose()
            )
        })
    }
}
