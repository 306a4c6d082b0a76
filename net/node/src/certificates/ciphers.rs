//! Parses `ssl_ciphers`, a list in OpenSSL's syntax, as far as it refers to supported cipher
//! suites.
//!
//! Nine suites are supported, all with forward secrecy and authenticated encryption: three of TLS
//! 1.3, and for TLS 1.2 three ciphers with two types of keys each. A list can only remove suites.

use ringcache_worker::tls::crypto_provider;
use rustls::crypto::CryptoProvider;
use rustls::{CipherSuite, SupportedCipherSuite};

use super::TlsError;

/// A cipher suite of TLS 1.2 and the OpenSSL keywords that match it.
struct SuiteKeywords(CipherSuite, &'static [&'static str]);

const SUITE_KEYWORDS: [SuiteKeywords; 6] = [
    SuiteKeywords(
        CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384,
        &["ECDHE-ECDSA-AES256-GCM-SHA384", "ECDSA", "aECDSA", "AES", "AES256", "AESGCM", "SHA384"],
    ),
    SuiteKeywords(
        CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
        &["ECDHE-ECDSA-AES128-GCM-SHA256", "ECDSA", "aECDSA", "AES", "AES128", "AESGCM", "SHA256"],
    ),
    SuiteKeywords(
        CipherSuite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
        &["ECDHE-ECDSA-CHACHA20-POLY1305", "ECDSA", "aECDSA", "CHACHA20"],
    ),
    SuiteKeywords(
        CipherSuite::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384,
        &["ECDHE-RSA-AES256-GCM-SHA384", "aRSA", "AES", "AES256", "AESGCM", "SHA384"],
    ),
    SuiteKeywords(
        CipherSuite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
        &["ECDHE-RSA-AES128-GCM-SHA256", "aRSA", "AES", "AES128", "AESGCM", "SHA256"],
    ),
    SuiteKeywords(
        CipherSuite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
        &["ECDHE-RSA-CHACHA20-POLY1305", "aRSA", "CHACHA20"],
    ),
];

/// Keywords that match every suite.
const MATCH_ALL_KEYWORDS: [&str; 8] =
    ["ALL", "DEFAULT", "COMPLEMENTOFDEFAULT", "HIGH", "ECDHE", "EECDH", "kECDHE", "kEECDH"];

/// Returns rustls' provider without the suites that `list` excludes. A list selects among the
/// suites of TLS 1.2; those of TLS 1.3 all remain unless the list names one of them
/// (`TLS_AES_128_GCM_SHA256`).
///
/// Errors: no suite remains.
pub(super) fn provider(list: Option<&str>) -> Result<CryptoProvider, TlsError> {
    let mut provider = crypto_provider();
    let Some(list) = list else { return Ok(provider) };
    let words: Vec<&str> = list.split([':', ',', ' ']).filter(|word| !word.is_empty()).collect();
    let is_named =
        |suite: &SupportedCipherSuite| words.contains(&tls13_name(suite.suite()).as_str());
    let names_tls13 =
        provider.cipher_suites.iter().any(|suite| suite.tls13().is_some() && is_named(suite));
    provider.cipher_suites.retain(|suite| match suite {
        SupportedCipherSuite::Tls13(_) => !names_tls13 || is_named(suite),
        SupportedCipherSuite::Tls12(_) => is_selected(suite.suite(), &words),
    });
    // A list that matches no suite of TLS 1.2 is an error, even though suites of TLS 1.3 remain.
    let has_match =
        names_tls13 || provider.cipher_suites.iter().any(|suite| suite.tls13().is_none());
    if has_match { Ok(provider) } else { Err(TlsError::Ciphers(list.to_owned())) }
}

/// Returns OpenSSL's name of a TLS 1.3 suite: `TLS13_AES_128_GCM_SHA256` without the `13`.
fn tls13_name(suite: CipherSuite) -> String {
    suite.as_str().unwrap_or_default().replacen("TLS13_", "TLS_", 1)
}

/// Evaluates the list from left to right: a keyword adds suites, `-` removes them, `!` removes them
/// permanently, and `+` only changes their order.
fn is_selected(suite: CipherSuite, words: &[&str]) -> bool {
    let mut selected = false;
    for word in words {
        match word.split_at(usize::from(word.starts_with(['!', '-', '+']))) {
            ("!", rest) if matches_suite(rest, suite) => return false,
            ("-", rest) if matches_suite(rest, suite) => selected = false,
            ("", rest) if matches_suite(rest, suite) => selected = true,
            _ => {}
        }
    }
    selected
}

/// Whether every part of a keyword such as `ECDHE+AESGCM` matches the suite.
fn matches_suite(word: &str, suite: CipherSuite) -> bool {
    let Some(SuiteKeywords(_, known)) = SUITE_KEYWORDS.iter().find(|words| words.0 == suite) else {
        return false;
    };
    let name = suite.as_str().unwrap_or_default();
    word.split('+')
        .all(|part| MATCH_ALL_KEYWORDS.contains(&part) || known.contains(&part) || part == name)
}

#[cfg(test)]
mod tests {
    use super::provider;

    fn suites(list: &str) -> Option<Vec<String>> {
        let provider = provider(Some(list)).ok()?;
        Some(provider.cipher_suites.iter().map(|suite| format!("{:?}", suite.suite())).collect())
    }

    #[test]
    fn a_cipher_list_removes_suites() {
        assert_eq!(suites("ALL").unwrap().len(), 9);
        assert_eq!(suites("HIGH:!aNULL:!MD5").unwrap().len(), 9);
        let exact = suites("ECDHE-RSA-AES128-GCM-SHA256").unwrap();
        assert_eq!(exact.len(), 4, "and the three of TLS 1.3: {exact:?}");
        assert!(exact.contains(&"TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256".to_owned()));
        assert_eq!(suites("ECDHE+AESGCM:-AES128").unwrap().len(), 3 + 2);
        assert_eq!(suites("ECDHE:!CHACHA20:CHACHA20").unwrap().len(), 3 + 4);
        assert_eq!(suites("TLS_AES_128_GCM_SHA256").unwrap(), ["TLS13_AES_128_GCM_SHA256"]);
    }

    #[test]
    fn an_empty_cipher_list_is_refused() {
        for list in ["", "AES128-SHA", "NULL", "!ALL", "nonsense"] {
            assert_eq!(suites(list), None, "{list}");
        }
    }
}
