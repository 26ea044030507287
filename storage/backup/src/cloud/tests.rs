//! Tests the three clouds against a mock server on the loopback interface.
//!
//! Every test gives static credentials and the mock's address, and none reads the process's
//! environment. The mock is also the client's proxy, so no host name is ever resolved.

use std::collections::VecDeque;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use futures_util::stream;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

use super::*;

const SECRET: &str = "c2VjcmV0LXNlY3JldA==";
const MODIFIED: &str = "Sat, 26 Dec 2026 01:30:00 GMT";

/// In place of a status: the mock never answers.
const SILENT: u16 = 0;
/// Likewise: it sends a part of the body, and then nothing.
const STALLED: u16 = 1;
/// Likewise: it answers 200, but later than the client repeats the request.
const SLOW: u16 = 2;

/// A request as the mock received it.
struct Seen {
    /// Method, path and query.
    line: String,
    headers: HeaderMap,
    body: Bytes,
}

impl Seen {
    fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().unwrap())
    }
}

#[derive(Default)]
struct Script {
    answers: VecDeque<(u16, String)>,
    seen: Vec<Seen>,
}

/// A server that records requests and gives prepared answers, or else an empty 200.
struct Mock {
    port: u16,
    script: Arc<Mutex<Script>>,
    server: JoinHandle<()>,
}

async fn serve(State(script): State<Arc<Mutex<Script>>>, request: Request) -> Response {
    let (parts, body) = request.into_parts();
    let body = axum::body::to_bytes(body, usize::MAX).await.unwrap();
    let line = format!("{} {}", parts.method, parts.uri.path_and_query().unwrap());
    script.lock().seen.push(Seen { line, headers: parts.headers, body });
    let (status, body) = script.lock().answers.pop_front().unwrap_or((200, String::new()));
    let length = body.len().to_string();
    let headers = [
        ("etag", "\"1\""),
        ("last-modified", MODIFIED),
        ("content-length", length.as_str()),
        ("content-type", "multipart/mixed; boundary=part"),
    ];
    match status {
        SILENT => std::future::pending().await,
        STALLED => {
            let start = stream::iter([Ok::<_, std::io::Error>(body[..1].to_owned())]);
            (headers, Body::from_stream(start.chain(stream::pending()))).into_response()
        }
        SLOW => {
            tokio::time::sleep(SILENCE_MAX + Duration::from_secs(1)).await;
            (headers, body).into_response()
        }
        _ => (StatusCode::from_u16(status).unwrap(), headers, body).into_response(),
    }
}

impl Mock {
    async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (port, script) = (listener.local_addr().unwrap().port(), Arc::default());
        let router = axum::Router::new().fallback(serve).with_state(Arc::clone(&script));
        let server = tokio::spawn(async move { axum::serve(listener, router).await.unwrap() });
        Self { port, script, server }
    }

    /// Opens `url` with static credentials for all clouds. `more` adds or replaces variables.
    fn try_open(&self, url: &str, more: &[(&str, &str)]) -> Result<Arc<dyn Bucket>, Error> {
        let address = format!("http://127.0.0.1:{}/", self.port);
        let variables = [
            ("AWS_ENDPOINT_URL", address.as_str()),
            ("AWS_ACCESS_KEY_ID", "key-id\n"),
            ("AWS_SECRET_ACCESS_KEY", SECRET),
            ("AWS_REGION", "eu-north-1"),
            ("GOOGLE_BASE_URL", address.as_str()),
            ("GOOGLE_BEARER_TOKEN", SECRET),
            ("AZURE_STORAGE_ENDPOINT", address.as_str()),
            ("AZURE_STORAGE_ACCOUNT", "account"),
            ("AZURE_STORAGE_KEY", SECRET),
        ];
        let all = variables.iter().chain(more).map(|(n, v)| ((*n).to_owned(), (*v).to_owned()));
        let mut clouds = Clouds::new(all);
        clouds.options = clouds.options.with_proxy_url(&address).with_no_system_certificates(true);
        clouds.open(&BucketUrl::parse(url).unwrap())
    }

    fn open(&self, url: &str) -> Arc<dyn Bucket> {
        self.try_open(url, &[]).unwrap()
    }

    fn answer(&self, status: u16, body: &str) {
        self.script.lock().answers.push_back((status, body.to_owned()));
    }

    fn refuse(&self, status: u16, code: &str) {
        let rest = format!("<Message>No, {SECRET}.\nId</Message><Token>other</Token>");
        self.answer(status, &format!("<Error><Code>{code}</Code>{rest}</Error>"));
    }

    /// Answers a batch of one Azure delete.
    fn answer_batch(&self, status: &str) {
        let part = format!("Content-ID: 0\r\n\r\nHTTP/1.1 {status}\r\nx-ms-version: 1\r\n\r\n");
        self.answer(202, &format!("--part\r\n{part}--part--\r\n"));
    }

    fn take(&self) -> Vec<Seen> {
        std::mem::take(&mut self.script.lock().seen)
    }
}

