//! Helpers for text that people type, paste, save in files or read in a terminal.

mod duration;
mod escaping;
mod files;
mod trimming;

pub use self::{
    duration::parse_duration,
    escaping::{quote, shell_word, to_ascii},
    files::{MAX_FILE_MIB, decode, read_bytes, read_file, read_limited},
    trimming::{stray_character, trim, unquote},
};
