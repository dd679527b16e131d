//! Which requests provably run no code of the user's.

use testkit::Backend;

use super::ServedTables;

const OBJECTS: &str = r#"
    create extension moddatetime; create extension pg_trgm; create extension citext;
    create extension "uuid-ossp";
    create role reader;
    create function mine() returns int immutable return 1;
    create function pass() returns trigger language plpgsql as 'begin return new; end';
    create type mood as enum ('fine');
    create domain positive as int default 1 check (value > 0);
    create domain checked as int check (mine() > 0);
    create type pair as (one checked, other int);
    create table other (id int primary key)"#;

/// Changes of a table `t (id int primary key, at timestamptz)`.
const PLAIN: &[&str] = &[
    "alter table t add a serial, add b int generated always as identity, add c text default 'new'",
    "alter table t add a uuid default gen_random_uuid(), add b uuid default uuid_generate_v4()",
    "alter table t add a timestamp default now(), add b date default current_date,
         add c timestamptz default clock_timestamp() + interval '1 day'",
    "alter table t add a mood default 'fine', add b positive, add c citext unique, add d positive[]",
    "alter table t add a varchar(9) check (a in ('x', 'y')), add b text generated always as (lower(a)) stored,
         add c jsonb check (case when id > 0 then jsonb_typeof(c) = 'object' else coalesce(c is null, true) end)",
    "alter table t add a text; create index on t using gin (a gin_trgm_ops);
     create index on t (lower(a)) where id > 0",
    "alter table t add a int references other on delete cascade, add b int unique deferrable",
    "alter table other add foreign key (id) references t",
    "select fencegate.protect('t', fence => 'billing')",
    "alter table t add a text; select fencegate.protect('t', fence_column => 'a')",
    "create trigger x before update on t for each row execute function moddatetime(at)",
    "create trigger x before update on t for each row execute function pass(); alter table t disable trigger x",
    "create trigger x after truncate on t execute function pass()",
    // The policy does not apply to the owner.
    "alter table t enable row level security; create policy p on t using (mine() > 0)",
];

const PLAIN_TO_READ: &[&str] = &[
    "alter table t add a int default mine()",
    "alter table t add a text default current_setting('app.tenant', true)",
    "alter table t add a text default set_config('app.tenant', '7', false)",
    "alter table t add a real default set_limit(0.5)",
    "alter table t add a bool default pg_try_advisory_lock(1)",
    "alter table other add foreign key (id) references t on delete cascade",
    "alter table other add foreign key (id) references t on update set null",
    "create rule r as on insert to t do also insert into other values (1)",
    "create trigger x before update on t for each row execute function pass()",
    "create trigger fencegate_x after update on t execute function pass()",
    "create trigger x before update on t for each row when (mine() > 0) execute function moddatetime(at)",
    "create table child () inherits (t)",
    "drop table t; create table t (id int) partition by hash (id)",
];

const NOT_PLAIN: &[&str] = &[
    "alter table t add check (mine() > 0)",
    "alter table t add check (id::checked > 0)",
    "alter table t add a checked",
    "alter table t add a pair[]",
    "create index on t ((id + mine()))",
    "create table top (like t) partition by list ((id + mine())); alter table top attach partition t default",
    "create function show(mood) returns json return '1'::json;
     create cast (mood as json) with function show; alter table t add a mood",
    "alter table t enable row level security; grant select on t to reader; set local role reader",
    "drop table t; create view t as select 1 as id",
];

/// The bodies of `before` triggers, and whether they only set the time.
const BODIES: &[(&str, bool)] = &[
    ("begin new.at := now(); return new; end", true),
    (
        "\nBEGIN -- Stamp it.\r\n  NEW.\"at\" = CURRENT_TIMESTAMP(3);\n  RETURN NEW;\nEND;\n",
        true,
    ),
    (
        "begin new.at = now() at time zone 'utc'; new.at = timezone('utc'::text, now()); return new; end",
        true,
    ),
    ("begin new.at := now(); perform mine(); return new; end", false),
    (
        "begin new.at := now() + mine() * interval '1s'; return new; end",
        false,
    ),
    (
        "declare n int := mine(); begin new.at := now(); return new; end",
        false,
    ),
    (
        "begin new.at := now(); -- Then:\r perform mine();\n return new; end",
        false,
    ),
    ("begin new.at := public.now(); return new; end", false),
];

