//! Listening addresses: the ports of `-p` and `-U`, the socket of `-s`, and the addresses of `-l`.
//! An address is `host`, `host:port`, `[v6]:port`, a bare IPv6 address or `*`, optionally with
//! memcached's prefixes.

use ringcache_worker::options::{Encryption, ListenerSettings};

use super::amounts::{Unit, without_remark};
use super::flags::Flags;
use super::{Binding, Config, ConfigError, EXIT_USAGE, number, usage};
use crate::limits::UDP_LIMIT_KIB_MAX;

/// One address to listen on (`-l`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listen {
    /// Host name or IP address; `None` means all addresses.
    pub host: Option<String>,
    /// The port of this address; `None` means the one of `-p`.
    pub port: Option<u16>,
    /// The settings of its prefixes.
    pub settings: ListenerSettings,
}

impl Listen {
    /// Returns the prefix that selects the encryption of this address.
    pub(super) fn encryption_prefix(&self) -> Option<&'static str> {
        ENCRYPTIONS.iter().find(|(_, one)| *one == self.settings.encryption).map(|(name, _)| *name)
    }
}

impl Config {
    pub(super) fn read_addresses(&mut self, flags: &Flags) -> Result<(), ConfigError> {
        if let Some(text) = flags.text("port") {
            self.sockets.port = port("-p", "tcp", text)?;
        }
        if let Some(text) = flags.text("udp-port") {
            self.sockets.udp_port = port("-U", "udp", text)?;
            if self.sockets.udp_port.is_some() && flags.text("port").is_none() {
                self.sockets.port = self.sockets.udp_port;
            }
        }
        if let Some(text) = flags.text("udp-limit") {
            let message = format!(
                "The limit of replies over UDP takes 0 to {UDP_LIMIT_KIB_MAX} KiB per second"
            );
            self.sockets.udp_bytes_per_second =
                1024 * number("--udp-limit", text, 0, UDP_LIMIT_KIB_MAX, &message)?;
        }
        for list in flags.texts("listen") {
            // As in memcached, repeating an address has no effect.
            for address in Listen::parse_list(list)? {
                if !self.sockets.listen.contains(&address) {
                    self.sockets.listen.push(address);
                }
            }
            let before =
                self.sockets.listen_text.take().map_or(String::new(), |before| before + ",");
            self.sockets.listen_text = Some(before + list);
        }
        if let Some(text) = flags.text("unix-mask") {
            // A fourth digit, as in 1777, means nothing for a socket.
            let mode = u32::from_str_radix(without_remark(text), 8).ok();
            let mode = mode.filter(|mode| *mode == 0 || *mode <= 0o7777 && mode & 0o777 != 0);
            let mode = mode.map(|mode| mode & 0o777);
            self.sockets.socket_mode = mode.ok_or_else(|| {
                usage(format!("Invalid access mask {text}: octal, up to 777 (-a)"))
            })?;
        }
        self.sockets.socket_path = flags.path("unix-socket");
        if self.sockets.socket_path.is_some() {
            (self.sockets.port, self.sockets.udp_port) = (None, None);
        } else if self.sockets.port.is_none() && self.sockets.udp_port.is_none() {
            self.warnings.push(
                "TCP is off (-p 0) and there is no Unix socket (-s): clients cannot connect".into(),
            );
        }
        Ok(())
    }

    /// Ensures that no socket bypasses authentication. Call this after the flags for protocols and
    /// authentication have been read.
    pub(super) fn check_addresses(&mut self) -> Result<(), ConfigError> {
        if self.sockets.udp_port.is_some() && self.sasl_file.is_some() {
            return Err(usage("ERROR: Cannot enable UDP while using binary SASL authentication."));
        }
        if self.sockets.udp_port.is_some() && self.auth_file.is_some() {
            return Err(usage(
                "Cannot use UDP with ascii authentication enabled (-U 0 to disable)",
            ));
        }
        for settings in self.sockets.listen.iter_mut().map(|one| &mut one.settings) {
            match settings.binding {
                Some(Binding::Binary) if self.auth_file.is_some() => {
                    return Err(usage(
                        "Cannot use binary protocol when ascii authentication enabled",
                    ));
                }
                Some(Binding::Auto) if self.auth_file.is_some() => {
                    let text = "negotiating ports are ascii only when ascii authentication enabled";
                    self.warnings.push(text.into());
                    settings.binding = Some(Binding::Ascii);
                }
                Some(Binding::Ascii | Binding::Auto) if self.sasl_file.is_some() => {
                    return Err(usage(
                        "ERROR: You cannot allow the ASCII protocol while using SASL.",
                    ));
                }
                _ => {}
            }
        }
        Ok(())
    }
}