impl Drop for Mock {
    fn drop(&mut self) {
        self.server.abort();
    }
}

/// Puts, gets, measures and deletes `a/b`, lists `a`, and returns the five requests.
async fn exercise(mock: &Mock, bucket: &dyn Bucket, listing: &str) -> Vec<Seen> {
    bucket.put("a/b", Bytes::from_static(b"data")).await.unwrap();
    mock.answer(200, "data");
    assert_eq!(bucket.get("a/b", 4).await.unwrap(), "data");
    mock.answer(200, "data");
    assert_eq!(bucket.size("a/b").await, Ok(Some(4)));
    mock.answer_batch("202 Accepted");
    bucket.delete("a/b").await.unwrap();
    mock.answer(200, listing);
    let expected = Listing { folders: vec!["c".into()], objects: vec![("b".into(), 4)] };
    assert_eq!(bucket.list("a").await, Ok(expected));
    let seen = mock.take();
    assert_eq!(seen.len(), 5);
    assert_eq!(seen[0].body, "data");
    seen
}

/// Returns a listing of S3 and GCS, with a console's marker of the folder itself.
fn s3_listing() -> String {
    let time = "<LastModified>2026-12-26T01:30:00Z</LastModified>";
    format!(
        "<ListBucketResult><Contents><Key>p/a/</Key><Size>0</Size>{time}</Contents>\
         <Contents><Key>p/a/b</Key><Size>4</Size>{time}</Contents>\
         <CommonPrefixes><Prefix>p/a/c/</Prefix></CommonPrefixes></ListBucketResult>"
    )
}

fn expect_lines(seen: &[Seen], object: &str, delete: &str, list: &str) {
    for (request, method) in seen.iter().zip(["PUT", "GET", "HEAD"]) {
        assert_eq!(request.line, format!("{method} {object}"));
    }
    assert_eq!(seen[3].line, delete);
    let line = &seen[4].line;
    let has_query = line.contains("prefix=p%2Fa%2F") && line.contains("delimiter=%2F");
    assert!(line.starts_with(list) && has_query, "{line}");
}

#[tokio::test]
async fn s3_has_the_bucket_in_the_path() {
    let mock = Mock::start().await;
    let seen = exercise(&mock, &*mock.open("s3://bk/p"), &s3_listing()).await;
    expect_lines(&seen, "/bk/p/a/b", "DELETE /bk/p/a/b", "GET /bk?");
    for request in &seen {
        let signed = request.header("authorization");
        assert!(signed.starts_with("AWS4-HMAC-SHA256 Credential=key-id/"), "{signed}");
        assert!(signed.contains("/eu-north-1/s3/aws4_request"), "{signed}");
    }
}

#[tokio::test]
async fn s3_has_the_bucket_in_the_host_name() {
    let mock = Mock::start().await;
    let endpoint = format!("http://localhost:{}", mock.port);
    let more = [("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", "true"), ("AWS_ENDPOINT_URL", &endpoint)];
    let seen = exercise(&mock, &*mock.try_open("s3://bk/p", &more).unwrap(), &s3_listing()).await;
    expect_lines(&seen, "/p/a/b", "DELETE /p/a/b", "GET /?");
    for request in &seen {
        assert_eq!(request.header("host"), format!("bk.localhost:{}", mock.port));
        assert!(request.header("authorization").starts_with("AWS4-HMAC-SHA256 "));
    }
}

#[tokio::test]
async fn gcs_gets_the_bearer_token() {
    let mock = Mock::start().await;
    let seen = exercise(&mock, &*mock.open("gs://bk/p"), &s3_listing()).await;
    expect_lines(&seen, "/bk/p%2Fa%2Fb", "DELETE /bk/p%2Fa%2Fb", "GET /bk?");
    for request in &seen {
        assert_eq!(request.header("authorization"), format!("Bearer {SECRET}"));
    }
}

