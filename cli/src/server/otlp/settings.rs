//! Reads the exporter's settings from OpenTelemetry's variables. As its specification asks, a
//! wrong number or choice gives way to the default. A wrong endpoint, header or CA is an error,
//! which never quotes the first two: they may hold a secret.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_proto::credentials::provider;
use coracle_server_base::spans::Sampler;
use hyper::Uri;
use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use percent_encoding::percent_decode_str;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio_rustls::TlsConnector;

/// OpenTelemetry's default timeout of an export.
const TIMEOUT_MS: u64 = 10_000;
/// The values of `OTEL_TRACES_EXPORTER` that ask for something other than this exporter.
const OTHER_EXPORTERS: [&str; 6] =
    ["none", "zipkin", "jaeger", "console", "logging", "otlp/stdout"];
const GRPC_PATH: &str = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";

/// Returns a variable, unless it is unset or empty.
pub(in crate::server) type Variables<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Where and how spans are exported.
pub(super) struct Settings {
    pub(super) sampler: Sampler,
    pub(super) is_grpc: bool,
    /// The `host:port` to connect to.
    pub(super) address: String,
    /// The host, with the port if the endpoint names one.
    pub(super) authority: String,
    /// The request's target: a path for HTTP/1.1, a whole URL for gRPC.
    pub(super) target: Uri,
    pub(super) tls: Option<(TlsConnector, ServerName<'static>)>,
    pub(super) headers: HeaderMap,
    pub(super) timeout: Duration,
    /// The attributes that describe this process.
    pub(super) resource: BTreeMap<String, String>,
    /// For each variable that was ignored, what it should be.
    pub(super) ignored: Vec<&'static str>,
}

impl Settings {
    pub(super) fn read(variable: Variables<'_>) -> Result<Settings, String> {
        let of_traces = |name: &str| variable(&format!("OTEL_EXPORTER_OTLP_TRACES_{name}"));
        let otlp = |name: &str| {
            of_traces(name).or_else(|| variable(&format!("OTEL_EXPORTER_OTLP_{name}")))
        };
        let mut ignored = Vec::new();
        check_exporters(variable, &mut ignored)?;
        let is_grpc = match otlp("PROTOCOL").map(|name| name.to_ascii_lowercase()).as_deref() {
            None | Some("http/protobuf") => false,
            Some("grpc") => true,
            _ => {
                ignored.push("set OTEL_EXPORTER_OTLP_PROTOCOL to http/protobuf or grpc");
                false
            }
        };
        let bad_url = || "give the endpoint as a URL such as http://collector:4318".to_owned();
        let url: Uri = otlp("ENDPOINT").and_then(|url| url.parse().ok()).ok_or_else(bad_url)?;
        let (scheme, port) = match url.scheme_str() {
            Some("http") => ("http", 80),
            Some("https") => ("https", 443),
            _ => return Err(bad_url()),
        };
        let authority = url.authority().filter(|it| !it.as_str().contains('@'));
        let authority = authority.ok_or_else(bad_url)?;
        let target = match (is_grpc, of_traces("ENDPOINT")) {
            (true, _) => format!("{scheme}://{authority}{GRPC_PATH}"),
            (false, Some(_)) => url.path_and_query().map_or("/", |it| it.as_str()).to_owned(),
            (false, None) => format!("{}/v1/traces", url.path().trim_end_matches('/')),
        };
        let tls = (scheme == "https").then(|| tls(authority.host(), otlp("CERTIFICATE"), is_grpc));
        let timeout = match otlp("TIMEOUT").map_or(Ok(TIMEOUT_MS), |text| text.parse::<u64>()) {
            Ok(0) => Duration::MAX,
            Ok(timeout_ms) => Duration::from_millis(timeout_ms),
            Err(_) => {
                ignored.push("give OTEL_EXPORTER_OTLP_TIMEOUT in milliseconds");
                Duration::from_millis(TIMEOUT_MS)
            }
        };
        let headers = headers(otlp("HEADERS"));
        Ok(Settings {
            sampler: sampler(variable, &mut ignored),
            is_grpc,
            address: format!("{}:{}", authority.host(), authority.port_u16().unwrap_or(port)),
            authority: authority.to_string(),
            target: target.parse().map_err(|_| bad_url())?,
            tls: tls.transpose()?,
            headers: headers.ok_or("give OTEL_EXPORTER_OTLP_HEADERS as NAME=VALUE,NAME=VALUE")?,
            timeout,
            resource: resource(variable, &mut ignored),
            ignored,
        })
    }
}

/// Fails if spans are meant for another exporter only.
fn check_exporters(variable: Variables<'_>, ignored: &mut Vec<&'static str>) -> Result<(), String> {
    const REMEDY: &str = "set OTEL_TRACES_EXPORTER to otlp or none";
    let Some(names) = variable("OTEL_TRACES_EXPORTER") else { return Ok(()) };
    let has = |wanted: &str| names.split(',').any(|name| name.trim().eq_ignore_ascii_case(wanted));
    if !has("otlp") {
        if OTHER_EXPORTERS.into_iter().any(has) {
            return Err(REMEDY.to_owned());
        }
        ignored.push(REMEDY);
    }
    Ok(())
}

fn sampler(variable: Variables<'_>, ignored: &mut Vec<&'static str>) -> Sampler {
    let name = variable("OTEL_TRACES_SAMPLER").map(|name| name.to_ascii_lowercase());
    let name = name.as_deref().unwrap_or("parentbased_always_off");
    let root = name.strip_prefix("parentbased_");
    let ratio = match root.unwrap_or(name) {
        "always_off" => 0.0,
        "always_on" => 1.0,
        "traceidratio" => variable("OTEL_TRACES_SAMPLER_ARG")
            .map_or(Some(1.0), |text| text.parse::<f64>().ok())
            .filter(|ratio| (0.0..=1.0).contains(ratio))
            .unwrap_or_else(|| {
                ignored.push("set OTEL_TRACES_SAMPLER_ARG to a number from 0 to 1");
                1.0
            }),
        _ => {
            ignored.push("set OTEL_TRACES_SAMPLER to a sampler of docs/tracing.md");
            return Sampler { follows_parent: true, ratio: 0.0 };
        }
    };
    Sampler { follows_parent: root.is_some(), ratio }
}

fn resource(variable: Variables<'_>, ignored: &mut Vec<&'static str>) -> BTreeMap<String, String> {
    let version = env!("CARGO_PKG_VERSION");
    let defaults = [
        ("service.name", "coracle"),
        ("service.version", version),
        ("telemetry.sdk.name", "coracle"),
        ("telemetry.sdk.language", "rust"),
        ("telemetry.sdk.version", version),
    ];
    let mut resource = BTreeMap::from(defaults.map(|(name, it)| (name.to_owned(), it.to_owned())));
    match pairs(variable("OTEL_RESOURCE_ATTRIBUTES")) {
        Some(given) => resource.extend(given),
        None => ignored.push("give OTEL_RESOURCE_ATTRIBUTES as NAME=VALUE,NAME=VALUE"),
    }
    resource.extend(variable("OTEL_SERVICE_NAME").map(|it| ("service.name".to_owned(), it)));
    resource
}

/// Trusts the CAs in the file `ca`, or else those of the system.
fn tls(
    host: &str,
    ca: Option<String>,
    is_grpc: bool,
) -> Result<(TlsConnector, ServerName<'static>), String> {
    let certificates = match ca {
        Some(path) => CertificateDer::pem_file_iter(&path)
            .and_then(|certificates| certificates.collect::<Result<Vec<_>, _>>())
            .map_err(|error| format!("cannot read the collector's CA {path}: {error}"))?,
        None => rustls_native_certs::load_native_certs().certs,
    };
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates);
    if roots.is_empty() {
        return Err(
            "no CA is trusted: name a PEM file in OTEL_EXPORTER_OTLP_CERTIFICATE".to_owned()
        );
    }
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .expect("aws-lc supports the default TLS versions")
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.alpn_protocols = vec![if is_grpc { b"h2".to_vec() } else { b"http/1.1".to_vec() }];
    let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned());
    let name = name.map_err(|_| "the endpoint's host is invalid")?;
    Ok((TlsConnector::from(Arc::new(config)), name))
}

