//! An object store backed by Amazon S3 or a compatible service.

mod errors;

use std::{
    env,
    fs::File,
    io::{self, ErrorKind, Read, Write},
    net::SocketAddr,
    os::unix::fs::FileExt,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use bytes::{Buf, Bytes};
use futures_util::{StreamExt, TryStreamExt, stream};
use object_store::{
    ClientConfigKey, ClientOptions, Error, MultipartId, ObjectStore, ObjectStoreExt, PutPayload, RetryConfig,
    aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, Checksum},
    client::{DnsFuture, DnsResolver},
    multipart::MultipartStore,
    path::Path,
};
use parking_lot::Mutex;
use pontoon_resp::connect::{DIALER, LOOKUP_TIMEOUT};
use reqwest::header::{HeaderMap, HeaderName, HeaderValue};
use tokio::runtime::{Builder, Runtime};

use self::errors::{Fault, advised, advised_for_delete};
use super::{Store, credentials};

/// Larger objects are sent and read in parts of this size.
const PART_BYTES: u64 = 16 << 20;
/// S3's limit on parts per upload. Objects over 156 GiB need larger parts to stay within it.
const PARTS_MAX: u64 = 10_000;

/// The library's retries per request. Immediate failures use them up in about two seconds, so
/// misconfiguration is reported quickly. [`Bucket::retry`] takes over from there.
const RETRIES_MAX: usize = 4;
/// Time limit for those retries. It must exceed [`SILENCE_MAX`], but stay below five minutes,
/// because they reuse the request's signature.
const RETRY_TIME: Duration = Duration::from_secs(60);

/// Timeout for a connection, including its lookup. A silent name server would use up the default.
const CONNECT_TIMEOUT: Duration = LOOKUP_TIMEOUT;

/// Read timeout for requests other than uploads. Their total duration is practically unlimited, so
/// slow links still work.
const SILENCE_MAX: Duration = Duration::from_secs(30);
const REQUEST_TIME_MAX: Duration = Duration::from_secs(24 * 3600);

/// An upload gets [`SILENCE_MAX`], plus the time that its bytes take at this rate. It can't use the
/// read timeout, because reqwest 0.13 starts that timer before it sends the body.
///
/// Only a server that accepts the data and never answers uses up this time. A dead link fails after
/// 30 s, because reqwest turns on TCP keepalive and `TCP_USER_TIMEOUT`.
const UPLOAD_BYTES_PER_SECOND_MIN: u64 = 16 << 10;

/// How long a request is retried while the store is throttling or down.
const OUTAGE_MAX: Duration = Duration::from_secs(900);
/// The pause between those retries doubles within this range.
const OUTAGE_PAUSE_MIN: Duration = Duration::from_millis(500);
const OUTAGE_PAUSE_MAX: Duration = Duration::from_secs(8);

#[derive(Debug)]
pub(super) struct Bucket {
    client: AmazonS3,
    /// With object lock, a `PUT` must also name its checksum's algorithm. The library can add that
    /// header only to all requests of a client, and S3 refuses it in those without a checksum.
    put_client: AmazonS3,
    /// Uploads the parts of large objects. Like `put_client`, it has no read timeout.
    part_client: AmazonS3,
    silence_max: Duration,
    prefix: Path,
    runtime: Runtime,
    contact: Mutex<Contact>,
}

/// The outcome of the latest requests.
#[derive(Debug, Clone, Copy)]
enum Contact {
    /// No request has succeeded yet, so the configuration may be wrong.
    Unproven,
    Working,
    Interrupted,
}

/// Downloads an object in ranges, so that a slow consumer doesn't cause a timeout.
struct Download<'a> {
    bucket: &'a Bucket,
    path: Path,
    /// Position of the next part, and the size of the object.
    next: u64,
    bytes: u64,
    part: Bytes,
}

/// Resolves names like Pontoon's other clients, which outlast a name server's failure.
#[derive(Debug)]
struct Resolver;

impl Bucket {
    pub(super) fn new(bucket: &str, prefix: &str) -> io::Result<Bucket> {
        Bucket::open(&credentials::builder_from_environment().with_bucket_name(bucket), prefix, SILENCE_MAX)
    }

