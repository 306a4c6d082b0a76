//! A backup in a bucket of an S3-compatible store.

use std::error::Error as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::TryStreamExt;
use futures_util::stream::BoxStream;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Setting, Checksum};
use object_store::path::Path;
use object_store::{
    ClientConfigKey, MultipartUpload, ObjectStore, ObjectStoreExt, PutMode, RetryConfig,
};

use super::{Creation, Download, FILES_MAX, FileStore, Listing, Upload};
use crate::backup::options::StoreOptions;
use crate::error::{Error, ErrorContext, Result};

/// The smallest chunk that S3 accepts in a multipart upload. An object has up to 10,000 of them.
const CHUNK_BYTES: usize = 5 << 20;
/// The client repeats single requests this often. After that, the whole part is repeated.
const REQUEST_RETRIES: usize = 3;
const NO_KEYS: &str = "no keys for the object store: set AWS_ACCESS_KEY_ID and \
    AWS_SECRET_ACCESS_KEY, or add --instance-credentials to use the role of this machine or pod";

/// The address and keys of a backup in a bucket.
pub(in crate::backup) struct BucketAccess {
    pub url: String,
    prefix: Path,
    builder: AmazonS3Builder,
    /// Set when the store has asked for checksums, as with Object Lock. Others may refuse them.
    needs_checksums: Arc<AtomicBool>,
}

#[derive(Clone)]
pub(super) struct Bucket {
    client: AmazonS3,
    with_checksums: AmazonS3,
    needs_checksums: Arc<AtomicBool>,
    url: String,
    prefix: Path,
    timeout: Duration,
}

struct ObjectDownload {
    bucket: Bucket,
    stream: BoxStream<'static, object_store::Result<Bytes>>,
    chunk: Option<Bytes>,
}

struct ObjectUpload {
    bucket: Bucket,
    path: Path,
    chunk: Vec<u8>,
    /// An object of less than one chunk needs no multipart upload.
    multipart: Option<Box<dyn MultipartUpload>>,
}

impl BucketAccess {
    /// `path` is `BUCKET/PATH`, and `variables` is the environment.
    ///
    /// Errors: among others, there are no keys and no `--instance-credentials`. A client without
    /// keys would ask the cloud's metadata address, so none may be built then.
    pub fn new(
        path: &str,
        options: &StoreOptions,
        variables: impl Iterator<Item = (String, String)>,
    ) -> Result<Self> {
        let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
        let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || ".-_".contains(letter);
        if bucket.is_empty() || !bucket.chars().all(is_allowed) {
            return Err(Error::fatal(
                "write s3://BUCKET/PATH, and name the server with --endpoint",
            ));
        }
        let mut builder = AmazonS3Builder::new();
        for (name, value) in variables.filter(|(name, _)| name.starts_with("AWS_")) {
            if let (Ok(setting), false) = (name.to_lowercase().parse(), value.trim().is_empty()) {
                builder = builder.with_config(setting, value.trim());
            }
        }
        let keys = [Setting::AccessKeyId, Setting::SecretAccessKey];
        let has_keys = keys.iter().all(|key| builder.get_config_value(key).is_some());
        if !has_keys && !options.instance_credentials {
            return Err(Error::fatal(NO_KEYS));
        }
        // The client puts these into headers, and panics if it cannot.
        let in_headers = [Setting::AccessKeyId, Setting::Token, Setting::Region];
        let mut values = in_headers.iter().filter_map(|name| builder.get_config_value(name));
        if values.any(|value| !value.bytes().all(|byte| byte.is_ascii_graphic())) {
            let names = "AWS_ACCESS_KEY_ID, AWS_SESSION_TOKEN or AWS_REGION";
            return Err(Error::fatal(format!("{names} contains an invalid character")));
        }
        if is_on(&builder, Setting::Client(ClientConfigKey::AllowInvalidCertificates)) {
            tracing::warn!("AWS_ALLOW_INVALID_CERTIFICATES is set: the store is not authenticated");
        }
        // Files are deleted one by one, and some stores have no request for several.
        let builder = with_endpoint(builder, options, bucket)?.with_disable_bulk_delete(true);
        let builder = builder.with_bucket_name(bucket);
        let url = format!("s3://{}", path.trim_end_matches('/'));
        let prefix = Path::parse(prefix).or_stop(&url)?;
        Ok(Self { prefix, url, builder, needs_checksums: Arc::default() })
    }

