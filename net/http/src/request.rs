//! A request, and what its headers reveal about its sender.

use std::net::IpAddr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::http::request::Parts;

/// The head of a request. Bodies are never read.
#[derive(Debug)]
pub struct HttpRequest {
    pub(crate) head: Parts,
    /// The connection uses TLS, with the settings of [`Site::tls`](crate::Site::tls).
    pub is_encrypted: bool,
    /// The address of the sender.
    pub peer: IpAddr,
}

impl HttpRequest {
    /// The path as it was sent, neither decoded nor normalized.
    pub fn path(&self) -> &str {
        self.head.uri.path()
    }

    /// The value of a query parameter, not decoded.
    pub fn parameter(&self, name: &str) -> Option<&str> {
        let mut pairs = self.head.uri.query()?.split('&');
        pairs.find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
    }

    /// The first value of a header, if it is ASCII text.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.head.headers.get(name)?.to_str().ok()
    }

    /// The user and password of Basic authentication.
    pub fn login(&self) -> Option<(Vec<u8>, Vec<u8>)> {
        let (scheme, encoded) = self.header("authorization")?.split_once(' ')?;
        let pair = STANDARD.decode(encoded.trim()).ok()?;
        let colon = pair.iter().position(|byte| *byte == b':')?;
        let login = (pair[..colon].to_vec(), pair[colon + 1..].to_vec());
        scheme.eq_ignore_ascii_case("basic").then_some(login)
    }

    /// The name in the `Host` header, if an attacker could have registered it and pointed it at
    /// this server (DNS rebinding). Nobody can register IP addresses or names without a dot.
    pub fn public_name(&self) -> Option<&str> {
        let host = self.header("host").filter(|host| !host.starts_with('['))?;
        let name = host.split(':').next()?.trim_end_matches('.');
        (name.contains('.') && name.parse::<IpAddr>().is_err()).then_some(name)
    }

    /// Whether the `User-Agent` header is that of a browser.
    pub fn is_from_browser(&self) -> bool {
        self.header("user-agent").is_some_and(|agent| agent.starts_with("Mozilla/"))
    }

    /// Whether a page of another site has made a browser send this request. Following a link does
    /// not count, because the other site cannot read the response.
    pub(crate) fn is_cross_site(&self) -> bool {
        match self.header("sec-fetch-site") {
            Some("same-origin" | "none") => false,
            Some(_) => self.header("sec-fetch-dest") != Some("document"),
            None => self.header("origin").is_some_and(|origin| {
                origin.split_once("://").is_none_or(|(_, host)| Some(host) != self.header("host"))
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::HttpRequest;

    fn request(headers: &[(&str, &str)]) -> HttpRequest {
        let empty = hyper::Request::builder();
        let filled =
            headers.iter().fold(empty, |request, (name, value)| request.header(*name, *value));
        let (head, ()) = filled.body(()).expect("valid headers").into_parts();
        HttpRequest { head, is_encrypted: false, peer: [127, 0, 0, 1].into() }
    }

    #[test]
    fn only_names_with_a_dot_can_belong_to_strangers() {
        for host in ["localhost:80", "cache-1", "10.0.0.1:9150", "[::ffff:10.0.0.1]:9150"] {
            assert_eq!(request(&[("host", host)]).public_name(), None, "{host}");
        }
        for name in ["a.example", "127.0.0.1.example", "localhost.example"] {
            assert_eq!(request(&[("host", &format!("{name}.:80"))]).public_name(), Some(name));
        }
    }

    #[test]
    fn other_sites_may_only_link() {
        let fetch = |site, dest| request(&[("sec-fetch-site", site), ("sec-fetch-dest", dest)]);
        assert!(fetch("cross-site", "iframe").is_cross_site());
        assert!(fetch("same-site", "empty").is_cross_site());
        assert!(!fetch("cross-site", "document").is_cross_site());
        let from = |origin| request(&[("host", "a:1"), ("origin", origin)]).is_cross_site();
        assert!(from("http://a:2") && from("null") && !from("http://a:1"));
    }

    #[test]
    fn a_password_may_contain_colons() {
        let login = |value| request(&[("authorization", value)]).login();
        assert_eq!(login("basic YTpiOmM="), Some((b"a".to_vec(), b"b:c".to_vec())));
        for invalid in ["Basic", "Basic !", "Basic YQ==", "Digest YTpiOmM="] {
            assert_eq!(login(invalid), None, "{invalid}");
        }
    }
}
