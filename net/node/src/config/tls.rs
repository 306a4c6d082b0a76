//! Flags for TLS: `-Z` and the `ssl_*` options of `-o`. `certificates.rs` reads the files that they
//! name.

use ringcache_worker::options::Encryption;

use super::flags::Flags;
use super::{Config, ConfigError, EXIT_SYSTEM, usage};
use crate::certificates::options::{KeyFormat, TlsOptions, VerifyMode};
use crate::limits::TLS_SEND_KIBIBYTES_MAX;

impl Config {
    /// Reads `-Z` and checks the flags that depend on it. Certificates are loaded when the server
    /// starts.
    pub(super) fn read_encryption(&mut self, flags: &Flags) -> Result<(), ConfigError> {
        self.tls.enabled = flags.given("enable-ssl");
        if !self.tls.enabled {
            let prefix = self.sockets.listen.iter().find_map(super::Listen::encryption_prefix);
            return match prefix {
                None => Ok(()),
                Some(name) => Err(ConfigError::new(
                    EXIT_SYSTEM,
                    format!("'{name}' option is valid only when SSL is enabled (-l, -Z)"),
                )),
            };
        }
        if self.sockets.socket_path.is_none() && self.sockets.port.is_none() {
            return Err(usage("ERROR: You cannot enable SSL without a TCP port. (-Z)"));
        }
        let needs_certificates = matches!(self.tls.verify, VerifyMode::Require | VerifyMode::Once)
            || self.has_mutual_listener();
        if self.sockets.udp_port.is_some() && needs_certificates {
            return Err(usage("Cannot use UDP where clients need certificates (-U 0 to disable)"));
        }
        if self.sockets.udp_port.is_some()
            && !self.sockets.listen.iter().any(|one| one.settings.encryption == Encryption::Off)
        {
            return Err(usage(
                "-U: with -Z only notls: addresses accept UDP, because it is never encrypted",
            ));
        }
        if self.sockets.socket_path.is_some() {
            self.warnings.push("-Z does not encrypt the Unix socket".into());
        }
        if self.tls.min_version < 2 {
            self.warnings.push("ssl_min_version: versions below TLS 1.2 are not supported".into());
        }
        if self.tls.verify == VerifyMode::Request && self.tls.authorities.is_none() {
            self.warnings
                .push("ssl_verify_mode=1 without ssl_ca_cert: no certificate is requested".into());
        }
        Ok(())
    }

    /// Whether a listener requires client certificates regardless of `ssl_verify_mode`.
    pub fn has_mutual_listener(&self) -> bool {
        self.sockets.listen.iter().any(|listen| listen.settings.encryption == Encryption::Mutual)
    }
}

impl TlsOptions {
    /// Applies a validated suboption of `-o`. Returns false if the option has no effect.
    pub(super) fn apply_option(&mut self, name: &str, value: Option<&str>) -> bool {
        let text = value.unwrap_or_default();
        let number = || text.parse::<usize>().expect("checked as a number");
        match name {
            "ssl_chain_cert" => self.chain = Some(text.into()),
            "ssl_key" => self.key = Some(text.into()),
            "ssl_keyformat" => self.key_format = KeyFormat::of(text),
            "ssl_verify_mode" => self.verify = VerifyMode::of(number()),
            "ssl_ca_cert" => self.authorities = Some(text.into()),
            "ssl_ciphers" => self.ciphers = Some(text.to_owned()),
            "ssl_min_version" => self.min_version = number() as u8,
            "ssl_session_cache" => self.session_cache = true,
            "ssl_wbuf_size" => self.send_bytes = number().min(TLS_SEND_KIBIBYTES_MAX) * 1024,
            _ => return false,
        }
        true
    }
}

impl KeyFormat {
    fn of(text: &str) -> Self {
        if matches!(text, "DER" | "2") { KeyFormat::Der } else { KeyFormat::Pem }
    }
}

impl VerifyMode {
    fn of(mode: usize) -> Self {
        match mode {
            0 => VerifyMode::Nothing,
            1 => VerifyMode::Request,
            2 => VerifyMode::Require,
            _ => VerifyMode::Once,
        }
    }
}