    /// The folder `name` below this path.
    pub fn join(self, name: &str) -> Result<Self> {
        let url = format!("{}/{name}", self.url);
        let prefix = Path::parse(format!("{}/{name}", self.prefix)).or_stop(&url)?;
        Ok(Self { url, prefix, ..self })
    }
}

/// Whether a setting is true, in any spelling that `object_store` accepts.
fn is_on(builder: &AmazonS3Builder, setting: Setting) -> bool {
    let value = builder.get_config_value(&setting).unwrap_or_default().to_ascii_lowercase();
    ["1", "true", "on", "yes", "y"].contains(&value.as_str())
}

fn with_endpoint(
    builder: AmazonS3Builder,
    options: &StoreOptions,
    bucket: &str,
) -> Result<AmazonS3Builder> {
    let from_variable = |setting| builder.get_config_value(&setting);
    let endpoint = options.endpoint.clone().or_else(|| from_variable(Setting::S3Endpoint));
    let Some(endpoint) = endpoint.or_else(|| from_variable(Setting::Endpoint)) else {
        return Ok(builder);
    };
    let url = url::Url::parse(&endpoint).ok().filter(|url| url.username().is_empty());
    let Some(mut url) = url.filter(|url| matches!(url.scheme(), "http" | "https")) else {
        return Err(Error::fatal(
            "write the endpoint as https://HOST[:PORT] or http://HOST[:PORT]",
        ));
    };
    // In this style, the client expects the bucket in the endpoint.
    let (host, label) = (url.host_str().unwrap_or_default(), format!("{bucket}."));
    let has_bucket = host.starts_with(&label) || host == bucket || url.path() != "/";
    if is_on(&builder, Setting::VirtualHostedStyleRequest) && !has_bucket {
        let advice = "AWS_VIRTUAL_HOSTED_STYLE_REQUEST needs an endpoint with a host name";
        url.set_host(Some(&(label + host))).or_stop(advice)?;
    }
    let is_plain = url.scheme() == "http";
    // Otherwise plain HTTP would fail on a machine without CA certificates.
    let no_certificates = Setting::Client(ClientConfigKey::NoSystemCertificates);
    let builder = builder.with_config(no_certificates, is_plain.to_string());
    let endpoint = url.as_str().trim_end_matches('/');
    Ok(builder.with_allow_http(is_plain).with_config(Setting::S3Endpoint, endpoint))
}

impl Bucket {
    pub fn connect(access: &BucketAccess, timeout: Duration) -> Result<Self> {
        // reqwest needs a default. This fails only if another thread has set it already.
        let _ = crate::tls::crypto_provider().install_default();
        let retry =
            RetryConfig { max_retries: REQUEST_RETRIES, retry_timeout: timeout, ..<_>::default() };
        // The client's own timeout would cover a whole download. `request` limits each step.
        let builder = access.builder.clone().with_retry(retry);
        let builder = builder.with_config(Setting::Client(ClientConfigKey::Timeout), "30days");
        let build = |builder: AmazonS3Builder| {
            builder.build().map_err(|error| describe(&error)).or_stop(&access.url)
        };
        Ok(Self {
            with_checksums: build(builder.clone().with_checksum_algorithm(Checksum::SHA256))?,
            client: build(builder)?,
            needs_checksums: access.needs_checksums.clone(),
            url: access.url.clone(),
            prefix: access.prefix.clone(),
            timeout,
        })
    }

    /// The client for uploads.
    fn writer(&self) -> &AmazonS3 {
        if self.needs_checksums.load(Ordering::Relaxed) {
            &self.with_checksums
        } else {
            &self.client
        }
    }

    fn path(&self, name: &str) -> Path {
        self.prefix.clone().join(name)
    }

    async fn request<T>(&self, work: impl Future<Output = object_store::Result<T>>) -> Result<T> {
        let result = tokio::time::timeout(self.timeout, work).await.map_err(|_| {
            let advice = "raise --timeout, or lower --parallel";
            let timeout = self.timeout;
            Error::transient(format!("the store did not answer within {timeout:?}: {advice}"))
        });
        let convert = |error| match describe(&error) {
            text if asks_for_checksum(&text) => {
                self.needs_checksums.store(true, Ordering::Relaxed);
                Error::transient(format!("the store needs checksums of uploads ({text})"))
            }
            text => classify(text),
        };
        let result = result.and_then(|result| result.map_err(convert));
        result.map_err(|error| error.context(&self.url))
    }
}

