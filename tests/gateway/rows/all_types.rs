//! Whatever a read returns can be written back unchanged, and a list can be sorted by it, for every built-in
//! and contrib type.

use testkit::random::Random;

use super::{ServedTables, lists::ids_of_pages};

const EXTENSIONS: &str = "
    create extension citext; create extension cube; create extension hstore; create extension intarray;
    create extension isn; create extension lo; create extension ltree; create extension seg;
    create type mood as enum ('calm', 'wild');
    create type mixed as (at timestamptz, data jsonb, tags hstore, list text[], box box);
    create domain numbers as int[]; create domain temper as mood;
    alter database postgres set timezone = 'Asia/Kathmandu'; alter database postgres set datestyle = 'SQL, DMY';
    alter database postgres set intervalstyle = sql_standard; alter database postgres set bytea_output = escape";

/// Types, and an expression of their text. `n` is a small number, `f` a float, `s` a text, and `at` a time.
const TYPES: &[(&[&str], &str)] = &[
    (&["int2", "int4", "int8", "oid", "xid", "xid8", "cid", "lo"], "n"),
    (&["numeric", "money", "float4", "float8"], "f"),
    (
        &["numeric", "float4", "float8"],
        "(array['NaN', 'Infinity', '-0'])[n % 3 + 1]",
    ),
    (&["bool"], "n % 2"),
    (
        &[
            "text",
            "varchar",
            "bpchar",
            "name",
            "\"char\"",
            "citext",
            "refcursor",
        ],
        "s",
    ),
    (&["bytea"], "'\\x' || encode(convert_to(s, 'UTF8'), 'hex')"),
    (&["date", "timestamp", "timestamptz", "time", "timetz"], "at"),
    (
        &["date", "timestamp", "timestamptz"],
        "(array['infinity', '0044-03-15 BC', '12026-01-01'])[n % 3 + 1]",
    ),
    (
        &["interval", "interval day to second"],
        "format('%s days -%s seconds', n, abs(f))",
    ),
    (&["uuid"], "md5(s)"),
    (
        &["json", "jsonb"],
        "(array[to_json(s), 'null', json_build_array(n, array[f]), json_build_object(s, f)])[n % 4 + 1]",
    ),
    (&["jsonpath"], "'$.a[' || n || ']'"),
    (&["xml"], "xmlelement(name a, s)"),
    (&["bit(8)", "varbit"], "n::bit(8)"),
    (&["inet", "cidr"], "'10.0.' || n || '.0/24'"),
    (&["macaddr", "macaddr8"], "left(md5(s), 12)"),
    (&["point", "cube"], "format('(%s,%s)', n, f)"),
    (
        &["box", "lseg", "line", "path", "polygon"],
        "format('((%s,%s),(-1,-2))', n, f)",
    ),
    (&["circle"], "format('<(%s,1),%s>', f, n)"),
    (&["int4range", "int8range", "numrange"], "format('[%s,)', n)"),
    (
        &["int4multirange", "int8multirange", "nummultirange"],
        "format('{[%s,999]}', n)",
    ),
    (&["daterange", "tsrange", "tstzrange"], "format('(,\"%s\"]', at)"),
    (
        &["datemultirange", "tsmultirange", "tstzmultirange"],
        "format('{(,\"%s\"]}', at)",
    ),
    (&["tsvector"], "to_tsvector('simple', s)"),
    (&["tsquery", "ltxtquery"], "'a & !b' || n"),
    (&["ltree", "lquery"], "'top.n' || n"),
    (&["query_int"], "'1&' || n"),
    (&["pg_lsn"], "'A/' || n"),
    (&["tid"], "'(1,' || n || ')'"),
    (&["pg_snapshot", "txid_snapshot"], "'1:' || n + 1 || ':'"),
    (&["int2vector", "oidvector"], "'1 ' || n"),
    (&["aclitem"], "'postgres=r/postgres'"),
    (&["regclass", "regtype"], "'pg_class'"),
    (&["regproc"], "'now'"),
    (&["regprocedure"], "'now()'"),
    (&["regoper"], "'||/'"),
    (&["regoperator"], "'+(int,int)'"),
    (&["regconfig", "regdictionary"], "'simple'"),
    (&["regcollation"], "'\"C\"'"),
    (&["regnamespace"], "'public'"),
    (&["regrole"], "'postgres'"),
    (&["hstore"], "hstore(array[s, 'k'], array[null, s])"),
    (&["seg"], "n || ' .. 999'"),
    (&["ean13", "isbn", "isbn13"], "'978-0-306-40615-7'"),
    (&["ismn", "ismn13"], "'979-0-2600-0043-8'"),
    (&["issn", "issn13"], "'0378-5955'"),
    (&["upc"], "'036000291452'"),
    (&["mood", "temper"], "'wild'"),
    (&["numbers"], "'[0:1]={1,' || n || '}'"),
    (
        &["mixed"],
        "row(at, to_jsonb(s), hstore(s, s), array[s], box(point(n, f)))",
    ),
];