#[tokio::test]
async fn only_listed_code_is_plain() {
    let backend = Backend::postgres().await;
    let mut sql = backend.session().await;
    sql.must(OBJECTS).await;
    sql.must("grant usage on schema fencegate to reader").await;
    let mut cases = Vec::new();
    for (changes, expected) in [(PLAIN, "(t,t)"), (PLAIN_TO_READ, "(t,f)"), (NOT_PLAIN, "(f,f)")] {
        cases.extend(changes.iter().map(|change| (change.to_string(), expected)));
    }
    for (body, is_plain) in BODIES {
        let change = format!(
            "create function touch() returns trigger language plpgsql as $${body}$$;
             create trigger x before update on t for each row execute function touch()"
        );
        cases.push((change, if *is_plain { "(t,t)" } else { "(t,f)" }));
    }
    for (change, expected) in cases {
        let create = "create table t (id int primary key, at timestamptz)";
        sql.must(&format!("begin; {create}; {change}")).await;
        let query =
            "select (has_plain_reads, has_plain_writes)::text from fencegate.table_code('t'::regclass)";
        assert_eq!(sql.text(query).await, expected, "{change}");
        sql.must("rollback").await;
    }
}

#[tokio::test]
async fn write_counts_only_the_triggers_that_it_fires() {
    let backend = Backend::postgres().await;
    let mut sql = backend.session().await;
    sql.must(OBJECTS).await;
    let foreign_key = "alter table other add foreign key (id) references t";
    for (change, expected) in [
        (
            format!("{foreign_key} on delete cascade"),
            "{insert,update,key_update}",
        ),
        (
            format!("{foreign_key} on update cascade"),
            "{insert,update,delete}",
        ),
        (
            format!("{foreign_key} on update set default on delete set null"),
            "{insert,update}",
        ),
        (
            "create trigger x after insert on t execute function pass()".into(),
            "{update,key_update,delete}",
        ),
        (
            "create trigger x after update of at on t execute function pass()".into(),
            "{insert,delete}",
        ),
        ("alter table t add a int default mine()".into(), "{}"),
    ] {
        sql.must(&format!(
            "begin; create table t (id int primary key, at timestamptz); {change}"
        ))
        .await;
        let query = "select plain_commands::text from fencegate.table_code('t'::regclass)";
        assert_eq!(sql.text(query).await, expected, "{change}");
        sql.must("rollback").await;
    }
}

/// Each write but the first changes a referenced column, some without naming it. Its cascade must see its fence.
#[tokio::test]
async fn write_that_can_cascade_has_its_settings() {
    let create = "
        create extension moddatetime;
        create table customer (id int primary key, code text unique, name text);
        create table invoice (code text references customer (code) on update cascade on delete cascade);
        create table visit (id int primary key, at timestamptz unique default now(), note text);
        create table call (like visit including all);
        create table log (of_visit timestamptz references visit (at) on update cascade,
                          of_call timestamptz references call (at) on update cascade);
        create function touch() returns trigger language plpgsql as 'begin NEW.AT := now(); return new; end';
        create trigger touch before update on visit for each row execute function touch();
        create trigger touch before update on call for each row execute function moddatetime(at);
        create table audit (fence text);
        create function note() returns trigger language plpgsql as $$ begin
            insert into audit values (current_setting('fencegate.fence', true));
            return null;
        end $$;
        create trigger note after update or delete on invoice for each row execute function note();
        create trigger note after update on log for each row execute function note();
        insert into customer values (1, 'a', 'Ada'); insert into invoice values ('a');
        insert into visit values (1); insert into call values (1); insert into log values (now(), now())";
    let tables = [
        "customer:fence=billing",
        "visit:fence=billing",
        "call:fence=billing",
    ];
    let mut served = ServedTables::start(&[create], &tables).await;
    let requests = r#"
        PATCH billing/tables/customer/1 | token: $t | {"name": "Ada L."} -> 200
        PATCH billing/tables/customer/1 | token: $t | {"code": "b"} -> 200
        PUT billing/tables/customer/1 | token: $t | {"code": "c"} -> 200
        POST billing/tables/customer | token: $t | prefer: resolution=merge-duplicates | [{"id": 1, "code": "d"}]
        -> 200
        PATCH billing/tables/(visit|call)/1 | token: $t | {"note": "late"} -> 200
        DELETE billing/tables/customer/1 | token: $t -> 204
    "#;
    served.as_holder(requests).await;
    assert_eq!(served.rows("audit").await, ["(billing)"; 6].join(" "));
}
