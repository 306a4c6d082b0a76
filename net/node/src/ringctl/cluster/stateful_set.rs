//! Asks Kubernetes for the size of a StatefulSet. A pod has no other way to tell whether it is
//! restarted or removed.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{env, fs};

use ringcache_node::certificates::files::read_chain;
use serde_json::Value;
use ureq::Agent;
use ureq::tls::{Certificate, RootCerts, TlsConfig};

use crate::error::RequestError;

/// Where Kubernetes puts the credentials of a pod.
const ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const REQUEST_TIME_MAX: Duration = Duration::from_secs(5);
/// The time between two requests.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// An API server that has just started refuses requests until it has loaded its roles. After
/// `helm uninstall`, the refusals last.
const REFUSAL_TIME: Duration = Duration::from_secs(30);

/// A StatefulSet in the namespace of this pod.
pub struct StatefulSet {
    agent: Agent,
    url: String,
    /// The last known size, or why there is none.
    size: Result<u16, String>,
    asked_at: Option<Instant>,
    refused_since: Option<Instant>,
}

impl StatefulSet {
    /// Errors: this process does not run in a pod with a service account.
    pub fn of_this_pod(name: &str) -> Result<Self, RequestError> {
        let variable = |name| env::var(name).map_err(|_| no_pod(format!("{name} is not set")));
        let host = variable("KUBERNETES_SERVICE_HOST")?;
        let host = if host.contains(':') { format!("[{host}]") } else { host };
        let (port, namespace) = (variable("KUBERNETES_SERVICE_PORT")?, read("namespace")?);
        let authorities = read_chain(&Path::new(ACCOUNT).join("ca.crt")).map_err(no_pod)?;
        let authorities: Vec<_> =
            authorities.iter().map(|one| Certificate::from_der(one).to_owned()).collect();
        let tls = TlsConfig::builder()
            .root_certs(RootCerts::new_with_certs(&authorities))
            .unversioned_rustls_crypto_provider(Arc::new(ringcache_worker::tls::crypto_provider()));
        let config = Agent::config_builder().tls_config(tls.build()).proxy(None);
        let path = format!("apis/apps/v1/namespaces/{namespace}/statefulsets/{name}/scale");
        Ok(Self {
            agent: config.timeout_global(Some(REQUEST_TIME_MAX)).build().into(),
            url: format!("https://{host}:{port}/{path}"),
            size: Err(String::new()),
            asked_at: None,
            refused_since: None,
        })
    }

    /// The wanted number of pods, which is 0 if the set was deleted. While Kubernetes does not
    /// answer, it is the last known one, or else the reason.
    ///
    /// Errors: the pod has never been allowed to read the size.
    pub fn size(&mut self) -> Result<Result<u16, String>, RequestError> {
        if self.asked_at.is_none_or(|at| at.elapsed() >= REFRESH_INTERVAL) {
            // Kubernetes replaces the token from time to time.
            let reply = self.request(&read("token")?);
            let is_refused = matches!(reply, Err(ureq::Error::StatusCode(401 | 403)));
            self.refused_since =
                is_refused.then(|| self.refused_since.unwrap_or_else(Instant::now));
            let is_final = self.refused_since.is_some_and(|since| since.elapsed() >= REFUSAL_TIME);
            match reply {
                Ok(size) => self.size = Ok(size),
                Err(ureq::Error::StatusCode(404)) => self.size = Ok(0),
                Err(ureq::Error::StatusCode(code)) if is_final && self.size.is_err() => {
                    return Err(RequestError::Failed(format!(
                        "Kubernetes refuses to show the size of the StatefulSet ({code}): allow \
                         the pod's service account to get statefulsets/scale"
                    )));
                }
                Err(_) if self.size.is_ok() => {}
                Err(error) => self.size = Err(format!("Kubernetes does not answer: {error}")),
            }
            self.asked_at = Some(Instant::now());
        }
        Ok(self.size.clone())
    }

    fn request(&self, token: &str) -> Result<u16, ureq::Error> {
        let request = self.agent.get(&self.url).header("Authorization", format!("Bearer {token}"));
        let body = request.call()?.body_mut().read_to_vec()?;
        let scale: Value = serde_json::from_slice(&body).unwrap_or_default();
        // A size of 0 is left out.
        let size = scale["spec"]["replicas"].as_u64().unwrap_or(0).try_into().unwrap_or(u16::MAX);
        let invalid =
            || std::io::Error::other("the reply is not the scale of a StatefulSet").into();
        (scale["kind"] == "Scale").then_some(size).ok_or_else(invalid)
    }
}

fn read(file: &str) -> Result<String, RequestError> {
    let text = fs::read_to_string(Path::new(ACCOUNT).join(file));
    Ok(text.map_err(|error| no_pod(format!("{ACCOUNT}/{file}: {error}")))?.trim().to_owned())
}

fn no_pod(cause: impl std::fmt::Display) -> RequestError {
    RequestError::Failed(format!("--stateful-set needs a pod with a service account: {cause}"))
}
