//! Files that the user names, where `-` stands for standard input.

use std::{fs::File, io, os::fd::AsFd, path::Path};

use fencegate::internal::text;

/// The most mebibytes in the value of a record. No gateway can be set to accept more.
pub const MAX_VALUE_MIB: u64 = 512;

pub fn is_stdin(file: &Path) -> bool {
    file == Path::new("-")
}

/// Names a file in an error.
pub fn describe(file: &Path) -> String {
    if is_stdin(file) {
        "standard input".into()
    } else {
        file.display().to_string()
    }
}

/// Reads a file of at most `max_mib` mebibytes.
pub fn read(file: &Path, max_mib: u64) -> io::Result<Vec<u8>> {
    let file = if is_stdin(file) {
        io::stdin().as_fd().try_clone_to_owned()?.into()
    } else {
        File::open(file)?
    };
    text::read_limited(file, max_mib)
}
