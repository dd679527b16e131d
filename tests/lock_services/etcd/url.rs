//! URLs of etcd clusters.

use fencegate::internal::lock::etcd::EtcdUrl;

fn parse(url: &str) -> EtcdUrl {
    EtcdUrl::parse(url).unwrap()
}

#[test]
fn members_and_prefix_are_parsed() {
    for (url, members, prefix) in [
        ("etcd://a", vec!["a:2379"], "fencegate/locks"),
        ("etcd://a:1,b:2/team/locks/", vec!["a:1", "b:2"], "team/locks"),
        ("etcd://[::1],[::1]:1//x", vec!["[::1]:2379", "[::1]:1"], "/x"),
    ] {
        let address = parse(url);
        assert_eq!(
            (address.members, address.prefix.as_str()),
            (members.into_iter().map(Into::into).collect(), prefix)
        );
    }
}

#[test]
fn login_and_files_are_parsed() {
    let address = parse("etcds://us%40er:p%2F:%3F@a,b/x?ca=/etc/a%26b.pem&cert=c+d&key=e");
    assert_eq!(address.login, Some(("us@er".into(), "p/:?".into())));
    assert_eq!((address.members.len(), address.prefix.as_str()), (2, "x"));
    assert_eq!(address.files.ca, Some("/etc/a&b.pem".into()));
    assert_eq!(address.files.identity, Some(("c+d".into(), "e".into())));
    assert!(address.is_encrypted);
}

#[test]
fn other_urls_are_refused() {
    for url in [
        "etcd:",
        "etcd://",
        "etcd://a,,b",
        "etcd:///x",
        "etcd://a:",
        "etcd://a:+1",
        "etcd://a b",
        "etcd://::1",
        "etcd://a/x//y",
        "etcd://a/,b/",
        "etcd://a:1/x,b:1/x",
        "etcd://user@a",
        "etcd://:password@a",
        "etcd://%ff:password@a",
        "etcd://user:1/password@a",
        "etcd://user:1?password@a",
        "etcd://a?ca=file",
        "etcds://a?cert=file",
        "etcds://a?ca",
        "etcds://a?other=file",
    ] {
        assert!(EtcdUrl::parse(url).is_err(), "{url}");
    }
}

proptest::proptest! {
    /// A character that ends the password early would send the rest of it to another host.
    #[test]
    fn password_is_read_whole_or_refused(password in "[!-~]{1,12}") {
        let url = format!("etcd://user:{password}@host/prefix");
        match EtcdUrl::parse(&url) {
            Ok(address) => {
                let decoded = percent_encoding::percent_decode_str(&password).decode_utf8().unwrap();
                proptest::prop_assert_eq!(address.members, ["host:2379"]);
                proptest::prop_assert_eq!(address.login, Some(("user".into(), decoded.into())));
            }
            Err(error) => proptest::prop_assert!(password.len() < 4 || !error.to_string().contains(&password)),
        }
    }
}
