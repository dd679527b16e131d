//! What all commands share: settings, input, output and errors.

mod completions_and_pipes;
mod error_messages;
mod file_limits;
mod help;
#[cfg(target_os = "linux")]
mod ordinary_users;
mod pasted_text;
mod settings;
