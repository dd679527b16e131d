//! Messages and exit statuses after a mistake, or when a server is away.

use testkit::{
    Backend, Postgres, Session,
    gateway::{Authority, Program},
    ports::Port,
};

use crate::terminal::{Terminal, side_by_side};

#[test]
fn error_names_the_mistake_and_what_to_write() {
    let terminal = Terminal::with_sqlite();
    for (arguments, status, expected) in [
        ("sevre", 2, "'serve'"),
        ("lease aquire a", 2, "'acquire'"),
        ("run a --wiat 1s -- true", 2, "'--wait'"),
        ("lease list --output jsn", 2, "'json'"),
        ("run -- true", 2, "<FENCE>"),
        ("run a/b -- true", 2, "slash"),
        ("run a", 2, "<COMMAND>"),
        ("run a psql -c x", 2, "write -- before the command"),
        ("protect invoice billing", 2, "--fence billing"),
        ("serve --port 8080", 2, "serve --listen 127.0.0.1:7411"),
        ("serve --host=0.0.0.0", 2, "serve --listen 127.0.0.1:7411"),
        (
            "serve --function 'pay(int, text):fence=a'",
            2,
            "Leave out the argument list",
        ),
        ("acquire billing", 2, "fencegate lease acquire billing"),
        ("lock billing", 2, "fencegate run billing"),
        ("uninstall postgres://me:hunter2@a/b", 2, "or with --store"),
        ("uninstall 'host=a password=hunter2'", 2, "or with --store"),
        ("postgres://me:hunter2@a/b status", 2, "or with --store"),
        ("history postgres://me:hunter2@a/b", 2, "'URL' for '<FENCE>'"),
        (
            "config print --advertise http://me:hunter2@a >&2",
            0,
            "http:...hidden",
        ),
        ("run a --ttl ten -- true", 2, "expected a duration such as 10s"),
        ("lease acquire a --ttl=-1s", 2, "--ttl"),
        (
            "lease acquire a --ttl=1ms",
            1,
            "the TTL must be from 100ms to 24h",
        ),
        ("lease release a", 2, "--force ends a lease without its token"),
        ("write a ../k v", 2, "segment"),
        ("write a k v --if-match x", 2, "version must be a number"),
        ("write a k v --content-type text", 2, "expected a media type"),
        ("key new ''", 2, "1 to 200 bytes"),
        ("key new anonymous", 2, "anonymous"),
        ("status --gateway 127.0.0.1:7411", 1, "http://127.0.0.1:7411"),
        ("status --gateway http://me:hunter2@a", 1, "API key"),
        ("status --gateway http://a --api-key-file none", 1, "reading none"),
        ("status --gateway http://a --client-cert x", 2, "--client-key"),
        ("serve --config none.toml", 2, "none.toml cannot be read"),
    ] {
        let error = terminal.fail(status, &format!("fencegate {arguments}"));
        assert!(
            error.contains(expected) && !error.contains("hunter2"),
            "{arguments}: {error}"
        );
    }
}

#[test]
fn fence_flag_of_serve_leads_to_the_table_flag() {
    for flag in ["--fence billing", "--fence=billing", "--fence-column ledger"] {
        let error = Terminal::new().fail(2, &format!("fencegate serve --table invoice {flag}"));
        assert!(error.contains("--table invoice:fence=billing"), "{error}");
        assert!(!error.contains("--fence-keep"), "{error}");
    }
}

#[test]
fn invalid_settings_are_refused_by_serve_and_by_config_check() {
    let terminal = Terminal::new();
    for (settings, status, expected) in [
        ("--store postgress://db/x", 1, "did you mean postgres?"),
        ("--store sqlite:", 1, "needs a file name"),
        ("--store postgres://hunter2@h:99999/db", 1, "URL"),
        ("--store postgres://hunter2@h/db?sslmode=bogus", 1, "URL"),
        ("--store sqlite:x --locks ectd://a", 1, "did you mean etcd?"),
        ("--store sqlite:x --locks etcd://", 1, "write etcd://host:2379"),
        ("--store sqlite:x --locks redis://a?ca=f", 1, "need TLS"),
        (
            "--store postgres://h/db --locks sqlite:x",
            1,
            "--locks cannot name another database",
        ),
        ("--locks etcd://a", 2, "--locks needs --store"),
        (
            "--store postgres:...hidden",
            2,
            "the value was hidden when the settings were printed",
        ),
        (
            "--store sqlite:x --clients none.toml",
            1,
            "none.toml: it cannot be read",
        ),
    ] {
        for verb in ["config check", "serve --listen 127.0.0.1:0"] {
            let error = terminal.fail(status, &format!("fencegate {verb} {settings}"));
            assert!(
                error.contains(expected) && !error.contains("hunter2"),
                "{verb} {settings}: {error}"
            );
        }
    }
    for settings in [
        "",
        "--store sqlite:x --locks sqlite",
        "--store postgres://h/db --locks etcd://a:2379,b:2379/prefix",
        "--store postgres://h/db --locks redlock://a,b,c",
    ] {
        terminal.run(&format!("fencegate config check {settings}"));
    }
    // `config check` opens no database.
    assert_eq!(terminal.run("ls"), "");
}

