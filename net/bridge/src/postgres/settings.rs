//! Parses a PostgreSQL URL, in the forms that libpq and the drivers of applications use. No I/O.

use std::time::Duration;

use percent_encoding::percent_decode_str;
use postgres_protocol::escape::escape_identifier;
use url::Url;

use crate::database::{DatabaseConfig, INVALID_URL, is_driver_parameter, url_parameters};
use crate::error::{Error, ErrorContext, Result};
use crate::tls::TlsConfig;

const DEFAULT_PORT: u16 = 5432;

/// The content of a URL, merged with the settings `password` and `tls`.
#[derive(Clone, Default)]
pub(super) struct PostgresSettings {
    /// Names, addresses, or folders of Unix sockets.
    hosts: Vec<String>,
    /// One port for each host, or one for all.
    ports: Vec<u16>,
    pub(super) user: String,
    pub(super) password: String,
    pub(super) database: String,
    pub(super) application_name: Option<String>,
    /// Further settings for the session, such as `search_path`.
    pub(super) session: Vec<(&'static str, String)>,
    /// The time for each host.
    pub(super) connect_timeout: Option<Duration>,
    /// If set, only a server that is, or is not, read-only will do.
    pub(super) read_only: Option<bool>,
    /// If set, TLS is required and the server is verified.
    pub(super) tls: Option<TlsConfig>,
    /// Without `tls`: encrypt if the server offers it, whatever its certificate is.
    pub(super) prefers_tls: bool,
}

impl PostgresSettings {
    pub(super) fn parse(config: &DatabaseConfig) -> Result<Self> {
        let rest = config.url.split_once("://").ok_or("no host").or_stop(INVALID_URL)?.1;
        let (authority, path) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        let (login, servers) = authority.rsplit_once('@').unwrap_or(("", authority));
        let parse = |text: &str| Url::parse(&format!("postgres://{text}")).or_stop(INVALID_URL);
        let decode = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let url = parse(&format!("{login}@host{path}"))?;
        let mut settings = Self {
            user: decode(url.username()),
            password: url.password().map(decode).unwrap_or_default(),
            database: decode(url.path().trim_start_matches('/')),
            tls: config.tls.clone(),
            ..Self::default()
        };
        for server in servers.split(',') {
            let server = parse(server)?;
            settings.hosts.push(decode(server.host_str().unwrap_or("localhost")));
            settings.ports.push(server.port().unwrap_or(DEFAULT_PORT));
        }
        url_parameters(&url).try_for_each(|(name, value)| settings.set(&name, value))?;
        settings.password = config.password.clone().unwrap_or(settings.password);
        Ok(settings)
    }

    /// The hosts with their ports, in the order in which they are tried.
    pub(super) fn servers(&self) -> impl Iterator<Item = (&str, u16)> {
        self.hosts.iter().map(String::as_str).zip(self.ports.iter().copied().cycle())
    }

    fn set(&mut self, name: &str, value: String) -> Result<()> {
        let invalid = format!("invalid `{name}` in `url`");
        match (name, value.as_str()) {
            ("host", _) => self.hosts = value.split(',').map(String::from).collect(),
            ("port", _) => {
                let ports: Result<_, _> = value.split(',').map(str::parse).collect();
                self.ports = ports.or_stop(invalid)?;
            }
            ("user", _) => self.user = value,
            ("password", _) => self.password = value,
            ("dbname", _) => self.database = value,
            ("application_name" | "ApplicationName", _) => self.application_name = Some(value),
            ("options", _) => self.session.push(("options", value)),
            ("schema", _) => self.session.push(("search_path", escape_identifier(&value))),
            ("search_path" | "currentSchema", _) => self.session.push(("search_path", value)),
            ("timezone" | "TimeZone", _) => self.session.push(("TimeZone", value)),
            ("connect_timeout" | "connectTimeout", _) => {
                let seconds = value.parse().or_stop(invalid)?;
                self.connect_timeout = (seconds > 0).then(|| Duration::from_secs(seconds));
            }
            ("target_session_attrs" | "targetServerType", _) => {
                self.read_only = match value.as_str() {
                    "any" | "prefer-standby" | "preferSecondary" | "preferPrimary" => None,
                    "read-write" | "primary" => Some(false),
                    "read-only" | "standby" | "secondary" => Some(true),
                    _ => return Err(Error::fatal("use any, primary or standby").context(invalid)),
                };
            }
            ("channel_binding" | "gssencmode", "disable" | "prefer") => {}
            ("fallback_application_name", _) => {}
            _ if name.starts_with("ssl") => self.set_tls(name, &value)?,
            _ if is_driver_parameter(name) => {}
            _ => return Err(unsupported(name)),
        }
        Ok(())
    }

    fn set_tls(&mut self, name: &str, value: &str) -> Result<()> {
        match (name, value) {
            ("sslmode", "require" | "verify-ca" | "verify-full")
            | ("ssl", "true" | "1" | "require" | "")
            | ("sslrootcert", "system") => {
                self.tls.get_or_insert_default();
            }
            ("sslmode", "prefer" | "allow") => self.prefers_tls = true,
            ("sslmode", "disable") | ("ssl", "false" | "0") | ("sslsni" | "sslcompression", _) => {}
            ("sslmode", _) => {
                return Err(Error::fatal("set sslmode=verify-full, prefer or disable"));
            }
            ("sslrootcert", _) => self.tls.get_or_insert_default().ca = Some(value.into()),
            ("sslcert", _) => self.tls.get_or_insert_default().cert = Some(value.into()),
            ("sslkey", _) => self.tls.get_or_insert_default().key = Some(value.into()),
            _ => return Err(unsupported(name)),
        }
        Ok(())
    }
}

fn unsupported(name: &str) -> Error {
    Error::fatal(format!("`{}` in `url` is not supported: remove it", name.escape_debug()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(url: &str) -> Result<PostgresSettings> {
        PostgresSettings::parse(&toml::from_str(&format!("url = '{url}'")).unwrap())
    }

    #[test]
    fn hosts_are_found_in_every_form() {
        for (url, expected) in [
            ("postgres://u@a:1,[::1],c:3/d", &[("a", 1), ("[::1]", 5432), ("c", 3)][..]),
            ("jdbc:postgresql://a/d?host=b,c&port=7", &[("b", 7), ("c", 7)]),
            ("postgresql+psycopg://u@/d?host=/run/pg", &[("/run/pg", 5432)]),
            ("postgres://%2Frun%2Fpg/d", &[("/run/pg", 5432)]),
            ("postgres:///d", &[("localhost", 5432)]),
        ] {
            let settings = parse(url).unwrap();
            assert_eq!(settings.servers().collect::<Vec<_>>(), expected, "{url}");
            assert_eq!(settings.database, "d");
        }
    }

    #[test]
    fn passwords_are_kept_exactly_and_never_shown() {
        for url in ["postgres://u:a+b@%2F@h/d", "postgres://h/d?user=u&password=a+b@%2F"] {
            assert_eq!(parse(url).unwrap().password, "a+b@/");
        }
        let error = parse("postgres://u:secret/x@h/d").err().unwrap().to_string();
        assert!(error.contains("`password`") && !error.contains("secret"), "{error}");
    }

    #[test]
    fn a_demand_for_security_is_never_ignored() {
        for query in ["sslmod=require", "sslmode=required", "channel_binding=require"] {
            assert!(parse(&format!("postgres://h/d?{query}")).is_err(), "{query}");
        }
        assert!(parse("postgres://h/d?ssl=true").unwrap().tls.is_some());
    }
}
