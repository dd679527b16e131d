//! With a fitting index, the pages of a list read each row only a few times.

use testkit::{eventually, eventually::CONDITION_TIMEOUT};

use super::{ServedTables, lists::ids_of_pages};
use crate::read_counts;

/// The rows of each list, and of a page.
const ROWS: u32 = 3000;
const PAGE: u32 = 100;

/// A list, and the table that it reads.
struct Case {
    /// The columns besides `id`, as expressions of it.
    columns: &'static str,
    key: &'static str,
    /// Follows `create index on TABLE`.
    index: &'static str,
    query: &'static str,
    /// What follows `from TABLE` in SQL.
    sql: &'static str,
}

const fn sorted(
    columns: &'static str,
    query: &'static str,
    order: &'static str,
    index: &'static str,
) -> Case {
    Case {
        columns,
        key: "id",
        index,
        query,
        sql: order,
    }
}

/// Mostly distinct values in no order, and a third of nulls. A `b` is never null.
const TIMES: &str = "case when id % 3 > 0 then to_timestamp(id * 7919 % 1009) end as a";
const FEW_VALUES: &str = "nullif(id % 3, 0) as a, id % 2 as b, nullif(id * 7919 % 5, 0)::text as c";
/// One value is in nearly all rows, and a few rows follow it.
const SKEWED: &str = "case when id % 100 = 0 then id else 0 end as b";

const CASES: &[Case] = &[
    sorted("0 as a", "order=id.desc", "order by id desc", ""),
    sorted(TIMES, "order=a", "order by a, id", "(a, id)"),
    sorted(
        TIMES,
        "order=a.nullsfirst",
        "order by a nulls first, id",
        "(a nulls first, id)",
    ),
    sorted(TIMES, "order=a.desc", "order by a desc, id", "(a desc, id)"),
    sorted(
        TIMES,
        "order=a.desc,id.desc",
        "order by a desc, id desc",
        "(a, id)",
    ),
    sorted(
        TIMES,
        "order=a.desc.nullslast",
        "order by a desc nulls last, id",
        "(a desc nulls last, id)",
    ),
    sorted(FEW_VALUES, "order=a", "order by a, id", "(a, id)"),
    sorted(FEW_VALUES, "order=b.desc", "order by b desc, id", "(b desc, id)"),
    sorted(FEW_VALUES, "order=b,a", "order by b, a, id", "(b, a, id)"),
    sorted(
        FEW_VALUES,
        "order=a.desc,c,b",
        "order by a desc, c, b, id",
        "(a desc, c, b, id)",
    ),
    sorted(SKEWED, "order=b", "order by b, id", "(b, id)"),
    sorted(SKEWED, "order=b.desc", "order by b desc, id", "(b desc, id)"),
    sorted(
        "id * 7919 % 1009 as b",
        "order=b&b=gte.0&b=lt.2000",
        "order by b, id",
        "(b, id)",
    ),
    sorted("md5(id::text)::uuid as a", "order=a", "order by a, id", "(a, id)"),
    sorted(
        "md5(id::text)::citext as b",
        "order=b",
        "order by b, id",
        "(b, id)",
    ),
    sorted(
        "hstore('k', (id % 7)::text) as a",
        "order=a",
        "order by a, id",
        "(a, id)",
    ),
    sorted(
        "(enum_range(null::level))[id % 3]::urgency as a",
        "order=a",
        "order by a, id",
        "(a, id)",
    ),
    sorted(
        "row(nullif(id % 2, 0), null)::pair as a",
        "order=a",
        "order by a, id",
        "(a, id)",
    ),
    Case {
        key: "b, id",
        ..sorted("1 as b", "b=eq.1", "order by id", "")
    },
    Case {
        key: "b, id",
        ..sorted(FEW_VALUES, "b=in.(0,1)", "order by b, id", "")
    },
];

const TYPES: &str = "
    create extension citext; create extension hstore; create type pair as (x int, y int);
    create type level as enum ('low', 'high'); create domain urgency as level";

/// Checks what was read to list [`ROWS`] rows of each table.
async fn assert_linear(served: &mut ServedTables) {
    let mut counts = Vec::new();
    // Postgres 14 publishes its statistics a moment later.
    eventually(CONDITION_TIMEOUT, async || {
        counts = read_counts::of_schema(&mut served.sql, "public").await;
        counts.iter().all(|read| read.rows >= ROWS)
    })
    .await;
    println!("{counts:?}");
    counts.retain(|read| read.rows > ROWS * 5 / 2 || read.index_blocks > ROWS / 4);
    assert!(counts.is_empty(), "{counts:#?}");
}