#[test]
fn server_that_is_away_is_named_with_the_next_step() {
    let terminal = Terminal::new();
    let gateway = ("http://127.0.0.1:1 ", "curl http://127.0.0.1:1/readyz");
    let doctor = "find out more with: fencegate doctor";
    let database = (
        "postgres app at 127.0.0.1:1: the database is unavailable: Connection refused",
        doctor,
    );
    let cases = [
        ("status --gateway http://127.0.0.1:1", gateway),
        ("run a --wait 1s --gateway http://127.0.0.1:1 -- true", gateway),
        ("status --store postgres://root:hunter2@127.0.0.1:1/app", database),
        (
            "status --store 'host=127.0.0.1 port=1 dbname=app password=hunter2'",
            database,
        ),
        (
            "migrate --store postgres://root:hunter2@127.0.0.1:1/app",
            database,
        ),
        (
            "run a --wait 1s --store postgres://root:hunter2@127.0.0.1:1/app -- true",
            database,
        ),
        (
            "status --store postgres://127.0.0.1:1/app",
            (
                "Connection refused",
                "fencegate doctor --store postgres://127.0.0.1:1/app",
            ),
        ),
        (
            "run a --wait 1s --store sqlite:x --locks etcd://127.0.0.1:1 -- true",
            ("etcd at 127.0.0.1:1", doctor),
        ),
    ];
    side_by_side(cases, |(arguments, (address, advice))| {
        let error = terminal.fail(69, &format!("fencegate {arguments}"));
        let last = error.lines().last().unwrap();
        assert!(
            last.contains(address) && last.contains(advice),
            "{arguments}: {error}"
        );
        assert!(!error.contains("hunter2"), "{error}");
    });
}

#[tokio::test]
async fn error_tells_a_gateway_with_tls_from_one_without() {
    let (authority, files) = (Authority::new(), Terminal::new());
    authority.write_server_certificate(&files.file(""));
    let [certificate, key, ca] =
        ["tls.pem", "tls.key", "ca.pem"].map(|name| files.file(name).display().to_string());
    std::fs::write(&ca, authority.pem()).unwrap();
    let terminal = Terminal::with_gateway(&["--tls-certificate", &certificate, "--tls-key", &key]).await;
    terminal.run(&format!("fencegate status --ca {ca}"));
    let error = terminal.fail(69, "fencegate status");
    assert!(error.contains("name its authority with --ca FILE"), "{error}");

    let https = terminal.variable("FENCEGATE_GATEWAY");
    let error = terminal.fail(
        69,
        &format!("fencegate status --gateway {}", https.replace("https", "http")),
    );
    assert!(
        error.contains(&format!("the server may expect TLS: try {https}")),
        "{error}"
    );
    let terminal = Terminal::with_gateway(&[]).await;
    let http = terminal.variable("FENCEGATE_GATEWAY");
    let error = terminal.fail(
        69,
        &format!("fencegate status --gateway {}", http.replace("http", "https")),
    );
    assert!(
        error.contains(&format!("the server may not use TLS: try {http}")),
        "{error}"
    );
}

#[test]
fn error_names_the_cause_and_the_setting() {
    let mut terminal = Terminal::new();
    terminal.set("DATABASE_URL", "postgres://127.0.0.1:1/app");
    let error = terminal.fail(69, "fencegate status");
    assert!(error.contains("DATABASE_URL names this database"), "{error}");
    let error = terminal.fail(1, "fencegate status --store sqlite:none/store.db | cat; exit 1");
    assert!(!error.contains("DATABASE_URL"), "{error}");
    let error = terminal.fail(1, "fencegate migrate --store sqlite:none/store.db");
    assert!(error.contains("check that its folder exists"), "{error}");
}

#[tokio::test]
async fn error_names_the_missing_privilege() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    let url = backend.url.replace("postgres@", "app@");
    for (change, command, advice) in [
        ("create role app login", "status", "grant usage on schema"),
        (
            "select",
            "lease release a --force --store",
            "or as a member of it",
        ),
        ("select", "read a k --store", "or as a member of it"),
        (
            "drop schema fencegate cascade",
            "migrate",
            "the owner of the database",
        ),
        (
            "revoke connect on database postgres from public",
            "status --store",
            "the owner of the database",
        ),
    ] {
        session.must(change).await;
        let error = Terminal::new().fail(1, &format!("fencegate {command} '{url}'"));
        assert!(error.contains(advice), "{error}");
    }
}

