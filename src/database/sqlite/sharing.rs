//! Refuses an SQLite file whose locks this process would not share with the other processes of the machine.

use std::path::{Path, PathBuf};

use super::{DatabaseError, SharingLock};

/// Checks that this process sees the same write-ahead log and the same boot as others that use the file. It
/// does not create the file. Keep the result for as long as you use the file.
///
/// # Errors
/// Returns [`DatabaseError::Url`] with the cause and the remedy.
pub fn check_sharing(path: &Path) -> Result<Option<SharingLock>, DatabaseError> {
    // The others would take this process's leases for those of an earlier boot, and the other way round.
    if cfg!(target_os = "linux") && crate::runtime::clock::boot().0.is_empty() {
        return Err(DatabaseError::Url(format!(
            "this process cannot read /proc/sys/kernel/random/boot_id, so a lock in {} could have two \
             holders: mount all of /proc, and remove ProcSubset=pid from a systemd unit",
            path.display()
        )));
    }
    let mounts = std::fs::read("/proc/self/mountinfo").unwrap_or_default();
    let mounts = String::from_utf8_lossy(&mounts);
    // SQLite keeps its log and its locks in files beside the database.
    if path
        .canonicalize()
        .is_ok_and(|path| is_mounted_alone(&path, &mounts))
    {
        return Err(DatabaseError::Url(format!(
            "{} is mounted without its folder, so a lock could have two holders, and writes could be lost: \
             mount the folder instead",
            path.display()
        )));
    }
    SharingLock::acquire(path)
}

/// A line of `/proc/self/mountinfo`.
struct Mount<'a> {
    id: &'a str,
    parent_id: &'a str,
    device: &'a str,
    /// The path of the mounted file or folder on its device.
    root: &'a Path,
    mount_point: &'a Path,
}

impl<'a> Mount<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let mut fields = line.split(' ');
        Some(Self {
            id: fields.next()?,
            parent_id: fields.next()?,
            device: fields.next()?,
            root: Path::new(fields.next()?),
            mount_point: Path::new(fields.next()?),
        })
    }

    /// Returns the device that this mount shows at a path, and the path on that device.
    fn source(&self, path: &Path) -> Option<(&str, PathBuf)> {
        let below = path.strip_prefix(self.mount_point).ok()?;
        Some((self.device, self.root.join(below)))
    }
}

/// Returns whether a file from another folder is mounted at this path. A file that is mounted onto itself, as
/// with systemd's `ReadWritePaths`, is still in its folder.
fn is_mounted_alone(path: &Path, mountinfo: &str) -> bool {
    // The list writes four characters in octal.
    let mut escaped = path.to_string_lossy().into_owned();
    for character in ['\\', ' ', '\t', '\n'] {
        escaped = escaped.replace(character, &format!("\\{:03o}", u32::from(character)));
    }
    let path = Path::new(&escaped);
    let mounts: Vec<_> = mountinfo.lines().filter_map(Mount::parse).collect();
    let mut of_file = mounts.iter().filter(|mount| mount.mount_point == path);
    of_file.any(|file| {
        let folder = mounts.iter().find(|mount| mount.id == file.parent_id);
        folder.and_then(|folder| folder.source(path)) != file.source(path)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_file_from_another_folder_is_mounted_alone() {
        let mounts = r"22 1 254:0 / / rw,relatime - ext4 /dev/vda rw
23 22 254:0 /srv/shared /data rw,relatime - ext4 /dev/vda rw
24 22 254:0 /srv/locks.db /my\040jobs/locks.db rw,relatime - ext4 /dev/vda rw
25 23 254:0 /srv/shared/own.db /data/own.db rw,relatime - ext4 /dev/vda rw
26 22 254:1 /srv/other.db /srv/other.db rw,relatime - ext4 /dev/vdb rw";
        for (path, is_alone) in [
            ("/my jobs/locks.db", true),
            ("/srv/other.db", true),
            ("/data/locks.db", false),
            ("/data/own.db", false),
            ("/srv/locks.db", false),
        ] {
            assert_eq!(is_mounted_alone(Path::new(path), mounts), is_alone, "{path}");
        }
    }
}
