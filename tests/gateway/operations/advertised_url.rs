//! The URL that a gateway advertises to others.

use fencegate_gateway::http::GatewayUrl;

#[test]
fn only_reachable_http_urls_are_accepted() {
    for (text, url) in [
        ("http://10.0.0.7:7411", "http://10.0.0.7:7411"),
        ("https://gateway-1.example.com/", "https://gateway-1.example.com"),
        ("HTTPS://Proxy/gateways/1/", "https://proxy/gateways/1"),
        ("http://[::1]:7411", "http://[::1]:7411"),
    ] {
        assert_eq!(text.parse::<GatewayUrl>().unwrap().as_str(), url);
    }
    let urls = "|gateway-1:7411|10.0.0.7:7411|//gateway-1|ftp://gateway-1|javascript:alert(1)|http://|http://u:hunter2@gateway-1|\
                http://gateway-1?x|http://gateway-1/#x|http://0.0.0.0:7411|http://[::]:7411|http://gateway-1:0|\
                http://gateway-1:99999|http://b\r\nx: y@c";
    for text in urls.split('|') {
        let error = text.parse::<GatewayUrl>().unwrap_err();
        assert!(
            error.contains("https://gateway-1") && !error.contains("hunter2"),
            "{text}: {error}"
        );
    }
}