/// Returns the message with its root cause, on one line.
fn describe(error: &object_store::Error) -> String {
    let mut text = error.to_string();
    let cause = std::iter::successors(error.source(), |error| (*error).source()).last();
    if let Some(cause) = cause.map(ToString::to_string).filter(|cause| !text.contains(cause)) {
        text = format!("{text}: {cause}");
    }
    text.chars().map(|letter| if letter.is_control() { ' ' } else { letter }).take(800).collect()
}

/// Whether an error demands a checksum header. Amazon S3 has no error code for that.
fn asks_for_checksum(text: &str) -> bool {
    let text = text.to_ascii_lowercase();
    text.contains("code: 400") && ["checksum", "content-md5"].iter().any(|it| text.contains(it))
}

/// Goes by the text, because the client does not expose the status of a failed listing.
fn classify(text: String) -> Error {
    let has = |parts: &[&str]| parts.iter().any(|part| text.contains(part));
    let advice = if has(&["code: 408", "code: 409", "code: 429", "RequestTimeout", "NoSuchUpload"])
    {
        return Error::transient(text);
    } else if has(&["ExpiredToken", "InvalidToken", "TokenRefreshRequired"]) {
        "the session token has expired or is wrong: renew AWS_SESSION_TOKEN and the keys"
    } else if has(&["code: 401", "code: 403"]) {
        "access denied: check AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and their rights"
    } else if has(&["code: 404"]) {
        "no such bucket: create it, or check its name and --endpoint"
    } else if has(&["code: 507", "QuotaExceeded"]) {
        "the store is full"
    } else if has(&["code: 4", "code: 3", "Received redirect"]) {
        "the store refuses the request: check --endpoint and AWS_REGION"
    } else if has(&["invalid peer certificate"]) {
        "the store's certificate is not trusted: name its CA in SSL_CERT_FILE"
    } else {
        return Error::transient(text);
    };
    Error::fatal(format!("{advice} ({text})"))
}

#[async_trait(?Send)]
impl FileStore for Bucket {
    async fn list(&self) -> Result<Listing> {
        let (mut objects, mut listing) = (self.client.list(Some(&self.prefix)), Listing::new());
        while listing.len() < FILES_MAX
            && let Some(object) = self.request(objects.try_next()).await?
        {
            let name = object.location.as_ref().strip_prefix(self.prefix.as_ref());
            let name = name.unwrap_or_default().trim_start_matches('/');
            if listing.insert(name.to_owned(), object.size).is_some() && !name.is_empty() {
                return Err(Error::transient("the store lists a file twice").context(&self.url));
            }
        }
        // Consoles create an empty object as the folder itself.
        listing.remove("");
        Ok(listing)
    }

    async fn folders(&self) -> Result<Vec<String>> {
        let found = self.request(self.client.list_with_delimiter(Some(&self.prefix))).await?;
        Ok(found.common_prefixes.iter().filter_map(Path::filename).map(String::from).collect())
    }

    async fn open(&self, name: &str) -> Result<Option<Box<dyn Download>>> {
        let getting = async {
            match self.client.get(&self.path(name)).await {
                Err(object_store::Error::NotFound { .. }) => Ok(None),
                result => result.map(Some),
            }
        };
        let Some(object) = self.request(getting).await? else { return Ok(None) };
        let (bucket, stream) = (self.clone(), object.into_stream());
        Ok(Some(Box::new(ObjectDownload { bucket, stream, chunk: None })))
    }

    async fn create(&self, name: &str) -> Result<Box<dyn Upload>> {
        let (bucket, path) = (self.clone(), self.path(name));
        Ok(Box::new(ObjectUpload { bucket, path, chunk: Vec::new(), multipart: None }))
    }

