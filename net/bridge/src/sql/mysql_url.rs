//! Parses a MySQL URL, in the forms that the drivers of applications use.

use mysql_async::{ClientIdentity, Opts, OptsBuilder, SslOpts};
use url::Url;

use crate::database::{DatabaseConfig, INVALID_URL, is_driver_parameter, url_parameters};
use crate::error::{Error, ErrorContext, Result};
use crate::tls::{KEEPALIVE, TlsConfig, read_pem};

/// Returns the options for a connection, and whether it should try TLS without requiring it.
pub(super) fn parse(config: &DatabaseConfig) -> Result<(OptsBuilder, bool)> {
    let rest = config.url.split_once("://").unwrap_or_default().1;
    let written = Url::parse(&format!("mysql://{rest}")).or_stop(INVALID_URL)?;
    let mut url = written.clone();
    url.set_query(None);
    let (mut user, mut password, mut tls, mut prefers_tls) =
        (None, None, config.tls.clone(), false);
    for (name, value) in url_parameters(&written) {
        match (name.to_lowercase().replace(['-', '_'], "").as_str(), value.to_lowercase().as_str())
        {
            ("user", _) => user = Some(value),
            ("password", _) => password = Some(value),
            ("sslmode" | "ssl" | "usessl" | "tls", mode) => match mode {
                "disabled" | "disable" | "false" | "0" => {}
                "preferred" | "prefer" => prefers_tls = true,
                "required" | "require" | "true" | "1" | "verify_ca" | "verify_identity"
                | "verify-ca" | "verify-full" => tls = Some(tls.unwrap_or_default()),
                _ => {
                    return Err(Error::fatal(
                        "set ssl-mode=verify_identity, preferred or disabled",
                    ));
                }
            },
            ("sslca", _) => tls.get_or_insert_default().ca = Some(value.into()),
            ("sslcert", _) => tls.get_or_insert_default().cert = Some(value.into()),
            ("sslkey", _) => tls.get_or_insert_default().key = Some(value.into()),
            ("unixsocket", _) => drop(url.query_pairs_mut().append_pair("socket", &value)),
            ("applicationname" | "connecttimeout", _) => {}
            _ if is_driver_parameter(&name) => {}
            _ => drop(url.query_pairs_mut().append_pair(&name, &value)),
        }
    }
    let parsed = Opts::from_url(url.as_str()).or_stop("correct or remove a part of `url`")?;
    prefers_tls &= tls.is_none() && parsed.ssl_opts().is_none();
    let mut options = OptsBuilder::from_opts(parsed);
    options = options.prefer_socket(false).tcp_keepalive(Some(KEEPALIVE));
    if user.is_some() {
        options = options.user(user);
    }
    if let Some(password) = config.password.clone().or(password) {
        options = options.pass(Some(password));
    }
    if let Some(tls) = &tls {
        options = options.ssl_opts(tls_options(tls)?);
    }
    Ok((options, prefers_tls))
}

fn tls_options(tls: &TlsConfig) -> Result<SslOpts> {
    // The library would report a mistake in the files as a network error.
    tls.client()?;
    let roots = tls.authorities()?.iter().map(|root| root.to_vec().into()).collect();
    let identity = match (&tls.cert, &tls.key) {
        (Some(cert), Some(key)) => {
            Some(ClientIdentity::new(read_pem(cert)?.into(), read_pem(key)?.into()))
        }
        _ => None,
    };
    let options = SslOpts::default().with_disable_built_in_roots(true);
    Ok(options.with_root_certs(roots).with_client_identity(identity))
}
