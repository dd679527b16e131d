//! URLs of Redis servers, and of the lock service Redlock.

use fencegate::internal::lock::redis::{RedisTarget, RedisUrl};
use redis::ConnectionInfo;

fn parse(url: &str) -> RedisUrl {
    let service = if url.starts_with("redlock") {
        "redlock"
    } else {
        "redis"
    };
    RedisUrl::parse(service, url).unwrap_or_else(|error| panic!("{url}: {error}"))
}

fn addresses(url: &RedisUrl) -> Vec<&str> {
    url.servers.iter().map(|server| server.address.as_str()).collect()
}

/// The client library's own view of the first server.
fn client(url: &RedisUrl) -> ConnectionInfo {
    match &url.servers[0].target {
        RedisTarget::Hosts(hosts) => hosts[0].clone(),
        RedisTarget::Sentinels { .. } => panic!("not a fixed address"),
    }
}

#[test]
fn one_server() {
    let url = parse("redis://localhost");
    assert_eq!(
        (addresses(&url), url.prefix.as_str()),
        (vec!["localhost:6379"], "fencegate/locks")
    );
    assert_eq!(client(&url).redis_settings().db(), 0);

    let url = parse("rediss://me:p%40ss%2F@[::1]:7000/3?prefix=/a/b/");
    let client = client(&url);
    let settings = client.redis_settings();
    assert_eq!((addresses(&url), url.prefix.as_str()), (vec!["::1:7000"], "a/b"));
    assert_eq!(
        (settings.username(), settings.password(), settings.db()),
        (Some("me"), Some("p@ss/"), 3)
    );
    assert!(matches!(
        client.addr(),
        redis::ConnectionAddr::TcpTls { insecure: false, .. }
    ));
}

#[test]
fn sentinels() {
    let url = parse("redis+sentinel://:secret@a,b:26380,[::1]/main/2?sentinel_password=other&prefix=p");
    assert_eq!(
        (addresses(&url), url.prefix.as_str()),
        (vec!["main of a:26379,b:26380,::1:26379"], "p")
    );
}

#[test]
fn independent_servers() {
    let url = parse("redlocks://u:p@a,b,c:1/1");
    assert_eq!(addresses(&url), ["a:6379", "b:6379", "c:1"]);
    assert_eq!(client(&url).redis_settings().username(), Some("u"));
}

#[test]
fn errors_name_the_cause_and_hide_the_password() {
    for (service, url, expected) in [
        ("redis", "redis", "write redis://"),
        ("redis", "http://:hunter2@a", "write redis://"),
        ("redis", "redlock://:hunter2@a,b,c", "write redis://"),
        ("redis", "redis+cluster://:hunter2@a", "write redis://"),
        ("redis", "redis://:hunter2@", "a host is missing"),
        ("redis", "redis://:hunter2@a:99999", "a host is missing"),
        ("redis", "redis://:hunter2@a/locks", "the path must be the number"),
        (
            "redis",
            "redis://:hunter2@a/0/locks",
            "the path must be the number",
        ),
        (
            "redis",
            "redis://:hunter2@a?prefix=p,b?prefix=p",
            "once, at the end",
        ),
        ("redis", "redis+sentinel://:hunter2@a/main,b", "once, at the end"),
        ("redis", "redis://:hunter2@a?ca=f", "need TLS"),
        ("redis", "rediss://:hunter2@a?cert=f", "must be given together"),
        ("redis", "redis://:hunter2@a#insecure", "percent-encode"),
        ("redis", "redis://:hu?nter2@a", "percent-encode"),
        ("redis", "redis://me:12?nter2@a", "percent-encode"),
        ("redis", "redis://:hunter2@a?prefix=", "the prefix must not"),
        ("redis", "redis://:hunter2@a?prefix=a//b", "the prefix must not"),
        (
            "redis",
            "redis://:hunter2@a?timeout=1s",
            "unknown parameter \"timeout\"",
        ),
        ("redis", "redis+sentinel://:hunter2@a,b", "/master-name"),
        ("redlock", "redis://:hunter2@a", "write redis://"),
        ("redlock", "redlock://:hunter2@a", "odd number"),
        ("redlock", "redlock://:hunter2@a,b", "odd number"),
        ("redlock", "redlock://:hunter2@a,b,c,d", "odd number"),
        ("redlock", "redlock://:hunter2@a,b,a:6379", "different servers"),
    ] {
        let error = RedisUrl::parse(service, url)
            .map(|_| ())
            .expect_err(url)
            .to_string();
        assert!(
            error.contains(expected) && !error.contains("nter2"),
            "{url}: {error}"
        );
    }
}
