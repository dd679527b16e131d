//! URLs and credentials of the client.

use fencegate::client::{Client, ClientError};

#[test]
fn only_urls_of_gateways_are_accepted() {
    for url in [
        "http://a",
        "https://a:1/behind/a/path/",
        "http://[::1]:7411",
        "http://a/, https://b/",
    ] {
        assert!(!Client::new(url).unwrap().url().ends_with('/'), "{url}");
    }
    for url in "|a|ftp://a|127.0.0.1:7411|http://u:p@a|http://a?x|http://a#x|http://".split('|') {
        for url in [url, &format!("http://b,{url}")] {
            assert!(matches!(Client::new(url), Err(ClientError::Url(_))), "{url}");
        }
    }
    assert_eq!(Client::new("http://a/b,c").unwrap().url(), "http://a/b,c");
}

#[test]
fn malformed_credentials_are_refused_and_never_shown() {
    let builder = || Client::builder("http://a");
    for malformed in [
        builder().bearer_token("a\nb"),
        builder().root_certificates("nothing"),
        builder().client_certificate("nothing"),
    ] {
        assert!(matches!(malformed.build(), Err(ClientError::Credentials(_))));
    }
    let with_key = builder().bearer_token("hunter2");
    let shown = format!("{with_key:?} {:?}", with_key.clone().build());
    assert!(!shown.contains("hunter2"), "{shown}");
}
