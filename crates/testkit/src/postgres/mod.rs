//! A Postgres server for each test. It starts on a copy of a prepared data folder, which takes a fraction of
//! a second.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use rustix::process::Signal;
use sqlx::{AssertSqlSafe, ConnectOptions, Connection, Executor, PgConnection};
use tempfile::TempDir;

use super::ports::{Port, with_free_ports};
use super::process::{NotReady, Process};

mod installation;
mod template;

pub use installation::{command, folder, other_user, run};
use template::Template;

/// The `connect_timeout` of tests, in seconds. On a busy machine, a login can outlast the default.
///
/// It also lengthens the wait for a server that is down, so tests of outages keep the default.
pub const LONG_CONNECT_TIMEOUT: &str = "60";

/// The server loads this file of its folder, if it exists, before the C library.
const PRELOADED_LIBRARY: &str = "preloaded.so";

/// Adds [`LONG_CONNECT_TIMEOUT`] to the URL of a store, if that is Postgres.
pub fn with_long_connect_timeout(url: &str) -> String {
    if !url.starts_with("postgres") {
        return url.to_owned();
    }
    let separator = if url.contains('?') { '&' } else { '?' };
    format!("{url}{separator}connect_timeout={LONG_CONNECT_TIMEOUT}")
}

pub struct Postgres {
    process: Process,
    port: Port,
    settings: Vec<(String, String)>,
    databases: AtomicU32,
    folder: TempDir,
}

/// Settings of a server.
#[derive(Default)]
pub struct PostgresBuilder {
    template: Template,
    has_full_log_segments: bool,
    settings: Vec<(String, String)>,
}

impl PostgresBuilder {
    /// Sets a parameter, as a line of `postgresql.conf` does.
    pub fn set(mut self, name: &str, value: impl ToString) -> Self {
        self.settings.push((name.into(), value.to_string()));
        self
    }

    /// Flushes to disk as in production. Without it the server is faster, and still survives `kill -9`.
    pub fn durable(self) -> Self {
        self.set("fsync", "on").set("full_page_writes", "on")
    }

    /// Uses log segments of 16 MB as in production, and not the small ones of the template.
    pub fn full_log_segments(mut self) -> Self {
        self.has_full_log_segments = true;
        // `initdb` has scaled these defaults down with the segments.
        self.set("min_wal_size", "80MB").set("max_wal_size", "1GB")
    }

    /// Begins with fencegate's schema. Such a server can have no standby, because its first log is gone.
    pub fn migrated(mut self) -> Self {
        self.template = Template::Migrated;
        self
    }

    /// Keeps the whole log, for [`Postgres::replay`].
    pub fn keep_log(self) -> Self {
        self.set("wal_keep_size", "1GB")
    }

    pub async fn start(self) -> Postgres {
        with_free_ports(|| async {
            let folder = installation::folder();
            let data = folder.path().join("data");
            self.template.copy_to(&data);
            if self.has_full_log_segments {
                run(command("pg_resetwal").arg("--wal-segsize=16").arg(data));
            }
            Postgres::start_on(folder, self.settings.clone()).await
        })
        .await
    }
}

impl Postgres {
    pub async fn start() -> Self {
        Self::builder().start().await
    }

    pub fn builder() -> PostgresBuilder {
        PostgresBuilder::default()
    }

    /// Starts on `data` in this folder.
    async fn start_on(folder: TempDir, settings: Vec<(String, String)>) -> Result<Self, NotReady> {
        let port = Port::reserve();
        let process = spawn(&folder, &port, &settings);
        let mut server = Self {
            process,
            port,
            settings,
            databases: AtomicU32::new(0),
            folder,
        };
        server.ready().await?;
        Ok(server)
    }

    pub fn port(&self) -> u16 {
        self.port.number()
    }

    /// URL of the database `postgres`, for the superuser `postgres`.
    pub fn url(&self) -> String {
        self.url_of("postgres")
    }

    pub fn url_of(&self, database: &str) -> String {
        format!("postgres://postgres@127.0.0.1:{}/{database}", self.port())
    }

    pub fn data(&self) -> PathBuf {
        self.folder.path().join("data")
    }

    /// Starts a server on the data that all servers of the tests begin with. It then replays the log of
    /// another one: `signal` is `standby.signal` or `recovery.signal`, and `configuration` tells where the
    /// log comes from. The other server has to keep its log: see [`PostgresBuilder::keep_log`].
    pub async fn replay(signal: &str, configuration: &str) -> Self {
        with_free_ports(|| async {
            let folder = installation::folder();
            let data = folder.path().join("data");
            Template::Empty.copy_to(&data);
            run(command("touch").arg(data.join(signal)));
            std::fs::write(data.join("postgresql.auto.conf"), configuration).unwrap();
            Self::start_on(folder, Vec::new()).await
        })
        .await
    }

    /// Starts a standby of this server.
    pub async fn start_standby(&self) -> Self {
        let primary = format!(
            "primary_conninfo = 'host=127.0.0.1 port={} user=postgres'\n",
            self.port()
        );
        Self::replay("standby.signal", &primary).await
    }

    pub fn process(&mut self) -> &mut Process {
        &mut self.process
    }