#[tokio::test]
async fn azure_gets_block_blobs_under_a_shared_key() {
    let mock = Mock::start().await;
    let listing = format!(
        "<EnumerationResults><Blobs><Blob><Name>p/a/b</Name><Properties>\
         <Last-Modified>{MODIFIED}</Last-Modified><Content-Length>4</Content-Length>\
         <Content-Type>text/plain</Content-Type></Properties></Blob>\
         <BlobPrefix><Name>p/a/c/</Name></BlobPrefix></Blobs></EnumerationResults>"
    );
    let bucket = mock.open("az://bk/p");
    let seen = exercise(&mock, &*bucket, &listing).await;
    expect_lines(&seen, "/bk/p/a/b", "POST /bk?restype=container&comp=batch", "GET /bk?");
    assert_eq!(seen[0].header("x-ms-blob-type"), "BlockBlob");
    assert!(String::from_utf8_lossy(&seen[3].body).contains("DELETE /bk/p/a/b"));
    for request in &seen {
        assert!(request.header("authorization").starts_with("SharedKey account:"));
    }

    mock.answer_batch("404 The specified blob does not exist.");
    assert_eq!(bucket.delete("a").await, Ok(()));
    for refusal in ["403 Forbidden", "404 The specified container does not exist."] {
        mock.answer_batch(refusal);
        assert!(matches!(bucket.delete("a").await, Err(Error::Denied { .. })), "{refusal}");
    }
}

#[tokio::test]
async fn a_full_file_is_one_put_and_is_retried() {
    let mock = Mock::start().await;
    mock.refuse(503, "SlowDown");
    mock.open("s3://bk").put("a", vec![7_u8; 16 << 20].into()).await.unwrap();
    let seen: Vec<_> = mock.take().into_iter().map(|seen| (seen.line, seen.body.len())).collect();
    assert_eq!(seen, vec![("PUT /bk/a".to_owned(), 16 << 20); 2]);
}

#[tokio::test]
async fn an_endpoint_gets_checksums_once_it_needs_them() {
    let mock = Mock::start().await;
    let bucket = mock.open("s3://bk");
    let checksums = || -> Vec<bool> {
        mock.take().iter().map(|seen| !seen.header("x-amz-checksum-sha256").is_empty()).collect()
    };
    mock.refuse(400, "InvalidArgument");
    mock.refuse(400, "NotImplemented");
    mock.refuse(404, "NoSuchKey");
    let message = bucket.put("a", Bytes::new()).await.unwrap_err().to_string();
    assert!(message.contains("InvalidArgument"), "{message}");
    bucket.put("a", Bytes::new()).await.unwrap();
    assert_eq!(checksums(), [false, true, false, false], "the third is a get");

    // The answer of a bucket with Object Lock.
    mock.refuse(400, "InvalidRequest");
    bucket.put("a", Bytes::new()).await.unwrap();
    bucket.put("b", Bytes::new()).await.unwrap();
    assert_eq!(checksums(), [false, true, true]);
}

#[tokio::test]
async fn a_write_once_bucket_may_refuse_the_repetition_of_a_stored_put() {
    let mock = Mock::start().await;
    for (url, status, code) in
        [("gs://bk", 403, "AccessDenied"), ("az://bk", 409, "BlobImmutableDueToPolicy")]
    {
        for (read, stored, is_accepted) in
            [(200, "data", true), (200, "date", false), (403, "", false)]
        {
            mock.refuse(500, "InternalError");
            mock.refuse(status, code);
            mock.answer(read, stored);
            match mock.open(url).put("a", Bytes::from_static(b"data")).await {
                Ok(()) => assert!(is_accepted, "{url} has {stored:?}"),
                Err(Error::Denied { why, .. }) => {
                    assert!(!is_accepted && why.contains(code), "{why}")
                }
                Err(error) => panic!("{error}"),
            }
        }
    }
}

#[tokio::test]
async fn a_conflict_is_judged_by_its_code() {
    let mock = Mock::start().await;
    let (azure, s3) = (mock.open("az://bk"), mock.open("s3://bk"));
    let is_denied = |error: &Error, cause: &str| {
        matches!(error, Error::Denied { .. }) && error.to_string().contains(cause)
    };
    for (bucket, status, code) in [(&azure, 409, "BlobArchived"), (&s3, 403, "InvalidObjectState")]
    {
        mock.refuse(status, code);
        let error = bucket.get("a", 9).await.unwrap_err();
        assert!(is_denied(&error, "bring it back"), "{error}");
    }
    mock.answer_batch("409 The blob is immutable due to a policy.");
    let error = azure.delete("a").await.unwrap_err();
    assert!(is_denied(&error, "HTTP 409: The blob is immutable"), "{error}");
    mock.refuse(409, "OperationAborted");
    assert!(matches!(s3.put("a", Bytes::new()).await, Err(Error::Unavailable { .. })));
}