    fn open(builder: &AmazonS3Builder, prefix: &str, silence_max: Duration) -> io::Result<Bucket> {
        // This fails only if an earlier call has installed it.
        let _ = Arc::unwrap_or_clone(pontoon_net::tls::provider()).install_default();
        let algorithm =
            (HeaderName::from_static("x-amz-sdk-checksum-algorithm"), HeaderValue::from_static("SHA256"));
        Ok(Bucket {
            client: client(builder, HeaderMap::new(), Some(silence_max))?,
            put_client: client(builder, HeaderMap::from_iter([algorithm]), None)?,
            part_client: client(builder, HeaderMap::new(), None)?,
            silence_max,
            prefix: Path::parse(prefix).map_err(io::Error::other)?,
            contact: Mutex::new(Contact::Unproven),
            runtime: Builder::new_multi_thread()
                .worker_threads(1)
                .thread_name("pontoon-s3")
                .enable_all()
                .build()?,
        })
    }

    fn path(&self, name: &str) -> Path {
        self.prefix.parts().chain(name.split('/').filter(|part| !part.is_empty()).map(Into::into)).collect()
    }

    /// The name of the object or directory at a path.
    fn name<'a>(&self, path: &'a Path) -> &'a str {
        let path: &str = path.as_ref();
        path.strip_prefix(self.prefix.as_ref()).unwrap_or(path).trim_start_matches('/')
    }

    /// Waits for a request, and retries it while the store is throttling or down.
    fn request<T>(&self, request: impl AsyncFn() -> Result<T, Error>) -> io::Result<T> {
        self.retry(|| self.runtime.block_on(request()).map_err(|error| (Fault::of(&error), advised(error))))
    }

    /// Like [`Bucket::request`], for an upload of this size.
    fn upload<T>(&self, bytes: u64, request: impl AsyncFn() -> Result<T, Error>) -> io::Result<T> {
        let time_max = self.silence_max + Duration::from_secs(bytes / UPLOAD_BYTES_PER_SECOND_MIN);
        self.retry(|| {
            let Ok(result) = self.runtime.block_on(async { tokio::time::timeout(time_max, request()).await })
            else {
                let time = humantime::format_duration(time_max);
                let text = format!(
                    "an upload of {bytes} bytes wasn't confirmed within {time}: check the network connection \
                     to the bucket"
                );
                return Err((Fault::Outage, io::Error::new(ErrorKind::TimedOut, text)));
            };
            result.map_err(|error| (Fault::of(&error), advised(error)))
        })
    }

    fn retry<T>(&self, attempt: impl Fn() -> Result<T, (Fault, io::Error)>) -> io::Result<T> {
        let mut first_failure = None;
        let mut pause = OUTAGE_PAUSE_MIN;
        loop {
            let (fault, error) = match attempt() {
                Ok(result) => {
                    *self.contact.lock() = Contact::Working;
                    return Ok(result);
                }
                Err(failure) => failure,
            };
            let is_overdue = first_failure.get_or_insert_with(Instant::now).elapsed() >= OUTAGE_MAX;
            match (fault, &mut *self.contact.lock()) {
                (Fault::Permanent, _) | (Fault::Outage, Contact::Unproven) => return Err(error),
                _ if is_overdue => return Err(error),
                (_, Contact::Interrupted) => {}
                (_, contact) => {
                    *contact = Contact::Interrupted;
                    report_outage(&error);
                }
            }
            thread::sleep(pause);
            pause = OUTAGE_PAUSE_MAX.min(2 * pause);
        }
    }

    fn put_parts(&self, path: &Path, id: &MultipartId, contents: &File, bytes: u64) -> io::Result<()> {
        let part_bytes = PART_BYTES.max(bytes.div_ceil(PARTS_MAX));
        let mut parts = Vec::new();
        for start in (0..bytes).step_by(part_bytes as usize) {
            let length = part_bytes.min(bytes - start);
            let part = read_part(contents, start, length)?;
            let number = parts.len();
            parts.push(
                self.upload(length, async || {
                    self.part_client.put_part(path, id, number, part.clone()).await
                })?,
            );
        }
        self.request(async || self.client.complete_multipart(path, id, parts.clone()).await).map(drop)
    }
}

