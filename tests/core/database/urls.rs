//! URLs of databases, and their schemes.

use fencegate::{PrimaryPool, internal::net::url_scheme};
use sqlx::postgres::PgSslMode;

#[test]
fn scheme_of_a_malformed_url_contains_no_password() {
    for (url, scheme) in [
        ("postgres://joe:secret@db/shop", "postgres"),
        ("postgres//joe:secret@db/shop", "postgres"),
        ("joe:secret@db/shop", "joe"),
        ("", ""),
    ] {
        assert_eq!(url_scheme::of(url), scheme);
    }
}

#[test]
fn other_databases_are_not_postgres() {
    for url in [
        "jdbc:mysql://db/shop",
        "sqlite:shop.db",
        "mysql+pymysql://db/shop",
        "postgres",
        "",
    ] {
        assert_eq!(url_scheme::strip_postgres(url), None, "{url}");
    }
    assert_eq!(url_scheme::strip_postgres("jdbc:postgresql:shop"), Some("shop"));
}

#[test]
fn finds_what_was_meant() {
    let known = ["etcd", "zookeeper", "redis", "redlock", "postgres", "sqlite"];
    for (given, meant) in [
        ("ectd", "etcd"),
        ("zookeper", "zookeeper"),
        ("Postgress", "postgres"),
        ("sqlite3", "sqlite"),
        ("REDIS", "redis"),
        ("redlok", "redlock"),
    ] {
        assert_eq!(
            url_scheme::hint(given, &known),
            format!(" (did you mean {meant}?)")
        );
    }
    for given in ["", "consul", "mysql", "x", "ftp"] {
        assert_eq!(url_scheme::hint(given, &known), "", "{given}");
    }
}

#[tokio::test]
async fn urls_of_other_programs_are_understood() {
    for (url, meaning) in [
        ("postgres://me:p%3F@db:5433/shop", "me db:5433 shop Prefer"),
        (
            "postgresql://me@a:1,b:2/shop?sslmode=require",
            "me a:1 shop Require",
        ),
        ("postgresql+psycopg://me@db/shop", "me db:5432 shop Prefer"),
        (
            "postgresql+asyncpg://me@db/shop?ssl=require",
            "me db:5432 shop Require",
        ),
        ("postgis://me@db/shop", "me db:5432 shop Prefer"),
        (
            "jdbc:postgresql://db/shop?user=m+e&ssl=true&prepareThreshold=0",
            "m e db:5432 shop VerifyFull",
        ),
        (
            "jdbc:postgresql://db/shop?user=me&sslmode=require&ssl=true",
            "me db:5432 shop Require",
        ),
        (
            "jdbc:postgresql://db/shop?user=me&sslmode=prefer&ssl=true",
            "me db:5432 shop Prefer",
        ),
        (
            "jdbc:postgresql://db/shop?user=me&ssl=true&sslmode=prefer",
            "me db:5432 shop Prefer",
        ),
        (
            "jdbc:postgresql:shop?user=me&port=1",
            "me localhost:1 shop Prefer",
        ),
        (
            "postgresql+psycopg2://m+e:a%3Fb&d@/shop?host=/run/pg",
            "m+e /run/pg:5432 shop Disable",
        ),
        (
            "postgresql://me@db/shop?schema=public&connection_limit=5&pgbouncer=true",
            "me db:5432 shop Prefer",
        ),
        (
            "postgresql://me@db/shop?schema=my%20shop",
            r#"me db:5432 shop Prefer -c search_path="my\ shop""#,
        ),
        (
            "postgres://me@db/shop?options=-c+jit%3Doff",
            "me db:5432 shop Prefer -c jit=off",
        ),
        (
            "postgres://me@db/shop?pool=5&prepared_statements=false",
            "me db:5432 shop Prefer",
        ),
        (
            "postgres://me@db/shop?sslmode=no-verify",
            "me db:5432 shop Require",
        ),
        ("postgres://me@[::1]:5433/shop", "me ::1:5433 shop Prefer"),
        (
            "postgres://me@db/shop?sslmode=verify-ca",
            "me db:5432 shop VerifyFull",
        ),
    ] {
        let options = PrimaryPool::open(url).unwrap().connect_options();
        let found = format!(
            "{} {}:{} {} {:?} {}",
            options.get_username(),
            options.get_host(),
            options.get_port(),
            options.get_database().unwrap(),
            options.get_ssl_mode(),
            options.get_options().unwrap_or_default()
        );
        assert_eq!(found.trim_end(), meaning, "{url}");
    }
}