/// Parses a port. `None` means off, `Some(0)` lets the kernel choose. Also accepts the forms of a
/// container's ports if they name only one: `11211:11211` and `11211/tcp`.
fn port(flag: &str, transport: &str, text: &str) -> Result<Option<u16>, ConfigError> {
    let ports = without_remark(text);
    let ports = match ports.split_once('/') {
        Some((ports, suffix)) if suffix.eq_ignore_ascii_case(transport) => ports,
        _ => ports,
    };
    let port = match ports.split_once(':') {
        Some((outer, inner)) if outer == inner => inner,
        _ => ports,
    };
    // memcached reads any word as 0. Other words are refused here, as likely typos.
    if ["off", "no", "none", "false", "disable", "disabled"]
        .iter()
        .any(|it| port.eq_ignore_ascii_case(it))
    {
        return Ok(None);
    }
    if port == "-1" {
        return Ok(Some(0));
    }
    match Unit::Things.parse(port).and_then(|port| port.try_into().ok()) {
        Some(0) => Ok(None),
        Some(port) => Ok(Some(port)),
        None => Err(usage(format!("Invalid port number {text} ({flag})"))),
    }
}

impl Listen {
    /// Parses one value of `-l`, a list separated by commas or semicolons. Names are not resolved
    /// here.
    ///
    /// Errors: an invalid port; an unknown prefix; one that requests memcached's proxy.
    pub(super) fn parse_list(list: &str) -> Result<Vec<Self>, ConfigError> {
        list.split([',', ';'])
            .map(str::trim)
            .filter(|one| !one.is_empty())
            .map(Self::parse)
            .collect()
    }

    fn parse(text: &str) -> Result<Self, ConfigError> {
        let (settings, address) = strip_prefixes(text)?;
        let (host, port) = split_port(address);
        let port = match port {
            Some(digits) => Some(digits.parse().map_err(|_| invalid_address(text))?),
            None => None,
        };
        let host = match host {
            "*" | "" => None,
            name => Some(name.to_owned()),
        };
        Ok(Self { host, port, settings })
    }
}

/// The prefixes that are only valid with `-Z`.
const ENCRYPTIONS: [(&str, Encryption); 3] =
    [("notls", Encryption::Off), ("btls", Encryption::ServerOnly), ("mtls", Encryption::Mutual)];

/// Removes the prefixes `notls:`, `btls:`, `mtls:`, `proto[..]:`, `tag[..]:` and `tag_.._:`. Tags
/// are ignored: they only name the listener in memcached's proxy.
fn strip_prefixes(text: &str) -> Result<(ListenerSettings, &str), ConfigError> {
    let mut rest = text;
    let mut settings = ListenerSettings::default();
    loop {
        if let Some((name, encryption)) = ENCRYPTIONS
            .into_iter()
            .find(|(name, _)| rest.strip_prefix(name).is_some_and(|r| r.starts_with(':')))
        {
            settings.encryption = encryption;
            rest = &rest[name.len() + 1..];
        } else if let Some((name, after)) = bracketed(rest, "proto[", "]:") {
            settings.binding = Some(protocol(name, text)?);
            rest = after;
        } else if let Some((name, after)) =
            bracketed(rest, "tag[", "]:").or(bracketed(rest, "tag_", "_:"))
        {
            if !(1..=8).contains(&name.len()) {
                return Err(invalid_address(text));
            }
            rest = after;
        } else {
            return Ok((settings, rest));
        }
    }
}

fn bracketed<'t>(text: &'t str, open: &str, close: &str) -> Option<(&'t str, &'t str)> {
    text.strip_prefix(open)?.split_once(close)
}