fn headers(list: Option<String>) -> Option<HeaderMap> {
    let mut headers = HeaderMap::new();
    for (name, value) in pairs(list)? {
        let name = HeaderName::from_bytes(name.as_bytes()).ok()?;
        headers.insert(name, HeaderValue::from_str(&value).ok()?);
    }
    Some(headers)
}

/// Parses `NAME=VALUE,NAME=VALUE`, whose values are percent-encoded.
fn pairs(list: Option<String>) -> Option<Vec<(String, String)>> {
    let mut pairs = Vec::new();
    for pair in list.as_deref().unwrap_or("").split(',').filter(|pair| !pair.trim().is_empty()) {
        let (name, value) = pair.split_once('=')?;
        let value = percent_decode_str(value.trim()).decode_utf8().ok()?;
        pairs.push((name.trim().to_owned(), value.into_owned()));
    }
    Some(pairs)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(set: &[(&str, &str)]) -> Result<Settings, String> {
        let endpoint = [("EXPORTER_OTLP_ENDPOINT", "http://collector:4318/base/")];
        Settings::read(&|name: &str| {
            let found = set.iter().chain(&endpoint).find(|it| name == format!("OTEL_{}", it.0));
            found.map(|it| it.1.to_owned())
        })
    }

    #[test]
    fn variables_follow_the_conventions() {
        let plain = read(&[]).unwrap();
        assert_eq!((&*plain.address, plain.target.path()), ("collector:4318", "/base/v1/traces"));
        assert_eq!(plain.sampler, Sampler { follows_parent: true, ratio: 0.0 });
        let set = read(&[
            ("EXPORTER_OTLP_TRACES_ENDPOINT", "http://other/in"),
            ("EXPORTER_OTLP_HEADERS", "Authorization = Basic%20YQ==,"),
            ("TRACES_SAMPLER", "traceidratio"),
            ("TRACES_SAMPLER_ARG", "0.25"),
            ("RESOURCE_ATTRIBUTES", "service.name=a"),
            ("SERVICE_NAME", "b"),
        ]);
        let set = set.unwrap();
        assert_eq!((&*set.address, set.target.path()), ("other:80", "/in"));
        assert_eq!(set.headers["authorization"], "Basic YQ==");
        assert_eq!(set.resource["service.name"], "b");
        assert_eq!(set.sampler, Sampler { follows_parent: false, ratio: 0.25 });
        assert_eq!(read(&[("EXPORTER_OTLP_PROTOCOL", "grpc")]).unwrap().target.path(), GRPC_PATH);
    }

    #[test]
    fn a_wrong_number_or_choice_gives_way_to_the_default() {
        let chosen = |it: Settings| (it.is_grpc, it.timeout, it.sampler, it.resource);
        let ratio = ("TRACES_SAMPLER", "traceidratio");
        for (wrong, others) in [
            (("EXPORTER_OTLP_TIMEOUT", "10s"), vec![]),
            (("EXPORTER_OTLP_PROTOCOL", "http/json"), vec![]),
            (("TRACES_EXPORTER", "otpl"), vec![]),
            (("TRACES_SAMPLER", "xray"), vec![]),
            (("TRACES_SAMPLER_ARG", "10%"), vec![ratio]),
            (("RESOURCE_ATTRIBUTES", "team=shop,canary"), vec![]),
        ] {
            let settings = read(&[vec![wrong], others.clone()].concat()).unwrap();
            assert!(matches!(settings.ignored[..], [why] if why.contains(wrong.0)), "{wrong:?}");
            assert_eq!(chosen(settings), chosen(read(&others).unwrap()), "{wrong:?}");
        }
        let odd = [("EXPORTER_OTLP_TIMEOUT", "0"), ("EXPORTER_OTLP_PROTOCOL", "GRPC")];
        let odd = read(&odd).unwrap();
        assert_eq!((odd.timeout, odd.is_grpc, odd.ignored.len()), (Duration::MAX, true, 0));
    }

    #[test]
    fn a_wrong_variable_is_refused_without_its_secret() {
        for wrong in [
            ("EXPORTER_OTLP_ENDPOINT", "http://user:secret@collector"),
            ("EXPORTER_OTLP_ENDPOINT", "collector:4317"),
            ("EXPORTER_OTLP_HEADERS", "secret"),
            ("TRACES_EXPORTER", "zipkin"),
        ] {
            assert!(read(&[wrong]).is_err_and(|why| !why.contains("secret")), "{wrong:?}");
        }
    }
}
