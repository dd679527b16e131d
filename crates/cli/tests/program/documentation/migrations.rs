//! docs/guide/migrations.md: the settings and recipes for Alembic and Rails, run as they are on the page.

use std::fs;

use testkit::{Backend, Postgres, Session};

use crate::terminal::Terminal;

const PAGE: &str = include_str!("../../../../../docs/guide/migrations.md");

const CREATE_INVOICE: &str = "create table invoice (id int primary key, tenant_id int not null);
    insert into invoice values (1, 7), (2, 8);
    select fencegate.protect('invoice', fence_column => 'tenant_id', fence_prefix => 'tenant:')";

/// Follows a definition of `include_name`. The model has one more column than the table.
const ALEMBIC_ENV: &str = r#"
import os
import sqlalchemy as sa
from alembic import context
models = sa.MetaData()
sa.Table("invoice", models, sa.Column("id", sa.Integer, primary_key=True),
         sa.Column("tenant_id", sa.Integer, nullable=False), sa.Column("note", sa.Text))
with sa.create_engine(os.environ["DATABASE_URL"]).connect() as connection:
    context.configure(
        connection=connection, target_metadata=models, include_schemas=True, include_name=include_name)
    with context.begin_transaction():
        context.run_migrations()
"#;

/// Alembic's `script.py.mako`.
const ALEMBIC_TEMPLATE: &str = r#"
import sqlalchemy as sa
from alembic import op
revision, down_revision = ${repr(up_revision)}, ${repr(down_revision)}
def upgrade():
    ${upgrades}
"#;

const ALEMBIC_MIGRATION: &str = r#"
from alembic import op
revision, down_revision = "1", None
def upgrade():
    op.execute(open("recipe.sql").read())
"#;

const RAILS_CONNECTION: &str = r#"
require "active_record"
ActiveRecord::Base.establish_connection(url: ENV.fetch("DATABASE_URL"), schema_search_path: "shop")
# Stands for the `config` of an application. Rails 7 has moved these settings.
settings = ActiveRecord.respond_to?(:dump_schemas) ? ActiveRecord : ActiveRecord::Base
config = Struct.new(:active_record).new(settings)
"#;

const RAILS_DUMP: &str = r#"
ActiveRecord::Tasks::DatabaseTasks.structure_dump(ActiveRecord::Base.connection_db_config, "structure.sql")
"#;

const RAILS_LOAD: &str = r#"
ActiveRecord::Tasks::DatabaseTasks.structure_load(ActiveRecord::Base.connection_db_config, "structure.sql")
"#;

const RAILS_FIXTURES: &str = r#"
require "active_record/fixtures"
File.write("invoice.yml", "first: {id: 3, tenant_id: 7}\nsecond: {id: 4, tenant_id: 8}")
ActiveRecord::FixtureSet.create_fixtures(".", ["invoice"])
"#;

/// Returns the first block of code below a heading.
fn recipe(heading: &str) -> &'static str {
    let (_, section) = PAGE.split_once(&format!("## {heading}\n")).unwrap();
    let block = section.split("```").nth(1).unwrap();
    block.split_once('\n').unwrap().1
}

/// Returns the settings in the table's row for Rails, one on each line.
fn rails_settings() -> String {
    let row = PAGE.lines().find(|line| line.starts_with("| Rails |")).unwrap();
    let cell = row.split('|').nth(2).unwrap();
    cell.split('`').skip(1).step_by(2).collect::<Vec<_>>().join("\n")
}

async fn assert_protected(session: &mut Session) {
    let problems = "select string_agg(problem, ', ') from fencegate.broken_protections()";
    assert_eq!(session.value(problems).await, None);
    let listed = "select from fencegate.protected_table where table_name = 'invoice'";
    assert_eq!(session.must(listed).await, 1);
    let write = "insert into invoice (id, tenant_id) values (9, 7)";
    assert_eq!(session.run(write).await, Err("ZF003".into()));
}

async fn alembic_project(filter: &str) -> (Backend, Session, Terminal) {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    session.must(CREATE_INVOICE).await;
    let mut terminal = Terminal::new();
    terminal.set(
        "DATABASE_URL",
        &backend.url.replace("postgres://", "postgresql://"),
    );
    fs::create_dir(terminal.file("versions")).unwrap();
    fs::write(terminal.file("alembic.ini"), "[alembic]\nscript_location = .\n").unwrap();
    fs::write(terminal.file("script.py.mako"), ALEMBIC_TEMPLATE).unwrap();
    fs::write(terminal.file("env.py"), format!("{filter}{ALEMBIC_ENV}")).unwrap();
    (backend, session, terminal)
}

/// Writes a Ruby program with these parts, and returns the command that runs it.
fn rails(terminal: &Terminal, parts: &[&str]) -> &'static str {
    let program = format!("{RAILS_CONNECTION}{}", parts.join("\n"));
    fs::write(terminal.file("task.rb"), program).unwrap();
    "ruby task.rb"
}