    /// Creates an empty database, and returns its URL.
    pub async fn create_database(&self) -> String {
        let name = format!("test_{}", self.databases.fetch_add(1, Ordering::Relaxed));
        let mut connection = PgConnection::connect(&self.url()).await.unwrap();
        connection
            .execute(AssertSqlSafe(format!("create database {name}")))
            .await
            .unwrap();
        connection.close().await.unwrap();
        self.url_of(&name)
    }

    /// Sets a parameter from the next restart on.
    pub fn set(&mut self, name: &str, value: impl ToString) {
        self.settings.push((name.into(), value.to_string()));
    }

    /// Restarts with these languages, such as `de`, as values for `lc_messages`. Only the name of a locale
    /// selects a translation, so each of them is a link to `C.utf8`.
    pub async fn add_languages(&mut self, languages: &[&str]) {
        let locales = self.folder.path().join("locales");
        run(command("mkdir").arg(&locales));
        for language in languages {
            std::os::unix::fs::symlink("/usr/lib/locale/C.utf8", locales.join(language)).unwrap();
        }
        self.restart().await;
    }

    /// Restarts so that the server takes the limit of [`Process::limit_file_size`] for a full disk.
    pub async fn report_file_limit_as_full_disk(&mut self) {
        let source = concat!(
            env!("CARGO_WORKSPACE_DIR"),
            "/crates/testkit/src/postgres/full_disk.c"
        );
        let mut compiler = Command::new("cc");
        compiler.args(["-shared", "-fPIC", source, "-ldl", "-o"]);
        run(compiler.arg(self.folder.path().join(PRELOADED_LIBRARY)));
        self.restart().await;
    }

    /// Disconnects all clients and shuts down in order.
    pub async fn shut_down(&mut self) {
        self.process.end_by(Signal::INT).await;
    }

    /// Starts it again on the same data and port, after a fast shutdown if it still runs.
    pub async fn restart(&mut self) {
        self.shut_down().await;
        self.process = spawn(&self.folder, &self.port, &self.settings);
        if let Err(error) = self.ready().await {
            panic!("{}", error.text);
        }
    }

    /// Kills the postmaster and every backend at once.
    pub fn kill9(&mut self) {
        if self.process.ended().is_some() {
            return;
        }
        let segment = shared_memory_segment(&self.data());
        self.process.kill9();
        // The kernel keeps a killed server's segment until the next start, which may never come.
        if let Some(segment) = segment {
            let mut remove = Command::new("ipcrm");
            // As its owner, because the tests lack root's capabilities.
            if let Some((uid, gid)) = other_user() {
                remove.uid(uid).gid(gid);
            }
            let _ = remove.args(["-m", &segment]).output();
        }
    }

    /// Pauses the postmaster: new connections wait, open ones go on.
    pub fn stop(&self) {
        self.process.stop();
    }

    /// Pauses the postmaster and all sessions, as a machine that hangs does.
    pub fn freeze(&self) {
        self.process.signal_all(Signal::STOP);
    }

    pub fn cont(&self) {
        self.process.cont();
    }

    pub async fn ready(&mut self) -> Result<(), NotReady> {
        let options: sqlx::postgres::PgConnectOptions = self.url().parse().unwrap();
        self.process
            .ready(|| async {
                let asked = async {
                    let mut connection = options.connect().await?;
                    connection.execute("select 1").await?;
                    connection.close().await
                };
                asked.await.map_err(|error: sqlx::Error| error.to_string())
            })
            .await
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        self.kill9();
    }
}

fn spawn(folder: &TempDir, port: &Port, settings: &[(String, String)]) -> Process {
    let mut command = command("postgres");
    command.arg("-D").arg(folder.path().join("data"));
    command.args(["-h", "127.0.0.1", "-p", &port.number().to_string(), "-k", ""]);
    let quick = [
        ("fsync", "off"),
        ("full_page_writes", "off"),
        ("shared_buffers", "32MB"),
    ];
    // In the data folder, which the test removes. A killed server leaves its files in /dev/shm.
    let tidy = [("dynamic_shared_memory_type", "mmap")];
    // `initdb` takes the machine's zone.
    let zone = [("timezone", "UTC")];
    for (name, value) in quick.into_iter().chain(tidy).chain(zone) {
        command.arg("-c").arg(format!("{name}={value}"));
    }
    for (name, value) in settings {
        command.arg("-c").arg(format!("{name}={value}"));
    }
    let locales = folder.path().join("locales");
    if locales.exists() {
        command.env("LOCPATH", locales).env_remove("LANGUAGE");
    }
    let library = folder.path().join(PRELOADED_LIBRARY);
    if library.exists() {
        command.env("LD_PRELOAD", library);
    }
    let log = folder.path().join("log");
    // On SIGQUIT it ends at once, with its backends and its shared memory.
    Process::spawn_ended_by(Signal::QUIT, "postgres", command, &log)
}

/// The seventh line of `postmaster.pid`: the key and the id of the System V segment.
fn shared_memory_segment(data: &Path) -> Option<String> {
    let text = std::fs::read_to_string(data.join("postmaster.pid")).ok()?;
    Some(text.lines().nth(6)?.split_whitespace().nth(1)?.into())
}
