//! Statuses are true in every language of `lc_messages`. These tests need a Postgres with translations.

use fencegate::{DatabaseError, Token};
use testkit::{
    Backend, Postgres, Session, eventually,
    eventually::CONDITION_TIMEOUT,
    gateway::{HttpClient, HttpRequest, HttpResponse, Program},
};

use super::{
    INVOICES,
    outcomes::{CANCEL_WAITING_COMMIT, require_missing_standby},
};

/// The translations that come with Postgres 15.
const LANGUAGES: &[&str] = &[
    "de", "es", "fr", "it", "ja", "ka", "ko", "ru", "sv", "uk", "zh_CN",
];

/// The note `warn` raises a warning of the application's, and commits without waiting for the standby.
const WARNING_TRIGGER: &str = "
    create function warn() returns trigger language plpgsql as $$
        begin raise warning 'overdue'; set local synchronous_commit = local; return new; end $$;
    create constraint trigger warn after update on invoice initially deferred
        for each row when (new.note = 'warn') execute function warn()";

/// A database with invoices, whose synchronous standby is missing.
struct UnreplicatedDatabase {
    url: String,
    token: Token,
    admin: Session,
    _server: Postgres,
}

impl UnreplicatedDatabase {
    async fn start(encoding: &str) -> Self {
        let mut server = Postgres::start().await;
        server.add_languages(LANGUAGES).await;
        let mut admin = Session::open(&server.url()).await;
        let create = format!("create database app template template0 locale 'C' encoding '{encoding}'");
        admin.must(&create).await;
        admin.must("set synchronous_commit = local").await;
        let url = server.url_of("app");
        let token = Backend::at(&url).await.grant("billing").await;
        let mut owner = Session::open(&url).await;
        owner.must(INVOICES).await;
        owner.must(WARNING_TRIGGER).await;
        require_missing_standby(&mut admin, &url).await;
        Self {
            url,
            token,
            admin,
            _server: server,
        }
    }

    /// Asserts that an unconfirmed write has an unknown outcome. Returns the response to a further write,
    /// which raises the application's warning, and the gateway's log.
    async fn write_in(&mut self, language: &str) -> (HttpResponse, String) {
        let set = format!("alter database app set lc_messages = '{language}'");
        self.admin.must(&set).await;
        assert_translated(&mut Session::open(&self.url).await).await;
        let program = Program::new();
        let mut serve = program.command(&["serve", "--listen", "127.0.0.1:0", "--store", &self.url]);
        serve.args(["--table", "invoice:fence=billing"]);
        let (gateway, client) = program.serve(serve).await;

        let write = tokio::spawn(self.set_note(&client, language).into_future());
        eventually(CONDITION_TIMEOUT, async || {
            self.admin.must(CANCEL_WAITING_COMMIT).await;
            write.is_finished()
        })
        .await;
        write.await.unwrap().problem(503, "outcome-unknown");
        let note = Session::open(&self.url)
            .await
            .text("select note from invoice")
            .await;
        assert_eq!(note, language);
        (self.set_note(&client, "warn").await, gateway.log())
    }

    fn set_note(&self, client: &HttpClient, note: &str) -> HttpRequest {
        let request = client.request("PATCH", "/v1/fences/billing/tables/invoice/7");
        request
            .token(&self.token.expose())
            .body(format!(r#"{{"note": "{note}"}}"#))
    }
}

async fn assert_translated(session: &mut Session) {
    let error = sqlx::raw_sql("select 1 / 0")
        .execute(&mut session.connection)
        .await
        .unwrap_err();
    assert!(
        !error.to_string().contains("division by zero"),
        "this Postgres lacks a translation"
    );
}

#[tokio::test]
async fn unconfirmed_commit_is_told_from_other_warnings_in_each_language() {
    let mut database = UnreplicatedDatabase::start("UTF8").await;
    for language in LANGUAGES {
        let (with_warning, _) = database.write_in(language).await;
        with_warning.expect(200);
    }
}

/// In this encoding, Japanese messages consist of question marks.
#[tokio::test]
async fn any_warning_in_an_unknown_language_leaves_the_outcome_unknown() {
    let mut database = UnreplicatedDatabase::start("LATIN1").await;
    let (with_warning, log) = database.write_in("ja").await;
    with_warning.problem(503, "outcome-unknown");
    assert!(log.contains("set lc_messages to 'C'"), "{log}");
}

#[tokio::test]
async fn standby_is_unavailable_in_german() {
    let primary = Backend::on(Postgres::builder().keep_log().start().await).await;
    let mut standby = primary.postgres.as_ref().unwrap().start_standby().await;
    standby.add_languages(&["de"]).await;
    let mut session = Session::open(&standby.url()).await;
    session
        .until("select to_regproc('fencegate.timeline') is not null")
        .await;
    session.must("set lc_messages = 'de'").await;
    assert_translated(&mut session).await;
    let timeline = sqlx::raw_sql("select fencegate.timeline()").execute(&mut session.connection);
    let error = DatabaseError::from(timeline.await.unwrap_err());
    assert!(matches!(error, DatabaseError::Unavailable(_)), "{error}");
}
