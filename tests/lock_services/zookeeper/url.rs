//! URLs of ZooKeeper ensembles, and the paths of queues.

use fencegate::internal::lock::zookeeper::ZookeeperUrl;

#[test]
fn urls_name_servers_prefix_and_login() {
    let address = ZookeeperUrl::parse("zookeeper://a:2181,b,[::1]:1,[::1]/x/y/").unwrap();
    assert_eq!(address.to_string(), "zookeeper at a:2181,b,[::1]:1,[::1]");
    assert_eq!(address.queue_path(&"f".parse().unwrap()), "/x/y/f");
    assert_eq!(address.login, None);
    for url in ["zookeeper://a", "zookeeper://a/", "zookeeper://a:1"] {
        let address = ZookeeperUrl::parse(url).unwrap();
        assert_eq!(address.queue_path(&"f".parse().unwrap()), "/fencegate/locks/f");
    }
    let address = ZookeeperUrl::parse("zookeeper://app:p%40ss:%2F@a,b/x").unwrap();
    assert_eq!(address.login.as_deref(), Some(b"app:p@ss:/".as_slice()));
    assert_eq!(
        format!("{address} {address:?}"),
        "zookeeper at a,b zookeeper at a,b"
    );
}

#[test]
fn encrypted_urls_name_certificates() {
    let address = ZookeeperUrl::parse("zookeepers://app:p%3F@a:2281/x?ca=/a&cert=/b&key=/c").unwrap();
    assert_eq!(address.queue_path(&"f".parse().unwrap()), "/x/f");
    assert_eq!(address.certificates.unwrap().ca, Some("/a".into()));
    for refused in ["zookeepers://a?cert=/b", "zookeepers://a,-b?ca=/a"] {
        assert!(ZookeeperUrl::parse(refused).is_err(), "{refused}");
    }
    // Without TLS, a question mark belongs to the path.
    let address = ZookeeperUrl::parse("zookeeper://a/x?y").unwrap();
    assert_eq!(address.queue_path(&"f".parse().unwrap()), "/x?y/f");
}

#[test]
fn unusable_urls_are_refused_without_showing_the_password() {
    for url in [
        "zookeeper:",
        "zookeeper://",
        "zookeeper:///x",
        "zookeeper://a,",
        "zookeeper://a:b",
        "zookeeper://a:0",
        "zookeeper://a:+80",
        "zookeeper://a:080",
        "zookeeper://a\tb",
        "zookeeper://::1",
        "zookeeper://a//",
        "zookeeper://a/shop,b/shop",
        "zookeeper://app:hunter2@a/shop,b",
        "zookeeper://a/x//y",
        "zookeeper://a/x/../y",
        "zookeeper://a/zookeeper/y",
        "zookeeper://a/\u{f000}",
        "zookeeper://hunter2@a",
        "zookeeper://:hunter2@a",
        "zookeeper://app:hunter2/@a",
        "zookeeper://app:hunter2@",
        "zookeeper://app:hunter2@a:0",
    ] {
        let error = ZookeeperUrl::parse(url).expect_err(url);
        assert!(!error.to_string().contains("hunter2"), "{error}");
    }
}

#[test]
fn connect_string_repeats_all_servers_equally() {
    let servers = ZookeeperUrl::parse("zookeeper://a,b,c").unwrap().connect_string();
    for server in ["a", "b", "c"] {
        assert_eq!(servers.split(',').filter(|found| *found == server).count(), 6);
    }
}
