//! Builds a cloud's client from environment variables.
//!
//! It accepts every variable that `object_store` knows. It checks those that become part of a
//! request, because `object_store` panics on a malformed address or header.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey};
use object_store::{BackoffConfig, Certificate, ClientOptions, ObjectStore, RetryConfig};

use super::transport::Connector;
use crate::url::{BucketUrl, Scheme};

/// Retries within one call. `Retrying` outlasts longer outages, and nodes report them meanwhile.
const RETRY: RetryConfig = RetryConfig {
    backoff: BackoffConfig {
        init_backoff: Duration::from_millis(100),
        max_backoff: Duration::from_secs(1),
        base: 2.0,
    },
    max_retries: 20,
    retry_timeout: Duration::from_secs(5),
};

/// Names that other tools use, each with the name in `object_store`, which takes precedence.
const ALIASES: [(&str, &str); 3] = [
    ("AZURE_STORAGE_ACCOUNT", "AZURE_STORAGE_ACCOUNT_NAME"),
    ("AZURE_STORAGE_KEY", "AZURE_STORAGE_ACCOUNT_KEY"),
    ("IDENTITY_ENDPOINT", "AZURE_IDENTITY_ENDPOINT"),
];

/// The variables that name an S3 server, in order of precedence.
const S3_ENDPOINTS: [&str; 3] = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"];

const S3_CHECKSUM: &str = "AWS_CHECKSUM_ALGORITHM";

/// Shorter values are not redacted, since they would match ordinary words.
const SECRET_BYTES_MIN: usize = 8;

/// The clouds' environment variables. It has no `Debug`, because it holds secrets.
pub(super) struct Variables(BTreeMap<String, String>);

impl Variables {
    /// Trims values and drops empty ones: secret files end with a newline, and templates leave
    /// unused variables empty.
    pub(super) fn new(variables: impl IntoIterator<Item = (String, String)>) -> Self {
        let mut all: BTreeMap<_, _> = variables
            .into_iter()
            .map(|(name, value)| (name, value.trim().to_owned()))
            .filter(|(_, value)| !value.is_empty())
            .collect();
        for (alias, name) in ALIASES {
            if let Some(value) = all.remove(alias) {
                all.entry(name.to_owned()).or_insert(value);
            }
        }
        all.retain(|name, _| ["AWS_", "GOOGLE_", "AZURE_"].iter().any(|p| name.starts_with(p)));
        Self(all)
    }

    /// Replaces the credentials in a message with the names of their variables.
    pub(super) fn redact(&self, message: &str) -> String {
        let mut message = message.to_owned();
        for (name, value) in &self.0 {
            let is_secret =
                ["KEY", "SECRET", "TOKEN", "PROXY_URL"].iter().any(|w| name.contains(w));
            if (is_secret || value.starts_with('{')) && value.len() >= SECRET_BYTES_MIN {
                message = message.replace(value, &format!("${name}"));
            }
        }
        message
    }

    /// Returns variables with which puts to `url` carry a checksum, if these give S3 none.
    pub(super) fn with_checksums(&self, url: &BucketUrl) -> Option<Variables> {
        let has = |name: &str| self.0.contains_key(name);
        let has_endpoint = S3_ENDPOINTS.into_iter().any(has);
        (url.components().0 == Scheme::S3 && has_endpoint && !has(S3_CHECKSUM)).then(|| {
            let mut all = self.0.clone();
            all.insert(S3_CHECKSUM.to_owned(), Checksum::SHA256.to_string());
            Variables(all)
        })
    }

