//! URLs that come from a file, whose password may change while the program runs.

use std::{
    fmt,
    path::{Path, PathBuf},
};

use crate::text;

/// A URL, and the file that it was read from, if any.
#[derive(Clone)]
pub struct UrlSource {
    url: String,
    /// The file to read again. It is `None` for a pipe, which can be read only once.
    file: Option<PathBuf>,
}

impl UrlSource {
    /// Reads the URL in a file.
    ///
    /// # Errors
    /// Fails if the file is unreadable, is empty, or has several lines. The message names the file, and never
    /// shows its contents.
    pub fn read(path: &Path) -> Result<Self, String> {
        let name = path.display();
        let content = text::read_file(path).map_err(|error| format!("{name} cannot be read: {error}"))?;
        match text::unquote(&content) {
            "" => Err(format!("{name} is empty")),
            url if url.contains('\n') => {
                Err(format!("{name} has several lines: it must contain only the URL"))
            }
            url => Ok(Self {
                url: url.to_owned(),
                file: path.is_file().then(|| path.to_owned()),
            }),
        }
    }

    /// Returns the URL as it was first read.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Reads the URL from its file again. Returns an empty string if that fails, and the original URL if it
    /// has no file.
    pub(crate) fn reread(&self) -> String {
        match &self.file {
            Some(file) => Self::read(file).map(|source| source.url).unwrap_or_default(),
            None => self.url.clone(),
        }
    }
}

impl<T: AsRef<str> + ?Sized> From<&T> for UrlSource {
    fn from(url: &T) -> Self {
        Self {
            url: text::trim(url.as_ref()).to_owned(),
            file: None,
        }
    }
}

/// Shows no password.
impl fmt::Debug for UrlSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("UrlSource")
            .field("file", &self.file)
            .finish_non_exhaustive()
    }
}