/// Installs fencegate and the application's table, in the schema `shop`.
async fn rails_project(url: &str) -> (Session, Terminal) {
    let mut terminal = Terminal::new();
    terminal.set("DATABASE_URL", url);
    terminal.run("fencegate migrate");
    let mut session = Session::open(url).await;
    session.must("create schema shop; set search_path = shop").await;
    session.must(CREATE_INVOICE).await;
    (session, terminal)
}

#[tokio::test]
async fn alembic_drops_the_tables_of_fencegate_only_without_the_filter() {
    let generate = "alembic revision --autogenerate > log; cat versions/*.py";
    let (_backend, _session, terminal) = alembic_project("include_name = None").await;
    let migration = terminal.run(generate);
    assert!(migration.contains("drop_table('current_token'"), "{migration}");

    let (_backend, mut session, terminal) = alembic_project(recipe("Configure your tool")).await;
    let migration = terminal.run(generate);
    assert!(!migration.contains("fencegate"), "{migration}");
    terminal.run("alembic upgrade head");
    session.must("select note from invoice").await;
    assert_protected(&mut session).await;
}

#[tokio::test]
async fn alembic_migrates_data_and_widens_the_fence_column() {
    let columns =
        "select distinct concat_ws(' ', pg_typeof(tenant_id), to_json(invoice) -> 'tax') from invoice";
    for (heading, error_without_fencegate, result) in [
        ("Migrate data", "fencegate.lift_protection", "integer 0"),
        ("Change a protected table", "used in a trigger", "bigint"),
    ] {
        let (_backend, mut session, terminal) = alembic_project("include_name = None").await;
        fs::write(terminal.file("versions/1.py"), ALEMBIC_MIGRATION).unwrap();
        let plain = recipe(heading).lines().filter(|line| !line.contains("fencegate"));
        fs::write(terminal.file("recipe.sql"), plain.collect::<String>()).unwrap();
        let error = terminal.fail(1, "alembic upgrade head");
        assert!(error.contains(error_without_fencegate), "{error}");

        fs::write(terminal.file("recipe.sql"), recipe(heading)).unwrap();
        terminal.run("alembic upgrade head");
        assert_eq!(session.text(columns).await, result);
        assert_protected(&mut session).await;
    }
}

#[tokio::test]
async fn rails_loads_its_structure_only_with_the_settings() {
    let server = Postgres::start().await;
    let (_session, terminal) = rails_project(&server.url()).await;
    let load_into = |url: &str| format!("DATABASE_URL='{url}' {}", rails(&terminal, &[RAILS_LOAD]));

    terminal.run(rails(&terminal, &[RAILS_DUMP]));
    let error = terminal.fail(1, &load_into(&server.create_database().await));
    assert!(error.contains(r#"schema "fencegate" does not exist"#), "{error}");

    let copy = server.create_database().await;
    terminal.run(rails(&terminal, &[&rails_settings(), RAILS_DUMP]));
    terminal.run(&load_into(&copy));
    terminal.run(&format!("fencegate migrate '{copy}'"));
    let mut session = Session::open(&copy).await;
    session.must("set search_path = shop").await;
    assert_protected(&mut session).await;
}

async fn assert_fixtures_load_with_the_recipe(session: &mut Session, terminal: &Terminal) {
    terminal.run(rails(terminal, &[recipe("Load Rails' fixtures"), RAILS_FIXTURES]));
    let ids = "select string_agg(id::text, ' ' order by id) from invoice";
    assert_eq!(session.text(ids).await, "3 4");
    assert_protected(session).await;
}

#[tokio::test]
async fn rails_fixtures_of_a_superuser_keep_the_protection_only_with_the_recipe() {
    let server = Postgres::start().await;
    let (mut session, terminal) = rails_project(&server.url()).await;
    terminal.run(rails(&terminal, &[RAILS_FIXTURES]));
    let broken = "select from fencegate.broken_protections()";
    assert_ne!(session.must(broken).await, 0);

    terminal.run("fencegate migrate");
    assert_fixtures_load_with_the_recipe(&mut session, &terminal).await;
}

/// Only a superuser may disable the triggers of a foreign key.
#[tokio::test]
async fn rails_fixtures_of_another_role_load_only_with_the_recipe() {
    let server = Postgres::start().await;
    let mut admin = Session::open(&server.url()).await;
    admin.must("create role app login").await;
    admin.must("create database app owner app").await;
    let url = server.url_of("app").replace("postgres@", "app@");
    let (mut session, terminal) = rails_project(&url).await;
    session
        .must("create table line (id int references invoice)")
        .await;
    let error = terminal.fail(1, rails(&terminal, &[RAILS_FIXTURES]));
    assert!(error.contains("this transaction has no token"), "{error}");

    assert_fixtures_load_with_the_recipe(&mut session, &terminal).await;
}
