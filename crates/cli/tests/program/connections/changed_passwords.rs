//! Passwords that change while a gateway or a Rust program runs, as IAM tokens do.

use std::time::Duration;

use serde_json::json;
use sqlx::postgres::PgConnectOptions;
use testkit::{
    Etcd, Postgres, Process, Session, eventually,
    eventually::CONDITION_TIMEOUT,
    gateway::{HttpClient, Program},
    postgres,
};

use crate::terminal::Terminal;

/// The passwords `first` and `second`, hashed with one iteration. The usual 4,096 are slow in a debug build.
const FIRST_VERIFIER: &str = "SCRAM-SHA-256$1:c2FsdA==$\
    b6blYIadMDWG7OHeycu2fM2fzcepSqCnWWcZQLZa1Ws=:8rFMvdTpC1IBSuIoEjXZONv51WECKAhffkKWGIIlQ8A=";
const SECOND_VERIFIER: &str = "SCRAM-SHA-256$1:c2FsdA==$\
    kYR31404pO5gfdxTgu3sFpjQFyhGGbk6aldruYqmVEc=:d7l6qKFIj23048hVzZLLxAccKYPFxa3jsno+20bnBUA=";

/// A Postgres whose role `app` needs the password `first`.
struct Database {
    server: Postgres,
    admin: Session,
    _rules: tempfile::TempDir,
}

impl Database {
    async fn start() -> Self {
        let folder = postgres::folder();
        let file = folder.path().join("rules");
        let rules = "host all app 127.0.0.1/32 scram-sha-256\nhost all all 127.0.0.1/32 trust\n";
        std::fs::write(&file, rules).unwrap();
        let server = Postgres::builder().set("hba_file", file.display()).start().await;
        let mut admin = Session::open(&server.url()).await;
        admin
            .must(&format!(
                "create role app superuser login password '{FIRST_VERIFIER}'"
            ))
            .await;
        fencegate::migrate(fencegate::PrimaryPool::open(&server.url()).unwrap())
            .await
            .unwrap();
        Self {
            server,
            admin,
            _rules: folder,
        }
    }

    fn url(&self, login: &str) -> String {
        self.server.url().replace("postgres@", &format!("{login}@"))
    }

    /// Changes the password to `second`, and closes the connections that used the first one.
    async fn change_password(&mut self) {
        self.admin
            .must(&format!("alter role app password '{SECOND_VERIFIER}'"))
            .await;
        let terminate = "select pg_terminate_backend(pid, 5000) from pg_stat_activity where usename = 'app'";
        self.admin.must(terminate).await;
    }
}

async fn serve(program: &Program, arguments: &[&str]) -> (Process, HttpClient) {
    let mut command = program.command(&["serve", "--listen=127.0.0.1:0"]);
    command.args(arguments).env("PGPASSFILE", "passwords");
    let (process, client) = program.serve(command).await;
    until_granted(&client, "before").await;
    (process, client)
}

async fn until_granted(client: &HttpClient, name: &str) {
    let (fence, request) = (
        format!("{name}-{}", client.port()),
        json!({"ttl": "5s", "wait": "10s"}),
    );
    eventually(CONDITION_TIMEOUT, async || {
        client.lease(&fence, request.clone()).await.status == 201
    })
    .await;
}

fn write(program: &Program, file: &str, line: &str) {
    program
        .run(&mut program.shell(&format!("umask 077; echo '{line}' > {file}")))
        .ends_with(0);
}

#[tokio::test]
async fn gateway_reads_its_url_and_its_password_file_again() {
    let mut database = Database::start().await;
    let [with_url, with_passwords, with_two_hosts] = [(); 3].map(|()| Program::new());
    let write_files = |database: &Database, password: &str| {
        let url = database.url(&format!("app:{password}"));
        write(&with_url, "store", &url);
        write(&with_two_hosts, "store", &url.replace('@', "@127.0.0.1:1,"));
        write(&with_passwords, "passwords", &format!("*:*:*:app:{password}"));
    };
    write_files(&database, "first");
    let gateways = [
        serve(&with_url, &["--store=file:store"]).await,
        serve(&with_two_hosts, &["--store=file:store"]).await,
        serve(&with_passwords, &["--store", &database.url("app")]).await,
    ];
    database.change_password().await;
    write_files(&database, "second");
    for (process, client) in &gateways {
        until_granted(client, "after").await;
        assert!(!process.log().contains(":second"), "{}", process.log());
    }
}

#[tokio::test]
async fn gateway_stays_with_its_database_if_the_file_names_another() {
    let (mut database, program) = (Database::start().await, Program::new());
    write(&program, "store", &database.url("app:first"));
    let (process, client) = serve(&program, &["--store=file:store"]).await;
    write(
        &program,
        "store",
        &format!("{}?dbname=template1", database.url("app:second")),
    );
    database.change_password().await;
    eventually(CONDITION_TIMEOUT, async || {
        assert_ne!(client.lease("after", json!({})).await.status, 201);
        process.log().contains("it is for another server or database")
    })
    .await;
}

#[tokio::test]
async fn rust_program_sets_new_options_and_keeps_its_lease() {
    let mut database = Database::start().await;
    let options: PgConnectOptions = database.url("app:first").parse().unwrap();
    let locks = fencegate::connect_with(&options, None).await.unwrap();
    let lease = locks.acquire("held", Duration::from_secs(600)).await.unwrap();
    database.change_password().await;
    assert!(lease.renew().await.is_err());
    locks.set_connect_options(options.password("second"));
    lease.renew().await.unwrap();
}

#[tokio::test]
async fn gateway_follows_the_password_of_redis() {
    let (redis, program) = (testkit::Redis::start().await, Program::new());
    let mut admin = redis.connect().await;
    let mut run = async |line: &str| {
        let words: Vec<_> = line.split(' ').collect();
        redis::cmd(words[0])
            .arg(&words[1..])
            .exec_async(&mut admin)
            .await
            .unwrap();
    };
    run("ACL SETUSER app on >first ~* &* +@all").await;
    write(
        &program,
        "locks",
        &format!("redis://app:first@{}", redis.endpoint()),
    );
    let (_process, client) = serve(&program, &["--store=sqlite:store.db", "--locks=file:locks"]).await;
    run("ACL SETUSER app <first >second").await;
    run("CLIENT KILL USER app").await;
    write(
        &program,
        "locks",
        &format!("redis://app:second@{}", redis.endpoint()),
    );
    until_granted(&client, "after").await;
}

#[tokio::test]
async fn gateway_follows_the_password_of_etcd() {
    let etcd = Etcd::builder().flag("--bcrypt-cost=4").start().await;
    let program = Program::new();
    etcd.control(&["user", "add", "root:first"]);
    etcd.control(&["user", "grant-role", "root", "root"]);
    etcd.control(&["auth", "enable"]);
    write(
        &program,
        "locks",
        &format!("etcd://root:first@{}", etcd.endpoint()),
    );
    let (_process, client) = serve(&program, &["--store=sqlite:store.db", "--locks=file:locks"]).await;
    // That also revokes the gateway's token.
    Terminal::new().run(&format!(
        "echo second | ETCDCTL_API=3 etcdctl --endpoints={} --user=root:first \
         user passwd root --interactive=false",
        etcd.endpoint()
    ));
    write(
        &program,
        "locks",
        &format!("etcd://root:second@{}", etcd.endpoint()),
    );
    until_granted(&client, "after").await;
}