impl Store for Bucket {
    fn put(&self, name: &str, contents: &File) -> io::Result<()> {
        let path = self.path(name);
        let bytes = contents.metadata()?.len();
        if bytes <= PART_BYTES {
            let whole = read_part(contents, 0, bytes)?;
            return self.upload(bytes, async || self.put_client.put(&path, whole.clone()).await).map(drop);
        }
        let id = self.request(async || self.client.create_multipart(&path).await)?;
        let result = self.put_parts(&path, &id, contents, bytes);
        if result.is_err() {
            // If the abort fails too, the parts remain until a bucket lifecycle rule removes them.
            let _ = self.runtime.block_on(self.client.abort_multipart(&path, &id));
        }
        result
    }

    fn size(&self, name: &str) -> io::Result<Option<u64>> {
        let path = self.path(name);
        if path.as_ref().is_empty() {
            return Ok(None);
        }
        match self.request(async || self.client.head(&path).await) {
            Ok(object) => Ok(Some(object.size)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn get(&self, name: &str, bytes: u64) -> io::Result<Box<dyn Read + '_>> {
        Ok(Box::new(Download { bucket: self, path: self.path(name), next: 0, bytes, part: Bytes::new() }))
    }

    fn list(&self, directory: &str, after: Option<&str>, visit: &mut dyn FnMut(&str, u64)) -> io::Result<()> {
        let directory = self.path(directory);
        let objects: Vec<(Path, u64)> = self.request(async || {
            let objects = match after {
                Some(after) => self.client.list_with_offset(Some(&directory), &self.path(after)),
                None => self.client.list(Some(&directory)),
            };
            objects.map_ok(|object| (object.location, object.size)).try_collect().await
        })?;
        // Some programs make an empty object for each directory.
        for (path, bytes) in objects.into_iter().filter(|(path, _)| *path != directory) {
            visit(self.name(&path), bytes);
        }
        Ok(())
    }

    fn directories(&self, directory: &str) -> io::Result<Vec<String>> {
        let listed =
            self.request(async || self.client.list_with_delimiter(Some(&self.path(directory))).await)?;
        Ok(listed.common_prefixes.iter().filter_map(|path| Some(path.filename()?.to_owned())).collect())
    }

    fn delete(&self, names: Vec<String>) -> io::Result<()> {
        let paths: Vec<_> = names.iter().map(|name| Ok(self.path(name))).collect();
        // Waiting for an outage would delay base backups, and the next deletion catches up.
        let deleted = self.runtime.block_on(async {
            let mut results = self.client.delete_stream(stream::iter(paths).boxed());
            while let Some(result) = results.next().await {
                if !matches!(result, Err(Error::NotFound { .. })) {
                    result?;
                }
            }
            Ok(())
        });
        deleted.map_err(advised_for_delete)
    }
}

impl Read for Download<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.part.is_empty() && self.next < self.bytes {
            let end = self.bytes.min(self.next + PART_BYTES);
            self.part = Bytes::new();
            self.part = self
                .bucket
                .request(async || self.bucket.client.get_range(&self.path, self.next..end).await)?;
            self.next = end;
        }
        (&mut self.part).reader().read(out)
    }
}

impl DnsResolver for Resolver {
    fn resolve(&self, host: &str) -> DnsFuture {
        let address = format!("{host}:0");
        Box::pin(async move {
            let found = DIALER.resolve(&address, LOOKUP_TIMEOUT).await?;
            Ok(found.iter().map(SocketAddr::ip).collect())
        })
    }
}

