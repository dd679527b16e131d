//! Warnings about an SQLite file that works, but breaks a promise in the way that it is used.

use std::path::Path;

use sqlx::SqliteConnection;

use super::DatabaseError;

/// Whether the file has a `user_version`, but none of fencegate's tables yet.
const TAKEN_USER_VERSION_QUERY: &str = "
    select user_version <> 0 and not exists (select 1 from sqlite_schema where name = 'current_token')
      from pragma_user_version";

/// Warns if the file is mounted without its folder. Its write-ahead log is then not the one that processes
/// outside the container use.
pub(super) fn warn_if_mounted_alone(path: &Path) {
    let mounts = std::fs::read("/proc/self/mountinfo").unwrap_or_default();
    let mounts = String::from_utf8_lossy(&mounts);
    if path
        .canonicalize()
        .is_ok_and(|path| is_mount_point(&path, &mounts))
    {
        tracing::warn!(
            file = %path.display(),
            "SQLite file mounted without its folder, so its locks are not shared, and writes can be lost: \
             mount the folder"
        );
    }
}

/// Warns if an application keeps its schema's version where fencegate counts commits. Call it before the
/// first migration.
pub(super) async fn warn_if_user_version_is_taken(
    connection: &mut SqliteConnection,
    path: &Path,
) -> Result<(), DatabaseError> {
    let query = sqlx::query_scalar(TAKEN_USER_VERSION_QUERY);
    let is_taken: bool = query.fetch_one(connection).await?;
    if is_taken {
        tracing::warn!(
            file = %path.display(),
            "fencegate counts its commits in this SQLite file's user_version, so your application would skip \
             its next migrations: keep their version in a table, or give fencegate a file of its own"
        );
    }
    Ok(())
}

/// `mounts` has the format of `/proc/self/mountinfo`, which writes four characters in octal.
fn is_mount_point(path: &Path, mounts: &str) -> bool {
    let mut escaped = path.to_string_lossy().into_owned();
    for character in ['\\', ' ', '\t', '\n'] {
        escaped = escaped.replace(character, &format!("\\{:03o}", u32::from(character)));
    }
    mounts
        .lines()
        .any(|line| line.split(' ').nth(4) == Some(&escaped))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_file_itself_counts_as_its_mount_point() {
        let mounts = r"22 1 254:0 / / rw,relatime - ext4 /dev/vda rw
23 22 254:0 /srv/shared /data rw,relatime - ext4 /dev/vda rw
24 22 254:0 /srv/locks.db /my\040jobs/locks.db rw,relatime - ext4 /dev/vda rw";
        assert!(is_mount_point(Path::new("/my jobs/locks.db"), mounts));
        assert!(!is_mount_point(Path::new("/data/locks.db"), mounts));
        assert!(!is_mount_point(Path::new("/srv/locks.db"), mounts));
    }
}
