//! What all commands share: settings, input, output and errors.

mod completions_and_pipes;
mod error_messages;
mod file_limits;
mod help;
mod pasted_text;
mod settings;