/// Creates a client that adds these headers to each request. Without a read timeout, the caller
/// must limit the time of a request.
fn client(
    builder: &AmazonS3Builder,
    headers: HeaderMap,
    read_timeout: Option<Duration>,
) -> io::Result<AmazonS3> {
    // These options replace those that the builder takes from the environment, such as a proxy.
    let mut options =
        ClientOptions::new().with_default_headers(headers).with_dns_resolver(Arc::new(Resolver));
    for (name, value) in env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"AWS_")) {
        if let Ok(AmazonS3ConfigKey::Client(key)) = name.to_string_lossy().to_ascii_lowercase().parse() {
            options = options.with_config(key, value.to_string_lossy());
        }
    }
    let options = match read_timeout {
        Some(timeout) => options.with_read_timeout(timeout),
        None => options.with_read_timeout_disabled(),
    };
    let retry = RetryConfig { max_retries: RETRIES_MAX, retry_timeout: RETRY_TIME, ..RetryConfig::default() };
    let builder = builder
        .clone()
        .with_client_options(options.with_timeout(REQUEST_TIME_MAX).with_connect_timeout(CONNECT_TIMEOUT))
        .with_retry(retry)
        // A bucket with object lock refuses an upload without a checksum.
        .with_checksum_algorithm(Checksum::SHA256)
        // Only an AWS_ENDPOINT that begins with `http:` has no TLS.
        .with_config(AmazonS3ConfigKey::Client(ClientConfigKey::AllowHttp), "true");
    let endpoints = [AmazonS3ConfigKey::Endpoint, AmazonS3ConfigKey::S3Endpoint];
    for endpoint in endpoints.iter().filter_map(|key| builder.get_config_value(key)) {
        // The library would panic in the first request.
        if !reqwest::Url::parse(&endpoint).is_ok_and(|url| ["http", "https"].contains(&url.scheme())) {
            return Err(io::Error::other("AWS_ENDPOINT must be an address such as https://HOST:PORT"));
        }
    }
    let in_headers = [
        ("AWS_ACCESS_KEY_ID", AmazonS3ConfigKey::AccessKeyId),
        ("AWS_SESSION_TOKEN", AmazonS3ConfigKey::Token),
        ("AWS_REGION", AmazonS3ConfigKey::Region),
    ];
    for (name, key) in in_headers {
        // The library would panic here, too.
        if builder.get_config_value(&key).is_some_and(|value| HeaderValue::from_str(&value).is_err()) {
            return Err(io::Error::other(format!(
                "{name} contains a line break or another control character: remove it"
            )));
        }
    }
    builder.build().map_err(advised)
}

/// Reports an outage to the log if there is one (in the archiver), or else to stderr.
fn report_outage(reason: &io::Error) {
    let text = format!(
        "a request to the bucket failed; retrying for up to {}",
        humantime::format_duration(OUTAGE_MAX)
    );
    if tracing::dispatcher::has_been_set() {
        tracing::warn!(%reason, "{text}");
    } else {
        let _ = writeln!(io::stderr(), "warning: {text}: {reason}");
    }
}

fn read_part(file: &File, start: u64, bytes: u64) -> io::Result<PutPayload> {
    let mut part = vec![0; bytes as usize];
    file.read_exact_at(&mut part, start)?;
    Ok(part.into())
}

#[cfg(test)]
mod tests {
    use std::{
        io::{BufRead, BufReader},
        net::{TcpListener, TcpStream},
    };

    use super::*;

    const SILENCE: Duration = Duration::from_secs(2);

    fn put(server: &TcpListener, bytes: u64) -> io::Result<()> {
        let endpoint = format!("http://{}", server.local_addr()?);
        let builder =
            AmazonS3Builder::new().with_endpoint(endpoint).with_bucket_name("b").with_skip_signature(true);
        let file = tempfile::tempfile()?;
        file.set_len(bytes)?;
        Bucket::open(&builder, "", SILENCE)?.put("object", &file)
    }

    /// Answers any upload request. The body of a `PUT` takes longer than `SILENCE` to arrive.
    fn answer_slowly(stream: TcpStream) -> io::Result<()> {
        let mut stream = BufReader::new(stream);
        let head: Vec<_> =
            stream.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
        let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        if head[0].starts_with("PUT") {
            thread::sleep(SILENCE * 5 / 4);
        }
        io::copy(&mut stream.by_ref().take(length.unwrap_or(0)), &mut io::sink())?;
        let body = "<Result><UploadId>1</UploadId><ETag>1</ETag></Result>";
        write!(stream.get_mut(), "HTTP/1.1 200 OK\r\netag: 1\r\nconnection: close\r\n\r\n{body}")
    }

    #[test]
    fn an_upload_may_take_longer_than_the_read_timeout() {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let listener = server.try_clone().unwrap();
        thread::spawn(move || listener.incoming().flatten().for_each(|stream| drop(answer_slowly(stream))));
        put(&server, 1 << 20).unwrap();
        put(&server, PART_BYTES + (1 << 20)).unwrap();
    }

    #[test]
    fn an_upload_to_a_silent_server_fails() {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        assert_eq!(put(&server, 100).unwrap_err().kind(), ErrorKind::TimedOut);
    }
}
