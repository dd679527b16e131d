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
    /// `None` also for a pipe, which can be read only once.
    file: Option<PathBuf>,
}

impl UrlSource {
    /// Reads the URL in a file.
    ///
    /// # Errors
    /// Names the file, and shows nothing of its contents.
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

    /// The URL as it was at the start.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Returns the URL that the file has now. It is empty if there is a file that cannot be used.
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
