//! A server whose time zone is only in `postgresql.conf`, where the gateway cannot read it.

use std::sync::Arc;

use fencegate::internal::gateway::Config;

use super::serve;
use crate::support::{Postgres, Session, gateway::Program};

const SCHEMA: &str = "
    create domain today as date default current_date;
    create table stamped (id int primary key, at timestamp default current_timestamp);
    create table dated (id int primary key, day today);
    create table timed (id int primary key, at time default localtime);
    create table audited (id int primary key);
    create function pass() returns trigger language plpgsql as 'begin return new; end';
    create trigger pass before insert on audited for each row execute function pass();
    create function one() returns int return 1;

    create table absolute (id int primary key, parent int references absolute, due date,
                           at timestamptz default now(), until date default 'infinity',
                           in_utc timestamp default (now() at time zone 'utc'),
                           rounded timestamp(3) default (current_timestamp at time zone 'utc'),
                           tomorrow date default (clock_timestamp() at time zone 'utc' + interval '1 day'));
    select fencegate.protect('absolute', fence => 'a');
    create table keyless (id int, at timestamp default now());";

async fn server_in(zone: &str) -> (Postgres, Session) {
    let server = Postgres::builder().migrated();
    let server = server
        .set("timezone", zone)
        .set("log_timezone", zone)
        .start()
        .await;
    let mut sql = Session::open(&server.url()).await;
    sql.must(SCHEMA).await;
    (server, sql)
}

fn serve_line(server: &Postgres, flags: &str) -> String {
    format!("serve --listen 127.0.0.1:0 --store {} {flags}", server.url())
}

async fn assert_starts(server: &Postgres, flags: &str) {
    let (program, line) = (Program::new(), serve_line(server, flags));
    let command = program.command(&line.split(' ').collect::<Vec<_>>());
    let (process, _) = program.serve(command).await;
    assert!(!process.log().contains("--time-zone"), "{}", process.log());
}

#[tokio::test]
async fn gateway_starts_only_if_nothing_depends_on_the_unknown_zone() {
    let (server, mut sql) = server_in("Asia/Tokyo").await;
    let local = "--table stamped:fence=a,dated:fence=a,timed:fence=a,audited:fence=a --function one:fence=a";
    let error = Program::new()
        .run_line(&serve_line(&server, local))
        .ends_with(1)
        .err;
    for name in ["stamped", "dated", "timed", "audited", "one"] {
        let line = error
            .lines()
            .find(|line| line.contains(&format!("{name} cannot be served")));
        assert!(
            line.is_some_and(|line| line.ends_with("--time-zone Asia/Tokyo")),
            "{name}: {error}"
        );
    }
    assert_starts(&server, "--table absolute,keyless:key=id:fence=a").await;
    assert_starts(&server, &format!("{local} --time-zone UTC")).await;
    sql.must("alter database postgres set timezone = 'Asia/Tokyo'")
        .await;
    assert_starts(&server, local).await;
}

/// This gateway has not checked its tables at the start, like one whose database was down.
#[tokio::test]
async fn running_gateway_refuses_only_the_writes_that_depend_on_the_zone() {
    let (server, mut sql) = server_in("Asia/Tokyo").await;
    let mut config = Config::default();
    config.functions = vec![Arc::new("one:fence=a".parse().unwrap())];
    let client = serve(&server.url(), &["stamped:fence=a", "absolute"], config).await;
    let requests = r#"
        POST a/lease | {"ttl": "5m"} -> 201 | {"token": "<t>"}
        POST a/tables/stamped | token: $t | ({"id": 1}|[{"id": 1}])
        POST a/functions/one | token: $t -> 503 not-ready
        GET a/tables/stamped -> 200 | = []
        POST a/tables/absolute | token: $t | {"id": 1} -> 201
    "#;
    client.exchange([], requests).await;
    assert_eq!(sql.text("select count(*) from stamped").await, "0");
}

#[tokio::test]
async fn utc_is_known_by_its_times_and_not_by_its_name() {
    let (mut server, _) = server_in("UTC").await;
    // The last two are at UTC only in winter.
    let zones = [
        ("Etc/Greenwich", 201),
        ("UTC0", 201),
        ("Europe/London", 503),
        ("WET", 503),
    ];
    for (id, (zone, status)) in zones.into_iter().enumerate() {
        server.set("log_timezone", zone);
        server.restart().await;
        let client = serve(&server.url(), &["stamped:fence-column=id"], Config::default()).await;
        let fence = id.to_string();
        let token = client.acquire(&fence).await;
        let request = client.request("POST", &format!("/v1/fences/{fence}/tables/stamped"));
        request.token(&token).body("{}").await.expect(status);
    }
}
