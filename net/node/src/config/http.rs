//! `--http` and the flags that need it.

use std::path::PathBuf;

use super::flags::Flags;
use super::{Config, ConfigError, usage};

/// The HTTP port for metrics, probes and the live page.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HttpOptions {
    /// The host of `--http`; `None`: the loopback addresses.
    pub host: Option<String>,
    /// The port of `--http`; 0: the kernel chooses (`-1`).
    pub port: u16,
    /// `--http-password`.
    pub password_file: Option<PathBuf>,
    /// `--http-name`.
    pub names: Vec<String>,
}

impl Config {
    pub(super) fn read_http(&mut self, flags: &Flags) -> Result<(), ConfigError> {
        let password_file = flags.path("http-password");
        let names: Vec<String> = flags.texts("http-name").map(str::to_owned).collect();
        let Some(text) = flags.text("http") else {
            let is_needed = password_file.is_some() || !names.is_empty();
            return if is_needed {
                Err(usage("--http-password and --http-name need --http"))
            } else {
                Ok(())
            };
        };
        let (host, port) = parse_address(text).ok_or_else(|| {
            usage(format!(
                "--http takes PORT or HOST:PORT, such as 9150 or 0.0.0.0:9150, not {text}"
            ))
        })?;
        self.http = Some(HttpOptions { host: host.map(str::to_owned), port, password_file, names });
        Ok(())
    }
}

fn parse_address(text: &str) -> Option<(Option<&str>, u16)> {
    let (host, port) =
        text.rsplit_once(':').map_or((None, text), |(host, port)| (Some(host), port));
    let host = match host {
        Some(host) if host.contains(':') => Some(host.strip_prefix('[')?.strip_suffix(']')?),
        Some("") => return None,
        host => host,
    };
    let port = if port == "-1" { 0 } else { port.parse().ok().filter(|port| *port != 0)? };
    Some((host, port))
}

#[cfg(test)]
mod tests {
    use super::parse_address;

    #[test]
    fn the_host_is_optional() {
        assert_eq!(parse_address("9150"), Some((None, 9150)));
        assert_eq!(parse_address("a.example:-1"), Some((Some("a.example"), 0)));
        assert_eq!(parse_address("[::]:80"), Some((Some("::"), 80)));
        for invalid in ["", "0", "65536", "host", ":80", "::1", "http://a:80"] {
            assert_eq!(parse_address(invalid), None, "{invalid}");
        }
    }
}