#[tokio::test]
async fn gateway_is_ready_after_the_grant_that_its_error_advises() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    let create = "create role web login; create table bill (id int primary key); grant all on bill to web";
    session.must(create).await;
    let url = backend.url.replace("postgres@", "web@");
    let serve = format!("fencegate serve --listen 127.0.0.1:0 --store '{url}' --table bill:fence=billing");
    let grant = "grant postgres to web";
    for change in ["select", "grant usage on schema fencegate to web"] {
        session.must(change).await;
        let error = Terminal::new().fail(1, &serve);
        assert!(error.contains(grant) && !error.contains("grant usage"), "{error}");
    }
    session.must(grant).await;
    let flags = [
        "serve",
        "--listen=127.0.0.1:0",
        "--store",
        &url,
        "--table=bill:fence=billing",
    ];
    let program = Program::new();
    let (_process, client) = program.serve(program.command(&flags)).await;
    client.get("/readyz").await.expect(200);
}

#[tokio::test]
async fn hidden_catalog_view_is_named_with_a_grant_that_works() {
    let server = Postgres::builder().durable().start().await;
    let mut session = Session::open(&server.url()).await;
    let create = "create role app login; alter database postgres owner to app;
                  create table bill (id int primary key); grant all on bill to app";
    session.must(create).await;
    let url = server.url().replace("postgres@", "app@");
    let mut terminal = Terminal::new();
    terminal.set_database(&url);
    terminal.run("fencegate migrate");
    // If no session can be set up, a command retries until its connect timeout.
    let mut impatient = Terminal::new();
    impatient.set("DATABASE_URL", &url);
    let table = "--table bill:fence=billing";
    let two_servers = format!(
        "postgres://app@127.0.0.1:{0},localhost:{0}/postgres",
        server.port()
    );
    let migrate_on_either = format!("fencegate migrate {two_servers}");
    for (view, command, status) in [
        ("pg_settings", "fencegate status", 1),
        ("pg_settings", &migrate_on_either, 69),
        ("pg_stat_activity", "fencegate migrate", 1),
        ("pg_roles", "fencegate migrate", 1),
    ] {
        session
            .must(&format!("revoke select on {view} from public, app"))
            .await;
        let grant = format!("grant select on {view} to ");
        let error = impatient.fail(status, command);
        assert!(error.contains(&grant) && !error.contains("connect as"), "{error}");
        let report = impatient.fail(69, &format!("fencegate doctor {table} >&2"));
        assert!(
            report.contains(&grant) && !report.contains("pg_hba.conf"),
            "{report}"
        );
        session.must(&format!("{grant} app")).await;
        terminal.run(&format!("fencegate migrate && fencegate doctor {table}"));
    }
}

#[tokio::test]
async fn proxy_that_is_down_is_named() {
    let terminal = Terminal::with_gateway(&[]).await;
    // The CLI does not take this form of the gateway's address for loopback.
    let gateway = terminal
        .variable("FENCEGATE_GATEWAY")
        .replace("127.0.0.1", "[::ffff:127.0.0.1]");
    let unused = Port::reserve();
    let proxy = format!("127.0.0.1:{}", unused.number());
    let list = |gateway: &str, direct: &str| {
        format!(
            "unset HTTP_PROXY NO_PROXY; http_proxy=http://me:hunter2@{proxy} no_proxy={direct} \
             fencegate lease list --gateway '{gateway}'"
        )
    };
    let error = terminal.fail(69, &list(&gateway, ""));
    assert!(
        error.contains(&format!("through the proxy http://{proxy}")),
        "{error}"
    );
    assert!(
        error.contains("no_proxy") && !error.contains("hunter2"),
        "{error}"
    );

    // Passwords with characters that should have been percent-encoded.
    for (login, expected) in [
        ("me:x@hunter2".to_owned(), format!("the proxy http://{proxy} ")),
        (
            format!("me:x@{proxy}/hunter2"),
            "in http_proxy: in user and password".into(),
        ),
    ] {
        let command = list(&gateway, "").replace("me:hunter2", &login);
        let error = terminal.fail(69, &format!("export FENCEGATE_LOG=trace; {command}"));
        assert!(error.contains(&expected) && !error.contains("hunter2"), "{error}");
    }

    terminal.run(&list(&gateway, "::ffff:7f00:1"));
    let stopped = format!("http://[::ffff:127.0.0.1]:{}", unused.number());
    let error = terminal.fail(69, &list(&stopped, "::ffff:7f00:1"));
    assert!(!error.contains("proxy"), "{error}");
}