fn protocol(name: &str, text: &str) -> Result<Binding, ConfigError> {
    match name {
        "ascii" => Ok(Binding::Ascii),
        "binary" => Ok(Binding::Binary),
        "negotiating" => Ok(Binding::Auto),
        "proxy" => {
            Err(ConfigError::new(EXIT_USAGE, format!("Server not built with proxy: {text}")))
        }
        _ => Err(invalid_address(text)),
    }
}

/// Splits an address into host and port. Several colons without brackets mean an IPv6 address
/// without a port.
fn split_port(address: &str) -> (&str, Option<&str>) {
    if let Some((host, after)) = bracketed(address, "[", "]") {
        let port = after.strip_prefix(':').unwrap_or(after);
        return (host, (!after.is_empty()).then_some(port));
    }
    match address.split_once(':') {
        Some((_, port)) if port.contains(':') => (address, None),
        Some((host, port)) => (host, Some(port)),
        None => (address, None),
    }
}

fn invalid_address(text: &str) -> ConfigError {
    ConfigError::new(EXIT_USAGE, format!("Invalid address to listen on: {text} (-l)"))
}

#[cfg(test)]
mod tests {
    use super::{Binding, Encryption, Listen};

    #[test]
    fn all_forms_of_addresses() {
        type Address = (Option<&'static str>, Option<u16>);
        let table: &[(&str, &[Address])] = &[
            ("", &[]),
            ("*", &[(None, None)]),
            ("*:0", &[(None, Some(0))]),
            ("127.0.0.1", &[(Some("127.0.0.1"), None)]),
            ("localhost:11212", &[(Some("localhost"), Some(11212))]),
            ("::1", &[(Some("::1"), None)]),
            ("[::1]", &[(Some("::1"), None)]),
            ("[::1]:7", &[(Some("::1"), Some(7))]),
            ("a,b:1;[::]:2", &[(Some("a"), None), (Some("b"), Some(1)), (Some("::"), Some(2))]),
            ("notls:a:1", &[(Some("a"), Some(1))]),
            ("tag[abc]:a:1", &[(Some("a"), Some(1))]),
            ("tag_abc_:proto[ascii]:a:1", &[(Some("a"), Some(1))]),
        ];
        for (text, expected) in table {
            let got = Listen::parse_list(text).unwrap();
            let got: Vec<_> = got.iter().map(|one| (one.host.as_deref(), one.port)).collect();
            assert_eq!(got, *expected, "{text}");
        }
    }

    #[test]
    fn invalid_addresses_are_refused() {
        for text in [
            "a:b",
            "a:99999",
            "a:",
            "[::1]:x",
            "[::1]x",
            "tag[]:a",
            "tag[ninechars]:a",
            "proto[x]:a",
        ] {
            let error = Listen::parse_list(text).unwrap_err();
            assert_eq!(
                (error.exit_code, error.text.contains(text)),
                (64, true),
                "{text}: {}",
                error.text
            );
        }
        let error = Listen::parse_list("proto[proxy]:a").unwrap_err();
        assert!(error.text.contains("not built with proxy"), "{}", error.text);
    }

    #[test]
    fn a_prefix_sets_the_encryption_of_its_listener() {
        let list = "notls:a,btls:b:1,mtls:proto[ascii]:tag_x_:c,tag[x]:mtls:d,mtls";
        let encryptions: Vec<_> =
            Listen::parse_list(list).unwrap().iter().map(|one| one.settings.encryption).collect();
        use Encryption::{ByFlags, Mutual, Off, ServerOnly};
        assert_eq!(encryptions, [Off, ServerOnly, Mutual, Mutual, ByFlags]);
    }

    #[test]
    fn a_prefix_sets_the_protocol_of_its_listener() {
        let list = "proto[binary]:a,proto[ascii]:tag[x]:b:1,c,tag_x_:proto[negotiating]:d";
        let bindings: Vec<_> =
            Listen::parse_list(list).unwrap().iter().map(|one| one.settings.binding).collect();
        assert_eq!(
            bindings,
            [Some(Binding::Binary), Some(Binding::Ascii), None, Some(Binding::Auto)]
        );
    }
}