#[test]
fn a_lack_of_credentials_says_that_a_profile_is_ignored() {
    let has_hint = |object: &str, names: &[&str]| {
        let variables = Variables::new(names.iter().map(|it| ((*it).to_owned(), "x".to_owned())));
        let source = "PUT /latest/api/token - status code: 404".into();
        let error = object_store::Error::Generic { store: "S3", source };
        classify(object.to_owned(), &error, &variables).to_string().contains("AWS_PROFILE")
    };
    assert!(has_hint("s3://bk/a", &["AWS_PROFILE"]));
    assert!(!has_hint("s3://bk/a", &["AWS_PROFILE", "AWS_ACCESS_KEY_ID"]));
    assert!(!has_hint("gs://bk/a", &["AWS_PROFILE"]));
}

#[tokio::test]
async fn only_the_store_can_say_that_an_object_is_missing() {
    let mock = Mock::start().await;
    let is_outage = |error: Option<Error>| matches!(error, Some(Error::Unavailable { .. }));
    for url in ["s3://bk", "gs://bk", "az://bk"] {
        let bucket = mock.open(url);
        (0..6).for_each(|_| mock.answer(404, "404 page not found"));
        assert!(is_outage(bucket.get("a", 9).await.err()), "{url}");
        assert!(is_outage(bucket.size("a").await.err()), "{url}");
        assert!(is_outage(bucket.put("a", Bytes::new()).await.err()), "{url}");
        assert!(is_outage(bucket.list("a").await.err()), "{url}");
        assert!(is_outage(bucket.delete("a").await.err()), "{url}");
        mock.answer(200, "<html><body>Back soon</body></html>");
        assert!(is_outage(bucket.list("a").await.err()), "{url}");
        mock.answer(404, "");
        mock.answer(200, "data");
        assert_eq!(bucket.size("a").await, Ok(Some(4)));
    }
}

#[tokio::test]
async fn a_silent_request_is_repeated_and_a_slow_one_still_counts() {
    let read = async |statuses: [u16; 2]| {
        let mock = Mock::start().await;
        statuses.into_iter().for_each(|status| mock.answer(status, "data"));
        assert_eq!(mock.open("s3://bk").get("a", 4).await.unwrap(), "data");
        assert_eq!(mock.take().len(), 2);
    };
    let write = async {
        let mock = Mock::start().await;
        let (bucket, file) = (mock.open("s3://bk"), Bytes::from(vec![7_u8; 4 << 20]));
        bucket.put("a", file.clone()).await.unwrap();
        mock.answer(SILENT, "");
        bucket.put("b", file).await.unwrap();
        assert_eq!(mock.take().len(), 3);
    };
    let all = async {
        tokio::join!(read([SILENT, 200]), read([STALLED, 200]), read([SLOW, SILENT]), write)
    };
    tokio::time::timeout(CALL_TIMEOUT - SILENCE_MAX, all).await.unwrap();
}

#[tokio::test]
async fn a_listing_leaves_out_names_that_are_no_paths() {
    let mock = Mock::start().await;
    let object = |key: &str| {
        let time = "<LastModified>2026-12-26T01:30:00Z</LastModified>";
        format!("<Contents><Key>p/a/{key}</Key><Size>1</Size>{time}</Contents>")
    };
    let objects = ["..", "x&#xA;", "x&#13;", "x\ty", "it&#39;s"].map(object).concat();
    let strays = format!("{objects}<CommonPrefixes><Prefix>p/a//</Prefix></CommonPrefixes>");
    mock.answer(200, &s3_listing().replace("<CommonPrefixes>", &(strays + "<CommonPrefixes>")));
    let objects = vec![("b".into(), 4), ("it's".into(), 1)];
    let expected = Listing { folders: vec!["c".into()], objects };
    assert_eq!(mock.open("s3://bk/p").list("a").await, Ok(expected));

    let folders = ["", "c"].map(|it| format!("<BlobPrefix><Name>a/{it}/</Name></BlobPrefix>"));
    let blobs = format!("<Blobs>{}</Blobs>", folders.concat());
    mock.answer(200, &format!("<EnumerationResults>{blobs}</EnumerationResults>"));
    assert_eq!(mock.open("az://bk").list("a").await.unwrap().folders, ["c"]);
}

