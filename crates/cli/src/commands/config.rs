//! `fencegate config`: the settings of the gateway.

use clap::Subcommand;
use serde_json::{Map, Value, json};

use crate::{
    args::ServeArgs,
    output::{OutputArgs, print_line},
    settings::{EffectiveSetting, Settings},
    values::{HIDDEN_SUFFIX, may_have_password},
};

#[derive(Subcommand)]
pub enum ConfigVerb {
    /// Print the settings of `serve` as a settings file, with their sources; secrets are hidden
    Print {
        #[command(flatten)]
        output: OutputArgs,
        #[command(flatten)]
        serve: Box<ServeArgs>,
    },
    /// Check that `serve` can start with its settings, without connecting to servers
    Check(Box<ServeArgs>),
}

impl ConfigVerb {
    pub async fn run(self, settings: &Settings) -> anyhow::Result<()> {
        match self {
            Self::Print { output, .. } => {
                let settings = settings.effective();
                let entry = |setting: &EffectiveSetting| {
                    (
                        setting.key.clone(),
                        json!({"value": value(setting), "source": setting.source}),
                    )
                };
                output.print(&settings.iter().map(entry).collect::<Map<_, _>>(), || {
                    format_toml(&settings)
                })
            }
            Self::Check(serve) => {
                serve.check().await?;
                print_line(&match &settings.file {
                    Some(file) => format!("the settings in {} are valid", file.display()),
                    None => "the settings are valid; there is no settings file".into(),
                })
            }
        }
    }
}

fn format_toml(settings: &[EffectiveSetting]) -> String {
    let lines = settings.iter().map(|setting| match value(setting) {
        None => format!("# {} is not set", setting.key),
        // JSON strings and lists of strings are valid TOML.
        Some(value) => format!("{} = {value}  # {}", setting.key, setting.source),
    });
    lines.collect::<Vec<_>>().join("\n")
}

fn value(setting: &EffectiveSetting) -> Option<Value> {
    let mut values = setting.values.clone()?;
    let has_login = |value: &String| value.contains("://") && may_have_password(value);
    if setting.is_secret || setting.key == "advertise" && values.iter().any(has_login) {
        values = values.iter().map(|value| hide(value)).collect();
    }
    Some(if setting.is_list {
        json!(values)
    } else {
        json!(values.join(","))
    })
}

/// Hides a URL except for its scheme. `file:FILE` contains no secret.
fn hide(value: &str) -> String {
    let is_scheme =
        |text: &str| text.len() < 20 && text.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'+');
    match value.split_once(':') {
        Some(("file", _)) => value.to_owned(),
        Some((scheme, _)) if is_scheme(scheme) => format!("{scheme}:{HIDDEN_SUFFIX}"),
        _ => HIDDEN_SUFFIX.into(),
    }
}