/// As libpq does, but for misspelt ones, whose meaning is plain.
#[tokio::test]
async fn parameters_decide_how_the_connection_is_protected() {
    let mode = |parameters: &str| {
        let pool = PrimaryPool::open(&format!("postgres://db/shop?{parameters}"));
        pool.map(|pool| pool.connect_options().get_ssl_mode())
    };
    let root = format!("sslrootcert={}/Cargo.toml", env!("CARGO_MANIFEST_DIR"));
    let (required, preferred) = (
        format!("{root}&sslmode=require"),
        format!("{root}&sslmode=prefer"),
    );
    for (parameters, expected) in [
        ("sslmode=require", PgSslMode::Require),
        ("sslmode=require&sslrootcert=/missing", PgSslMode::Require),
        (&*required, PgSslMode::VerifyCa),
        (&*preferred, PgSslMode::Prefer),
        ("sslrootcert=system", PgSslMode::VerifyFull),
        ("sslMode=verify-full", PgSslMode::VerifyFull),
        ("SSL_MODE=require", PgSslMode::Require),
        ("channel_binding=require&sslmode=require", PgSslMode::VerifyFull),
        ("channel_binding=prefer&sslmode=require", PgSslMode::Require),
        ("requiressl=1", PgSslMode::Require),
        ("sslmode=verify-full&requiressl=1", PgSslMode::VerifyFull),
        ("sslmode=verify-full&ssl=false", PgSslMode::VerifyFull),
        ("sslmode=VERIFY-FULL&ssl=require", PgSslMode::VerifyFull),
        ("sslmode=require&ssl=disable", PgSslMode::Require),
        ("sslmode=disable&ssl=true", PgSslMode::Require),
        ("sslmode=require&ssl=true", PgSslMode::Require),
        ("sslmode=verify-full&ssl=true", PgSslMode::VerifyFull),
        ("ssl=false&sslmode=require", PgSslMode::Require),
        ("ssl=true&sslmode=require", PgSslMode::Require),
        ("ssl=false", PgSslMode::Disable),
    ] {
        assert_eq!(
            format!("{:?}", mode(parameters).unwrap()),
            format!("{expected:?}"),
            "{parameters}"
        );
    }
    for parameters in ["sslmode=verify_full&ssl=false", "sslmode=require&ssl=odd"] {
        let error = mode(parameters).unwrap_err().to_string();
        assert!(error.contains("sslmode is unknown"), "{error}");
    }
    for parameter in [
        "sslcrl=list.pem",
        "require_auth=scram-sha-256",
        "gssencmode=require",
        "ssl_min_protocol_version=TLSv1.3",
        "tls=1",
    ] {
        let error = mode(parameter).unwrap_err().to_string();
        let name = parameter.split('=').next().unwrap();
        assert!(
            error.contains(name) && error.contains("sslmode=verify-full"),
            "{error}"
        );
    }
}

#[test]
fn unsupported_parameter_is_refused_by_name() {
    let error =
        PrimaryPool::open("postgresql://db/shop?sslidentity=client.p12&sslpassword=hush").unwrap_err();
    assert_eq!(
        error.to_string(),
        "the database URL cannot be used: sslidentity is not supported: write sslcert=FILE&sslkey=FILE, in the PEM format"
    );
}