    /// Returns a hint if the user probably expects a profile's credentials to be used for `url`.
    pub(super) fn profile_hint(&self, url: &str) -> Option<&'static str> {
        let has = |name: &str| self.0.contains_key(name);
        (url.starts_with("s3://") && has("AWS_PROFILE") && !has("AWS_ACCESS_KEY_ID")).then_some(
            "AWS_PROFILE is ignored: set the variables that `aws configure export-credentials \
             --format env` prints",
        )
    }

    /// Returns whether they give a key for `url`, which `object_store` prefers to every service
    /// that hands out credentials.
    pub(super) fn has_key(&self, url: &BucketUrl) -> bool {
        let has = |name: &str| self.0.contains_key(name);
        match url.components().0 {
            Scheme::S3 => has("AWS_ACCESS_KEY_ID"),
            Scheme::Gcs => has("GOOGLE_APPLICATION_CREDENTIALS"),
            Scheme::Azure => {
                has("AZURE_STORAGE_ACCOUNT_KEY")
                    && !self.0.keys().any(|name| name.ends_with("CREDENTIAL_TYPE"))
            }
            Scheme::Folder => false,
        }
    }

    /// Returns the settings of one cloud.
    fn settings<Key: FromStr>(&self, prefix: &str) -> Result<Vec<(Key, &str)>, String> {
        let mut settings = Vec::new();
        for (name, value) in self.0.iter().filter(|(name, _)| name.starts_with(prefix)) {
            let Ok(key) = name.to_ascii_lowercase().parse::<Key>() else { continue };
            let has_lines = name == "GOOGLE_SERVICE_ACCOUNT_KEY" || name.ends_with("CERTIFICATE");
            if !has_lines && value.contains(char::is_control) {
                return Err(format!("{name} contains a line break or another control character"));
            }
            settings.push((key, value.as_str()));
        }
        Ok(settings)
    }

    /// Reads the certificates that S3's client trusts besides those of the system.
    fn authorities(&self) -> Result<Vec<Certificate>, String> {
        let Some(path) = self.0.get("AWS_CA_BUNDLE") else { return Ok(Vec::new()) };
        let pem =
            std::fs::read(path).map_err(|error| format!("cannot read AWS_CA_BUNDLE: {error}"))?;
        let certificates = Certificate::from_pem_bundle(&pem).ok().filter(|all| !all.is_empty());
        certificates.ok_or_else(|| "AWS_CA_BUNDLE must name a file of PEM certificates".to_owned())
    }

    /// Parses the first of these variables that is set.
    fn endpoint(&self, names: &[&str]) -> Result<Option<Endpoint<'_>>, String> {
        let Some((name, value)) = names.iter().find_map(|name| self.0.get_key_value(*name)) else {
            return Ok(None);
        };
        Endpoint::parse(value).map(Some).ok_or_else(|| {
            format!("{name} must look like https://HOST[:PORT][/PATH], without user or query")
        })
    }
}

/// The address of a server other than the cloud's own.
struct Endpoint<'a> {
    scheme: &'a str,
    /// Host, port and path, without a trailing slash.
    rest: &'a str,
    is_ip_address: bool,
}

impl<'a> Endpoint<'a> {
    fn parse(text: &'a str) -> Option<Self> {
        let (scheme, rest) = text.trim_end_matches('/').split_once("://")?;
        let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
        let host = match authority.rsplit_once(':') {
            Some((host, port)) if port.parse::<u16>().is_ok() && is_word(port, "") => host,
            _ => authority,
        };
        let in_brackets = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
        let is_ip_address = host.parse::<Ipv4Addr>().is_ok()
            || in_brackets.is_some_and(|host| host.parse::<Ipv6Addr>().is_ok());
        let last_label = host.trim_end_matches('.').rsplit('.').next()?;
        let is_name = is_word(host, ".-_") && !last_label.bytes().all(|b| b.is_ascii_digit());
        let is_valid = matches!(scheme, "http" | "https")
            && (is_ip_address || is_name)
            && is_word(path, "/.-_~");
        is_valid.then_some(Self { scheme, rest, is_ip_address })
    }

    fn url(&self) -> String {
        format!("{}://{}", self.scheme, self.rest)
    }
}

fn is_word(text: &str, others: &str) -> bool {
    text.chars().all(|char| char.is_ascii_alphanumeric() || others.contains(char))
}

/// Allows plain HTTP if the operator's endpoint asks for it.
fn options_for(endpoint: Option<&Endpoint<'_>>, options: ClientOptions) -> ClientOptions {
    options.with_allow_http(endpoint.is_some_and(|endpoint| endpoint.scheme == "http"))
}

/// Builds the client for a cloud URL, without a request. An error may quote a variable's value.
pub(super) fn build(
    url: &BucketUrl,
    variables: &Variables,
    options: ClientOptions,
) -> Result<Arc<dyn ObjectStore>, String> {
    match url.components() {
        (Scheme::S3, [bucket, ..]) => s3(bucket, variables, options),
        (Scheme::Gcs, [bucket, ..]) => gcs(bucket, variables, options),
        (Scheme::Azure, [container, ..]) => azure(container, variables, options),
        _ => Err("it names no cloud bucket".to_owned()),
    }
}