    async fn write_new(&self, name: &str, contents: Bytes) -> Result<Creation> {
        let (path, payload) = (self.path(name), || contents.clone().into());
        let putting = async || {
            let written =
                match self.writer().put_opts(&path, payload(), PutMode::Create.into()).await {
                    Err(object_store::Error::AlreadyExists { .. }) => return Ok(Creation::Refused),
                    // Some stores have no conditional writes.
                    Err(error) if error.to_string().contains("code: 501") => {
                        match self.client.head(&path).await {
                            Err(object_store::Error::NotFound { .. }) => {
                                self.writer().put(&path, payload()).await.map(drop)
                            }
                            result => result.map(drop),
                        }
                    }
                    result => result.map(drop),
                };
            written.map(|()| Creation::Unopposed)
        };
        let had_checksums = self.needs_checksums.load(Ordering::Relaxed);
        match self.request(putting()).await {
            Err(_) if self.needs_checksums.load(Ordering::Relaxed) != had_checksums => {
                self.request(putting()).await
            }
            result => result,
        }
    }

    async fn delete(&self, name: &str) -> Result<()> {
        let deleting = async {
            match self.client.delete(&self.path(name)).await {
                Err(object_store::Error::NotFound { .. }) => Ok(()),
                result => result,
            }
        };
        self.request(deleting).await
    }
}

#[async_trait(?Send)]
impl Download for ObjectDownload {
    async fn next(&mut self) -> Result<Option<&[u8]>> {
        self.chunk = self.bucket.request(self.stream.try_next()).await?;
        Ok(self.chunk.as_deref())
    }
}

impl ObjectUpload {
    async fn send_chunk(&mut self) -> Result<()> {
        let Self { bucket, path, chunk, multipart } = self;
        let multipart = match multipart {
            Some(multipart) => multipart,
            None => multipart.insert(bucket.request(bucket.writer().put_multipart(path)).await?),
        };
        bucket.request(multipart.put_part(std::mem::take(chunk).into())).await
    }
}

#[async_trait(?Send)]
impl Upload for ObjectUpload {
    async fn write(&mut self, mut bytes: &[u8]) -> Result<()> {
        while !bytes.is_empty() {
            if self.chunk.len() == CHUNK_BYTES {
                self.send_chunk().await?;
            }
            // Some stores require all chunks but the last to have the same size.
            let room = CHUNK_BYTES - self.chunk.len();
            let (now, later) = bytes.split_at(bytes.len().min(room));
            self.chunk.reserve_exact(room);
            self.chunk.extend_from_slice(now);
            bytes = later;
        }
        Ok(())
    }

    async fn finish(&mut self) -> Result<()> {
        if self.multipart.is_some() {
            self.send_chunk().await?;
        }
        let Self { bucket, path, chunk, multipart } = self;
        let result = match multipart {
            Some(multipart) => bucket.request(multipart.complete()).await,
            None => bucket.request(bucket.writer().put(path, std::mem::take(chunk).into())).await,
        };
        result.map(drop)
    }

    async fn abort(mut self: Box<Self>) {
        if let Some(multipart) = &mut self.multipart {
            let _ = self.bucket.request(multipart.abort()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_virtual_host_has_the_name_of_the_bucket() {
        let endpoint_for = |endpoint: &str| {
            let options =
                StoreOptions { endpoint: Some(endpoint.into()), instance_credentials: false };
            let builder = AmazonS3Builder::new().with_virtual_hosted_style_request(true);
            with_endpoint(builder, &options, "saved").ok()?.get_config_value(&Setting::S3Endpoint)
        };
        for endpoint in ["https://s3.example", "https://saved.s3.example"] {
            assert_eq!(endpoint_for(endpoint).unwrap(), "https://saved.s3.example");
        }
        assert_eq!(endpoint_for("http://127.0.0.1:1"), None);
    }

    #[test]
    fn both_keys_are_needed_before_a_client_can_exist() {
        let endpoint = Some("http://127.0.0.1:1".to_owned());
        let options = StoreOptions { endpoint, instance_credentials: false };
        let access = |variables: &[(&str, &str)]| {
            let variables = variables.iter().map(|&(name, value)| (name.into(), value.into()));
            BucketAccess::new("bucket/monday", &options, variables).map(drop)
        };
        let (id, secret) = (("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "secret"));
        assert!(access(&[id, secret]).is_ok());
        let role = ("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", "/role");
        for variables in [&[][..], &[id], &[secret], &[(id.0, ""), (secret.0, " ")], &[role]] {
            assert_eq!(access(variables).unwrap_err().to_string(), NO_KEYS, "{variables:?}");
        }
    }
}
