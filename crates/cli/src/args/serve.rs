//! The settings of the gateway, for `serve`, `config` and `doctor`.

use std::{collections::HashSet, io, net::SocketAddr, path::Path, sync::Arc};

use clap::Args;
use fencegate::{FenceName, internal::connect};
use fencegate_gateway::{
    http::Config,
    store::{FenceSetting, Function, ServedFinding, SessionSettings, Store, StoreError, Table},
};
use tokio::net::TcpSocket;

use super::{
    authentication::AuthenticationArgs,
    limits::LimitArgs,
    servers::{ServerArgs, unread_database_hint},
};
use crate::values::{format_number, in_range, number};

#[derive(Args)]
pub struct ServeArgs {
    /// Address to listen on; port 0 chooses a free one
    #[arg(long, value_name = "ADDRESS", env, default_value = "127.0.0.1:7411",
          value_parser = address)]
    pub listen: SocketAddr,
    #[arg(long, value_name = "URL", env, hide_short_help = true, help = Config::help("advertise"))]
    advertise: Option<String>,
    /// Create or upgrade fencegate's schema before starting
    #[arg(long, env)]
    pub migrate: bool,
    /// Export the time of this job's last success as a metric; repeat it for more jobs
    #[arg(long, value_name = "FENCE,...", env, value_delimiter = ',')]
    monitor_job: Vec<FenceName>,
    /// Serve the rows of this table in Postgres; repeat it for more tables
    ///
    /// A protected table needs only its name, except in optional mode. For another one, add the fence that
    /// guards it, or the column that names the fence of each row: invoice:fence=billing,
    /// account:fence-column=ledger. A view is served for reading, and needs its key:
    /// unpaid:key=id:fence=billing. If the column has 7 for the fence tenant:7, add the prefix:
    /// invoice:fence-column=tenant_id:fence-prefix=tenant:
    #[arg(long, value_name = "TABLE,...", env, value_delimiter = ',')]
    table: Vec<Table>,
    /// Let the holder of a fence call this function in Postgres: pay_invoice:fence=billing, or with a fence
    /// for each tenant, claim:fence-argument=tenant
    ///
    /// If the argument is 7 for the fence tenant:7, add the prefix:
    /// claim:fence-argument=tenant_id:fence-prefix=tenant:
    #[arg(long, value_name = "FUNCTION,...", env, value_delimiter = ',')]
    function: Vec<Function>,
    /// Setting of Postgres that tells your policies the tenant of each request, such as app.tenant_id
    ///
    /// Its value is the request's fence without its prefix. It applies to tables with a fence column, and to
    /// functions with a fence argument, which must all have the same prefix.
    #[arg(long, value_name = "NAME", env)]
    fence_setting: Option<String>,
    /// Time zone of defaults, triggers and functions, such as Europe/Berlin
    ///
    /// The default is the zone that psql would have with the gateway's login.
    #[arg(long, value_name = "ZONE", env, hide_short_help = true)]
    time_zone: Option<String>,
    /// DateStyle of Postgres for rows and functions, such as "ISO, DMY"
    ///
    /// The default is the style that psql would have with the gateway's login.
    #[arg(long, value_name = "STYLE", env, hide_short_help = true)]
    date_style: Option<String>,
    #[command(flatten)]
    pub servers: ServerArgs,
    /// Size of the pool of connections to Postgres, from 2 to 1000
    ///
    /// With more connections, more requests for rows run at the same time.
    #[arg(long, value_name = "NUMBER", env, hide_short_help = true, default_value_t = connect::MAX_CONNECTIONS,
          value_parser = in_range(connect::POOL_SIZES, number, format_number))]
    pub store_connections: u32,
    #[command(flatten)]
    pub authentication: AuthenticationArgs,
    #[command(flatten)]
    limits: LimitArgs,
}

fn address(text: &str) -> Result<SocketAddr, String> {
    text.parse().map_err(|_| {
        "the address must be an IP address and a port, such as 127.0.0.1:7411 or [::1]:7411".into()
    })
}

impl ServeArgs {
    /// Returns the gateway's configuration, and loads the files that it names.
    pub fn config(&self) -> anyhow::Result<Config> {
        let mut config = Config::default();
        self.authentication.apply(&mut config)?;
        self.limits.apply(&mut config);
        self.check_served_names()?;
        self.fence_setting()?;
        config.monitored_jobs.clone_from(&self.monitor_job);
        config.tables = shared(&self.table);
        config.functions = shared(&self.function);
        // An empty variable counts as unset. Parsed here, since clap's error would show the value, which may
        // contain a password.
        let url = self.advertise.as_deref().filter(|url| !url.is_empty());
        config.advertise = url
            .map(str::parse)
            .transpose()
            .map_err(|error| anyhow::anyhow!("--advertise: {error}"))?;
        config.may_advertise()?;
        config.may_listen(self.listen)?;
        Ok(config)
    }

    fn fence_setting(&self) -> anyhow::Result<Option<FenceSetting>> {
        // An empty variable counts as unset.
        let name = self.fence_setting.as_deref().filter(|name| !name.is_empty());
        name.map(str::parse)
            .transpose()
            .map_err(|error| anyhow::anyhow!("--fence-setting: {error}"))
    }

    fn check_served_names(&self) -> anyhow::Result<()> {
        let tables = self.table.iter().map(|table| ("--table", &table.name));
        let functions = self
            .function
            .iter()
            .map(|function| ("--function", &function.name));
        let mut names = HashSet::new();
        for (flag, name) in tables.chain(functions) {
            anyhow::ensure!(
                names.insert((flag, name)),
                "{flag} names {name} twice: name it once"
            );
            anyhow::ensure!(
                connect::sqlite_file(&self.servers.urls()?.0).is_none(),
                "{flag} needs Postgres, and the store is SQLite: give --store postgres://user@host/database{}",
                unread_settings_hint()
            );
        }
        Ok(())
    }

    /// Checks the settings without connecting to servers.
    pub async fn check(&self) -> anyhow::Result<()> {
        self.config()?;
        let (store, locks) = self.servers.urls()?;
        Ok(connect::check(&store, locks.as_deref()).await?)
    }

    pub fn has_tables_or_functions(&self) -> bool {
        !self.table.is_empty() || !self.function.is_empty()
    }

    /// Gives the store the settings of its sessions, and checks the tables and functions with them.
    pub async fn prepare_store(&self, store: &dyn Store) -> Result<Vec<ServedFinding>, StoreError> {
        // An empty variable counts as unset.
        store.set_session_settings(SessionSettings {
            time_zone: self.time_zone.clone().filter(|zone| !zone.is_empty()),
            date_style: self.date_style.clone().filter(|style| !style.is_empty()),
            // `config` reports an invalid name.
            fence_setting: self.fence_setting().ok().flatten(),
        });
        store
            .check_served(&shared(&self.table), &shared(&self.function))
            .await
    }
}

fn shared<T: Clone>(items: &[T]) -> Vec<Arc<T>> {
    items.iter().cloned().map(Arc::new).collect()
}

/// Returns a hint if the database's URL may be in a variable or a file that fencegate does not read.
pub fn unread_settings_hint() -> String {
    let file = if Path::new(".env").is_file() {
        ". fencegate does not read the file .env: export its variables first"
    } else {
        ""
    };
    format!("{}{file}", unread_database_hint())
}

/// Binds a socket to the address of `--listen`.
pub fn bind(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(socket)
}