/// Characters with a meaning in the text of an array, a row, an hstore or JSON.
const PIECES: &[&str] = &[
    "\"", "\\", "'", ",", ";", "{", "}", "(", ")", " ", "\n", "=>", "NULL", "null", "ä", "🦀", "x", "1",
];

/// The types that a column can have, and that [`TYPES`] lacks. The others have no input, or are internal.
const UNTESTED_TYPES: &str = "
    select coalesce(string_agg(typname, ' ' order by typname), '') from pg_type t
     where typtype in ('b', 'r', 'm') and typcategory not in ('Z') and typname !~ '^_|^g[a-z]*(vector|store)$|gist|_gkey'
       and oid not in (select atttypid from pg_attribute a join pg_class c on c.oid = a.attrelid where relname like 'sample%')
       and typname !~ '^pg_(node_tree|ndistinct|dependencies|mcv_list|brin)'";

#[tokio::test]
async fn generated_values_of_every_type_are_written_back_unchanged() {
    let mut random = Random::new(1);
    let inputs = (1..=12).map(|id| {
        let text: String = (0..id % 6).map(|_| *random.pick(PIECES)).collect();
        let (n, micros) = (random.below(200), random.between(0, 1 << 51));
        format!(
            "({id}, {n}, {micros}::float8 / -7e9, $text${text}$text$, timestamptz 'epoch' + interval '{micros} us')"
        )
    });
    let inputs = inputs.collect::<Vec<_>>().join(", ");
    let mut create = format!("create table input (id, n, f, s, at) as values {inputs};");
    let types = TYPES
        .iter()
        .flat_map(|(types, text)| types.iter().map(move |name| (name, text)));
    let mut tables = Vec::new();
    for (n, (name, text)) in types.enumerate() {
        // Arrays of these would be arrays of their elements.
        let array = if name.ends_with("vector") || *name == "numbers" {
            "null"
        } else {
            "array[v, null]"
        };
        create += &format!(
            "create table sample{n} (id int primary key, one {name}, list {name}[], grid {name}[],
                                     twice int generated always as (id * 2) stored);
             insert into sample{n} select id, v, {array}, '{{}}'
               from (select id, ({text})::text::{name} as v from input) i;
             update sample{n} set grid = array[list, list] where list is not null;
             create table copy{n} (like sample{n} including all);"
        );
        tables.extend([
            format!("sample{n}:fence=billing"),
            format!("copy{n}:fence=billing"),
        ]);
    }
    let names: Vec<_> = tables.iter().map(String::as_str).collect();
    let mut served = ServedTables::start(&[EXTENSIONS, &create], &names).await;
    assert_eq!(served.sql.text(UNTESTED_TYPES).await, "");
    let token = served.client.acquire("billing").await;
    for n in 0..tables.len() / 2 {
        let (table, before) = (
            format!("/v1/fences/billing/tables/sample{n}"),
            served.rows(&format!("sample{n}")).await,
        );
        for (id, method) in (1..=4).zip(["PUT", "PATCH"].into_iter().cycle()) {
            let path = format!("{table}/{id}");
            let read = served.client.get(&path).await.expect(200);
            let written = served
                .client
                .request(method, &path)
                .token(&token)
                .body(read.text())
                .await;
            assert_eq!(
                (written.status, written.header("etag")),
                (200, read.header("etag")),
                "{read:?} {written:?}"
            );
        }
        for column in ["one", "list"] {
            let sorted = format!("select string_agg(id::text, ' ' order by {column}, id) from sample{n}");
            // Some types have no order.
            if let Ok(Some(ids)) = served.sql.try_value(&sorted).await {
                let path = format!("billing/tables/sample{n}?order={column}&select=id&limit=5");
                assert_eq!(ids_of_pages(&served.client, &path).await, ids, "{path}");
            }
        }
        let list = served.client.get(&table).await.expect(200).text();
        let post = |table: &str| {
            served
                .client
                .request("POST", table)
                .token(&token)
                .body(list.clone())
        };
        post(&table)
            .header("prefer", "resolution=merge-duplicates")
            .await
            .expect(200);
        // New rows cannot fall back on a stored value.
        let copy = post(&table.replace("sample", "copy"))
            .header("prefer", "return=representation")
            .await
            .expect(201);
        let without_spaces = |text: &str| text.replace([' ', '\n'], "");
        assert_eq!(without_spaces(&copy.text()), without_spaces(&list));
        assert_eq!(served.rows(&format!("sample{n}")).await, before, "{list}");
    }
}