#[tokio::test]
async fn every_order_reads_each_row_a_few_times() {
    let mut served = ServedTables::start(&[TYPES], &[]).await;
    let mut tables = Vec::new();
    let mut expected = Vec::new();
    for (n, case) in CASES.iter().enumerate() {
        let Case {
            columns,
            key,
            index,
            sql,
            ..
        } = case;
        let mut create = format!(
            "create table case{n} as select id, {columns} from generate_series(1, {ROWS}) id;
             alter table case{n} add primary key ({key}) with (fillfactor = 10);"
        );
        if columns.contains(" as b") {
            create += &format!("alter table case{n} alter b set not null;");
        }
        if !index.is_empty() {
            create += &format!("create index on case{n} {index} with (fillfactor = 10);");
        }
        served.sql.must(&format!("{create} analyze case{n}")).await;
        let ids = format!("select array_to_string(array(select id from case{n} {sql}), ' ')");
        expected.push(served.sql.text(&ids).await);
        tables.push(format!("case{n}:fence=billing"));
    }
    served.serve_anew(&tables).await;
    for (n, case) in CASES.iter().enumerate() {
        let path = format!("billing/tables/case{n}?limit={PAGE}&{}", case.query);
        assert!(ids_of_pages(&served.client, &path).await == expected[n], "{path}");
    }
    assert_linear(&mut served).await;
}

/// A plan for the usual tenant would sort all rows of the large one for each page.
#[tokio::test]
async fn large_tenant_among_small_ones_reads_each_row_a_few_times() {
    let mut served = ServedTables::start(&[], &[]).await;
    let kinds = ["text", "varchar", "int2", "int4", "int8", "uuid"];
    let name = |kind: &str, tenant: &str| match kind {
        "uuid" => format!("{tenant:0>8}-0000-0000-0000-000000000000"),
        _ => tenant.to_owned(),
    };
    let mut tables = Vec::new();
    for kind in kinds {
        let tenant = "case when id % 2 = 0 then 7 else 100 + id % 200 end::text";
        let tenant = match kind {
            "uuid" => format!("rpad(lpad({tenant}, 8, '0'), 32, '0')"),
            _ => tenant.to_owned(),
        };
        for (table, index) in [("keys", "(tenant)"), ("times", "(tenant, due, id)")] {
            let create = format!(
                "create table {table}_{kind} as
                 select ({tenant})::{kind} as tenant, id, to_timestamp(id) as due
                   from generate_series(1, 2 * {ROWS}) id order by md5(id::text);
                 alter table {table}_{kind} add primary key (tenant, id) with (fillfactor = 10);
                 create index on {table}_{kind} {index} with (fillfactor = 10);
                 analyze {table}_{kind}"
            );
            served.sql.must(&create).await;
            tables.push(format!("{table}_{kind}:fence-column=tenant"));
        }
    }
    served.serve_anew(&tables).await;
    let expected = Vec::from_iter((1..=ROWS).map(|n| (2 * n).to_string())).join(" ");
    for kind in kinds {
        for (table, order) in [("keys", ""), ("times", "&order=due")] {
            let path = |tenant, limit| {
                format!(
                    "{}/tables/{table}_{kind}?limit={limit}{order}",
                    name(kind, tenant)
                )
            };
            ids_of_pages(&served.client, &path("101", 5)).await;
            assert!(
                ids_of_pages(&served.client, &path("7", PAGE)).await == expected,
                "{table}_{kind}"
            );
        }
    }
    assert_linear(&mut served).await;
}

impl ServedTables {
    /// Starts a gateway for these tables, and counts the reads from now on.
    async fn serve_anew(&mut self, tables: &[String]) {
        self.sql = self.backend.session().await;
        read_counts::reset(&mut self.sql).await;
        let tables = Vec::from_iter(tables.iter().map(String::as_str));
        self.client = super::serve(&self.backend.url, &tables, Default::default()).await;
    }
}

#[tokio::test]
async fn page_that_its_size_cuts_short_computes_only_its_own_rows() {
    let create = "
        create sequence computed;
        create type body as enum ('long');
        create function expand(body) returns json language sql
            as $$ select nextval('computed'); select to_json(repeat('x', 1 << 20)) $$;
        create cast (body as json) with function expand;
        create table document (id int primary key, body body default 'long');
        insert into document select generate_series(1, 200)";
    let mut served = ServedTables::start(&[create], &["document:fence=billing"]).await;
    let page = served.client.get("/v1/fences/billing/tables/document?limit=200");
    assert_eq!(page.await.expect(200).json().as_array().unwrap().len(), 3);
    let computed: u32 = served
        .sql
        .text("select last_value from computed")
        .await
        .parse()
        .unwrap();
    assert!(computed <= 6, "{computed}");
}