#[tokio::test]
async fn a_missing_bucket_is_not_a_missing_object() {
    let mock = Mock::start().await;
    for (url, no_object, no_bucket) in [
        ("s3://bk", "NoSuchKey", "NoSuchBucket"),
        ("gs://bk", "NoSuchKey", "NoSuchBucket"),
        ("az://bk", "BlobNotFound", "ContainerNotFound"),
    ] {
        let (bucket, object) = (mock.open(url), format!("{url}/a"));
        mock.refuse(404, no_object);
        assert_eq!(bucket.get("a", 9).await, Err(Error::Missing { object: object.clone() }));
        (0..2).for_each(|_| mock.refuse(404, no_object));
        assert_eq!(bucket.size("a").await, Ok(None));

        let denied = Some(Error::Denied { object, why: errors::NO_BUCKET.to_owned() });
        // A refused put is followed by a get.
        (0..5).for_each(|_| mock.refuse(404, no_bucket));
        assert_eq!(bucket.get("a", 9).await.err(), denied);
        assert_eq!(bucket.put("a", Bytes::new()).await.err(), denied);
        assert_eq!(bucket.list("a").await.err(), denied);
        assert_eq!(bucket.delete("a").await.err(), denied);
    }
}

#[tokio::test]
async fn causes_are_short_and_hold_no_secret() {
    let mock = Mock::start().await;
    let (bucket, object) = (mock.open("s3://bk"), "s3://bk/a".to_owned());
    mock.refuse(403, "AccessDenied");
    let why = "HTTP 403: AccessDenied: No, $AWS_SECRET_ACCESS_KEY.".to_owned();
    assert_eq!(bucket.list("a").await, Err(Error::Denied { object, why }));
    for code in ["RequestTimeout", "Throttling", "IDPCommunicationError"] {
        mock.refuse(400, code);
        assert!(matches!(bucket.put("a", Bytes::new()).await, Err(Error::Unavailable { .. })));
    }
    mock.answer(301, "");
    assert!(bucket.get("a", 9).await.unwrap_err().to_string().contains("set AWS_REGION"));
    mock.answer(200, "too long");
    assert!(matches!(bucket.get("a", 7).await, Err(Error::Damaged { .. })));
    assert!(matches!(bucket.get("../a", 7).await, Err(Error::Invalid(_))));
}

#[test]
fn failures_without_an_answer_from_the_bucket_may_pass() {
    for (text, cause) in [
        ("Connection refused", "Connection refused"),
        ("PUT /latest/api/token - status code: 404 Not Found", "no credentials"),
    ] {
        let error = object_store::Error::Generic { store: "S3", source: text.into() };
        let error = classify("a".to_owned(), &error, &Variables::new([]));
        let is_right = matches!(&error, Error::Unavailable { why, .. } if why.starts_with(cause));
        assert!(is_right, "{error}");
    }
}

#[tokio::test]
async fn a_malformed_variable_is_named_without_its_value() {
    let mock = Mock::start().await;
    for (url, name, value) in [
        ("s3://bk", "AWS_ENDPOINT_URL", "127.0.0.1:9000"),
        ("s3://bk", "AWS_ENDPOINT_URL", "http://id:hidden@127.0.0.1"),
        ("s3://bk", "AWS_ENDPOINT_URL", "http://127.0.0.1:99999"),
        ("s3://bk", "AWS_SESSION_TOKEN", "hidden\nmore"),
        ("s3://bk", "AWS_REGION", "eu north"),
        ("s3://bk", "AWS_CA_BUNDLE", "/dev/null"),
        ("s3://bk", "AWS_CA_BUNDLE", "/dev/null/hidden"),
        ("s3://bk", "AWS_VIRTUAL_HOSTED_STYLE_REQUEST", "true"),
        ("az://bk", "AZURE_STORAGE_ENDPOINT", "http://127.0.0.1/?sig=hidden"),
        ("az://bk", "AZURE_STORAGE_ACCOUNT", "my account"),
    ] {
        let message = mock.try_open(url, &[(name, value)]).err().unwrap().to_string();
        assert!(message.contains(name) && !message.contains("hidden"), "{message}");
    }
    assert!(mock.take().is_empty());
}
