//! The gateway has the time zone and the date style that psql gets from the server.

use testkit::{PgBouncer, Postgres, Proxy, Session, gateway::Program};

const SCHEMA: &str = "
    create table visit (id serial primary key, due date, zone text default current_setting('timezone'));
    create view daily as select 1 as id, timestamptz '2026-12-31 20:00Z'::date as day";

/// The settings are where Amazon RDS and Docker put them, and the log stays in UTC.
async fn server_in_tokyo() -> (Postgres, Session) {
    let server = Postgres::builder().migrated().set("log_timezone", "UTC");
    let server = server.set("timezone", "Asia/Tokyo").set("datestyle", "ISO, DMY");
    let server = server.start().await;
    let mut sql = Session::open(&server.url()).await;
    sql.must(SCHEMA).await;
    (server, sql)
}

fn serve_line(store: &str, flags: &str) -> String {
    format!("serve --listen 127.0.0.1:0 --store {store} --table visit:fence=a,daily:key=id:fence=a{flags}")
}

/// `expected` has the zone of a default, the date `04.03.2026`, and the day of the view.
async fn assert_local_times(store: &str, flags: &str, expected: [&str; 3]) {
    assert_local_times_with(&[], store, flags, expected).await;
}

async fn assert_local_times_with(
    environment: &[(&str, &str)],
    store: &str,
    flags: &str,
    [zone, due, day]: [&str; 3],
) {
    let (program, line) = (Program::new(), serve_line(store, flags));
    let mut command = program.command(&line.split(' ').collect::<Vec<_>>());
    command.envs(environment.iter().copied());
    let (_process, client) = program.serve(command).await;
    let requests = r#"
        POST a/lease | {"ttl": "5m"} -> 201 | {"token": "<t>"}
        POST a/tables/visit | token: $t | prefer: return=representation | {"due": "04.03.2026"}
        -> 201 | {"zone": "$zone", "due": "$due"}
        GET a/tables/daily/1 -> 200 | {"day": "$day"}
        DELETE a/lease | token: $t -> 204
    "#;
    let variables = [("zone", zone), ("due", due), ("day", day)];
    client.exchange(variables, requests).await;
}

const IN_TOKYO: [&str; 3] = ["Asia/Tokyo", "2026-03-04", "2027-01-01"];

#[tokio::test]
async fn settings_of_the_server_apply_unless_a_flag_overrides_them() {
    let (server, _) = server_in_tokyo().await;
    let url = server.url();
    assert_local_times(&url, "", IN_TOKYO).await;
    assert_local_times(&url, " --time-zone UTC", ["UTC", "2026-03-04", "2026-12-31"]).await;
    assert_local_times(
        &url,
        " --date-style MDY",
        ["Asia/Tokyo", "2026-04-03", "2027-01-01"],
    )
    .await;
    let with_options = format!("{url}?options=-c%20timezone%3DAmerica/Lima");
    assert_local_times(&with_options, "", ["America/Lima", "2026-03-04", "2026-12-31"]).await;

    let wrong = Program::new().run_line(&serve_line(&url, " --time-zone Europe/Nowhere"));
    assert!(wrong.ends_with(1).err.contains("Europe/Nowhere"));
}

#[tokio::test]
async fn variables_of_psql_apply_unless_a_flag_overrides_them() {
    let (server, _) = server_in_tokyo().await;
    let pooler = PgBouncer::start(&server, 1).await;
    let lima = [("PGTZ", "America/Lima"), ("PGDATESTYLE", "MDY")];
    for url in [server.url(), pooler.url()] {
        assert_local_times_with(&lima, &url, "", ["America/Lima", "2026-04-03", "2026-12-31"]).await;
    }
    let url = server.url();
    assert_local_times_with(
        &lima,
        &url,
        " --time-zone UTC",
        ["UTC", "2026-04-03", "2026-12-31"],
    )
    .await;
    // A style without an order keeps the server's order.
    assert_local_times_with(&[("PGTZ", "default"), ("PGDATESTYLE", "ISO")], &url, "", IN_TOKYO).await;
}

/// The pooler's only session has had the settings of sqlx before.
#[tokio::test]
async fn settings_of_the_server_apply_behind_a_pooler() {
    let (server, _) = server_in_tokyo().await;
    let pooler = PgBouncer::start(&server, 1).await;
    assert_local_times(&pooler.url(), "", IN_TOKYO).await;
}

#[tokio::test]
async fn settings_are_read_from_the_primary_of_several_servers() {
    let (server, _) = server_in_tokyo().await;
    let mut down = Proxy::start(format!("127.0.0.1:{}", server.port())).await;
    down.refuse(true).await;
    let url = server.url().replace('@', &format!("@{},", down.addr()));
    assert_local_times(&url, "", IN_TOKYO).await;
}

#[tokio::test]
async fn failure_of_only_that_login_names_the_flags() {
    let (server, _) = server_in_tokyo().await;
    let address = format!("127.0.0.1:{}", server.port());
    let network = Proxy::start(&address).await;
    network.cut_on_every_request(|bytes| {
        String::from_utf8_lossy(bytes).contains("coalesce($1, current_setting('timezone'))")
    });
    let url = server.url().replace(&address, &network.addr().to_string());
    let line = serve_line(&url, "");
    // The proxy needs this thread.
    let failed = tokio::task::spawn_blocking(move || Program::new().run_line(&line));
    let error = failed.await.unwrap().ends_with(1).err;
    assert!(
        error.contains("Pass both --time-zone and --date-style"),
        "{error}"
    );
    assert_local_times(&url, " --time-zone Asia/Tokyo --date-style DMY", IN_TOKYO).await;
}

/// That is the zone of Debian's and Docker's servers. The slow path calls the function that this test breaks.
#[tokio::test]
async fn rows_need_no_switch_of_the_zone_in_etc_utc() {
    let create = "alter database postgres set timezone = 'Etc/UTC';
                  create table visit (id int primary key, at timestamptz);
                  create or replace function fencegate.row_json(value anyelement) returns text
                      language plpgsql stable as $$ begin raise 'the slow path'; end $$";
    let served = super::ServedTables::start(&[create], &["visit:fence=billing"]).await;
    let requests = r#"
        PUT billing/tables/visit/1 | token: $t | {"at": "2026-07-01T12:00+02:00"} -> 201
        GET billing/tables/visit/1 -> 200 | {"at": "2026-07-01T10:00:00+00:00"}
        GET billing/tables/visit -> 200 | [{"at": "2026-07-01T10:00:00+00:00"}]
    "#;
    served.as_holder(requests).await;
}