fn s3(
    bucket: &str,
    variables: &Variables,
    options: ClientOptions,
) -> Result<Arc<dyn ObjectStore>, String> {
    let endpoint = variables.endpoint(&S3_ENDPOINTS)?;
    let options =
        variables.authorities()?.into_iter().fold(options, ClientOptions::with_root_certificate);
    // Some S3-compatible servers lack bulk deletes.
    let mut builder = AmazonS3Builder::new()
        .with_client_options(options_for(endpoint.as_ref(), options))
        .with_disable_bulk_delete(true);
    if endpoint.is_none() {
        // Object Lock requires a checksum. Some S3-compatible servers refuse it, so an endpoint
        // gets one only after it has refused a put without.
        builder = builder.with_checksum_algorithm(Checksum::SHA256);
    }
    for (key, value) in variables.settings::<AmazonS3ConfigKey>("AWS_")? {
        builder = builder.with_config(key, value);
    }
    if builder.get_config_value(&AmazonS3ConfigKey::Region).is_some_and(|r| !is_word(&r, "-_.")) {
        return Err("AWS_REGION must look like eu-central-1".to_owned());
    }
    if let Some(endpoint) = endpoint {
        let style = builder.get_config_value(&AmazonS3ConfigKey::VirtualHostedStyleRequest);
        let style = style.unwrap_or_default().to_ascii_lowercase();
        let address = match style.as_str() {
            "1" | "true" | "on" | "yes" | "y" if endpoint.is_ip_address => {
                return Err("AWS_VIRTUAL_HOSTED_STYLE_REQUEST needs a host name as endpoint".into());
            }
            // `object_store` would leave the bucket out of the request.
            "1" | "true" | "on" | "yes" | "y" => {
                format!("{}://{bucket}.{}", endpoint.scheme, endpoint.rest)
            }
            _ => endpoint.url(),
        };
        builder = builder.with_config(AmazonS3ConfigKey::S3Endpoint, address);
    }
    finish(
        builder.with_bucket_name(bucket).with_retry(RETRY).with_http_connector(Connector).build(),
    )
}

fn gcs(
    bucket: &str,
    variables: &Variables,
    options: ClientOptions,
) -> Result<Arc<dyn ObjectStore>, String> {
    let endpoint = variables.endpoint(&["GOOGLE_BASE_URL"])?;
    // A bulk delete goes to another API, whose answers have no codes.
    let mut builder = GoogleCloudStorageBuilder::new()
        .with_client_options(options_for(endpoint.as_ref(), options))
        .with_disable_bulk_delete(true);
    for (key, value) in variables.settings::<GoogleConfigKey>("GOOGLE_")? {
        builder = builder.with_config(key, value);
    }
    if let Some(endpoint) = endpoint {
        builder = builder.with_config(GoogleConfigKey::BaseUrl, endpoint.url());
    }
    finish(
        builder.with_bucket_name(bucket).with_retry(RETRY).with_http_connector(Connector).build(),
    )
}

fn azure(
    container: &str,
    variables: &Variables,
    options: ClientOptions,
) -> Result<Arc<dyn ObjectStore>, String> {
    let endpoint = variables.endpoint(&["AZURE_STORAGE_ENDPOINT", "AZURE_ENDPOINT"])?;
    let mut builder =
        MicrosoftAzureBuilder::new().with_client_options(options_for(endpoint.as_ref(), options));
    for (key, value) in variables.settings::<AzureConfigKey>("AZURE_")? {
        builder = builder.with_config(key, value);
    }
    if !builder.get_config_value(&AzureConfigKey::AccountName).is_some_and(|a| is_word(&a, "-")) {
        return Err("set AZURE_STORAGE_ACCOUNT_NAME to the storage account's name".to_owned());
    }
    if let Some(endpoint) = endpoint {
        builder = builder.with_endpoint(endpoint.url());
    }
    finish(
        builder
            .with_container_name(container)
            .with_retry(RETRY)
            .with_http_connector(Connector)
            .build(),
    )
}

fn finish(built: object_store::Result<impl ObjectStore>) -> Result<Arc<dyn ObjectStore>, String> {
    let message = match built {
        Ok(store) => return Ok(Arc::new(store)),
        Err(object_store::Error::Generic { source, .. }) => source.to_string(),
        Err(error) => error.to_string(),
    };
    // After these words, serde quotes a part of a key file.
    let cause = message.split(": invalid type").next().unwrap_or_default();
    Err(format!("{cause}; check the cloud's environment variables"))
}
