//! The jars from which pgjdbc takes its default settings, in a temporary folder.
//!
//! | file | contents | readable by | removed |
//! | --- | --- | --- | --- |
//! | `token.jar` | the tokens | this user | when the job ends |
//! | `hash.jar` | the hashes of the tokens, which are no secret | all users | when no process is left |
//!
//! Java ignores a jar that it cannot read. So without `hash.jar`, a step that changes its user or outlives
//! `run` would write without a token. They are jars because the JVM fails at its exit if it has to archive
//! its classes with a folder on the class path.

use std::{
    ffi::OsString,
    fs::{self, File, Permissions},
    io::{self, Write},
    os::unix::fs::{MetadataExt, PermissionsExt},
    path::{Path, PathBuf},
    time::Duration,
};

use rustix::{
    io::Errno,
    process::{Pid, geteuid, test_kill_process},
};
use tempfile::TempDir;
use zip::{ZipWriter, write::SimpleFileOptions};

use crate::process::processes::{Process, adopts_orphans, children};

const FOLDER_PREFIX: &str = "fencegate-run-";
const TOKEN_JAR: &str = "token.jar";
const HASH_JAR: &str = "hash.jar";

/// In a folder that has outlived its `run`, this file lists the processes that were left.
const PROCESS_LIST: &str = "processes";

/// Such a folder stays at least this long, because those processes may have started others.
const MIN_FOLDER_AGE: Duration = Duration::from_secs(24 * 3600);

/// Dropping it removes the tokens from the disk.
pub struct JavaDefaults {
    folder: TempDir,
    jars: Vec<PathBuf>,
    /// They do not belong to the job.
    earlier_children: Vec<Process>,
}

impl JavaDefaults {
    /// `name` and `options` are the values of `PGAPPNAME` and `PGOPTIONS`.
    pub fn write(name: &str, options: Option<&str>) -> io::Result<Self> {
        let folder = create_folder()?;
        // Without a minimum version, pgjdbc sets the name only after the login.
        let properties = format!("ApplicationName={name}\nassumeMinServerVersion=9.0\n");
        let mut jars = vec![write_jar(folder.path().join(HASH_JAR), &properties, 0o644)?];
        if let Some(options) = options {
            let properties = format!("options={}\n", options.replace('\\', "\\\\"));
            jars.push(write_jar(folder.path().join(TOKEN_JAR), &properties, 0o600)?);
        }
        // Only now that the tokens are private. pgjdbc merges the settings of both jars.
        fs::set_permissions(folder.path(), Permissions::from_mode(0o755))?;
        Ok(Self {
            folder,
            jars,
            earlier_children: children(),
        })
    }

    /// Every class loader finds the resources on the boot class path, even that of a nested jar.
    pub fn class_path_option(&self) -> OsString {
        let jars: Vec<_> = self.jars.iter().map(|jar| jar.as_os_str()).collect();
        let jars = jars.join(":".as_ref());
        // Java splits the variable at white space outside quotes.
        let quote = if jars.to_string_lossy().contains([' ', '\t', '\'']) {
            "\""
        } else {
            ""
        };
        OsString::from_iter([
            quote.as_ref(),
            "-Xbootclasspath/a:".as_ref(),
            &*jars,
            quote.as_ref(),
        ])
    }
}

impl Drop for JavaDefaults {
    fn drop(&mut self) {
        // A zombie counts, because it may have started a process while the list was read.
        let mut left = children();
        left.retain(|child| !self.earlier_children.contains(child));
        if left.is_empty() && adopts_orphans() {
            return;
        }
        self.folder.disable_cleanup(true);
        let folder = self.folder.path();
        let _ = fs::remove_file(folder.join(TOKEN_JAR));
        let pids: Vec<_> = left.iter().map(|child| child.pid.to_string()).collect();
        let _ = fs::write(folder.join(PROCESS_LIST), pids.join("\n"));
        // Each folder that stays removes the unused ones, so that they cannot pile up.
        let siblings = folder.parent().and_then(|parent| parent.read_dir().ok());
        for sibling in siblings.into_iter().flatten().flatten() {
            if sibling.file_name().to_string_lossy().starts_with(FOLDER_PREFIX)
                && is_unused(&sibling.path()).unwrap_or(false)
            {
                let _ = fs::remove_dir_all(sibling.path());
            }
        }
    }
}

/// Creates a folder that is private for now. A step of root may become a user who cannot enter root's
/// `TMPDIR`.
fn create_folder() -> io::Result<TempDir> {
    let mut builder = tempfile::Builder::new();
    builder
        .prefix(FOLDER_PREFIX)
        .permissions(Permissions::from_mode(0o700));
    let is_private = |path: &Path| {
        path.metadata()
            .is_ok_and(|found| found.is_dir() && found.mode() & 0o001 == 0)
    };
    if geteuid().is_root() && std::env::temp_dir().ancestors().any(is_private) {
        builder.tempdir_in("/tmp").or_else(|_| builder.tempdir())
    } else {
        builder.tempdir()
    }
}

fn write_jar(path: PathBuf, properties: &str, mode: u32) -> io::Result<PathBuf> {
    let mut jar = ZipWriter::new(File::create_new(&path)?);
    jar.start_file(
        "org/postgresql/driverconfig.properties",
        SimpleFileOptions::default(),
    )?;
    jar.write_all(properties.as_bytes())?;
    jar.finish()?.set_permissions(Permissions::from_mode(mode))?;
    Ok(path)
}

/// Returns whether this is an old folder of this user, whose processes have all exited.
fn is_unused(folder: &Path) -> io::Result<bool> {
    if folder.symlink_metadata()?.uid() != geteuid().as_raw() {
        return Ok(false);
    }
    let list = folder.join(PROCESS_LIST);
    let age = list.metadata()?.modified()?.elapsed().unwrap_or_default();
    let has_exited = |line: &str| {
        let pid = line.parse().ok().and_then(Pid::from_raw);
        pid.is_some_and(|pid| test_kill_process(pid) == Err(Errno::SRCH))
    };
    Ok(age > MIN_FOLDER_AGE && fs::read_to_string(list)?.lines().all(has_exited))
}
