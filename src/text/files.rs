//! Reads files with a size limit, and decodes their text.

use std::{
    fs::File,
    io::{self, Read},
    path::Path,
};

const MIB: u64 = 1 << 20;

/// The size limit in MiB for a file with settings, clients, keys, certificates or a token.
pub const MAX_FILE_MIB: u64 = 16;

/// Decodes a text file. Accepts UTF-8, with or without a byte order mark, and the UTF-16 that PowerShell and
/// Notepad write.
///
/// # Errors
/// For any other content, returns a message that tells the user to save the file as UTF-8.
pub fn decode(bytes: &[u8]) -> Result<String, &'static str> {
    match encoding_rs::UTF_8.decode(bytes) {
        (text, _, false) => Ok(text.into_owned()),
        _ => Err("it is not text in UTF-8: save it with that encoding"),
    }
}

/// Reads a text file of at most [`MAX_FILE_MIB`]: see [`decode`].
pub fn read_file(path: &Path) -> io::Result<String> {
    decode(&read_bytes(path)?).map_err(|detail| io::Error::new(io::ErrorKind::InvalidData, detail))
}

/// Reads a file of at most [`MAX_FILE_MIB`].
pub fn read_bytes(path: &Path) -> io::Result<Vec<u8>> {
    read_limited(File::open(path)?, MAX_FILE_MIB)
}

/// Reads a file, a pipe or a device to its end.
///
/// # Errors
/// Returns [`io::ErrorKind::FileTooLarge`] if there are more than `max_mib` mebibytes.
pub fn read_limited(file: File, max_mib: u64) -> io::Result<Vec<u8>> {
    // One buffer would double as it grows, and so need up to three times the limit.
    let mut chunks = Vec::new();
    let mut length = 0;
    while length <= max_mib * MIB {
        let mut chunk = Vec::with_capacity(MIB as usize);
        let chunk_length = (&file).take(MIB).read_to_end(&mut chunk)? as u64;
        chunks.push(chunk);
        length += chunk_length;
        if chunk_length < MIB && length <= max_mib * MIB {
            return Ok(chunks.concat());
        }
    }
    Err(io::Error::new(
        io::ErrorKind::FileTooLarge,
        format!("it is larger than the limit of {max_mib} MiB: check that it is the right file"),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_files_of_windows_are_decoded() {
        let utf16: Vec<u8> = "\u{feff}añ🦀\r\n"
            .encode_utf16()
            .flat_map(u16::to_le_bytes)
            .collect();
        assert_eq!(decode(&utf16).unwrap(), "añ🦀\r\n");
        assert_eq!(decode("\u{feff}ü".as_bytes()).unwrap(), "ü");
        assert!(decode(b"\xfcber").is_err() && decode(b"\xff\xfea").is_err());
        assert_eq!(decode(b"").unwrap(), "");
    }
}
