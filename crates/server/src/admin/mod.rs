//! The admin port: an HTTP server for the console, Prometheus metrics and health checks.
//!
//! The port has a dedicated thread that never blocks on disk I/O, so it responds even if the rest
//! of the server is stuck. All endpoints are read-only. Only the console exposes data, so only the
//! console requires a login.

mod console;
mod health;
mod metrics;

use std::{
    io,
    net::{SocketAddr, TcpListener},
    sync::{Arc, OnceLock},
    thread::{self, JoinHandle},
};

use bytes::Bytes;
use http_body_util::Full;
use hyper::{
    Method, Request, Response, StatusCode,
    body::Incoming,
    header::{CONTENT_TYPE, HeaderValue},
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::{TokioIo, TokioTimer};
use pontoon_net::{
    admin_port::{self, HEADER_BYTES_MAX},
    tls::is_offered,
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    runtime::Builder,
    sync::oneshot,
};

use self::console::{Browser, Console};
use crate::{client::Service, core::CoreHandle};

const PATHS: &str = "/         the console\n\
    /metrics  Prometheus metrics\n\
    /livez    200 if this server is alive\n\
    /readyz   200 if this server can serve clients\n\
    /clusterz 200 if the cluster is healthy\n";

/// The thread that serves the admin port.
pub(crate) struct AdminPort {
    pages: Arc<Pages>,
    /// Dropping this sender ends the thread.
    end: oneshot::Sender<()>,
    thread: JoinHandle<()>,
}

/// State shared by the admin port's request handlers.
struct Pages {
    core: CoreHandle,
    /// Set after the server has recovered its data. Until then, most pages aren't available.
    service: OnceLock<Arc<Service>>,
    console: Console,
}

type Page = (StatusCode, String);

#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {address}: {source}; choose another --admin-listen address (host:port)")]
pub(crate) struct BindError {
    address: String,
    source: io::Error,
}

impl AdminPort {
    /// Listens at this address. Until [`AdminPort::open`] is called, most pages only say that the
    /// server is starting.
    pub(crate) fn start(address: &str, core: CoreHandle) -> Result<AdminPort, BindError> {
        let bind_error = |source| BindError { address: address.to_string(), source };
        let listener = TcpListener::bind(address).map_err(bind_error)?;
        AdminPort::serve(listener, core).map_err(bind_error)
    }

    fn serve(listener: TcpListener, core: CoreHandle) -> io::Result<AdminPort> {
        listener.set_nonblocking(true)?;
        let pages = Arc::new(Pages::new(core));
        let (end, ended) = oneshot::channel::<()>();
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let served = pages.clone();
        let thread = thread::Builder::new().name("pontoon-admin".to_string()).spawn(move || {
            runtime.block_on(async {
                tokio::select! {
                    _ = ended => {}
                    () = follow_users(&served) => {}
                    () = accept(listener, served.clone()) => {}
                }
            });
        })?;
        Ok(AdminPort { pages, end, thread })
    }

    /// Enables the pages that need the server's data.
    pub(crate) fn open(&self, service: Arc<Service>) {
        assert!(self.pages.service.set(service).is_ok(), "a server starts once");
    }

    pub(crate) fn stop(self) {
        drop(self.end);
        let _ = self.thread.join();
    }
}

async fn follow_users(pages: &Pages) {
    let mut users = pages.core.users();
    while users.changed().await.is_ok() {
        if let Some(service) = pages.service.get() {
            pages.console.sessions.end_revoked(&service.users());
        }
    }
}

async fn accept(listener: TcpListener, pages: Arc<Pages>) {
    let listener = tokio::net::TcpListener::from_std(listener).expect("the thread has a runtime");
    admin_port::accept(listener, |stream, address, place| {
        let served = serve_connection(stream, address, pages.clone());
        tokio::spawn(place.run(async move {
            if let Err(error) = served.await {
                tracing::debug!(%address, %error, "admin connection lost");
            }
        }));
    })
    .await;
}

/// Serves a connection, with TLS if the other side wants that and the server has a certificate.
async fn serve_connection(stream: TcpStream, address: SocketAddr, pages: Arc<Pages>) -> io::Result<()> {
    let browser = Browser { address, own: stream.local_addr()?, has_tls: false };
    match pages.service.get().and_then(|service| service.tls.clone()) {
        Some(tls) if is_offered(&stream).await? => {
            answer(tls.acceptor().accept(stream).await?, Browser { has_tls: true, ..browser }, pages).await
        }
        _ => answer(stream, browser, pages).await,
    }
}

async fn answer(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    browser: Browser,
    pages: Arc<Pages>,
) -> io::Result<()> {
    let respond = |request: Request<Incoming>| {
        let pages = pages.clone();
        async move {
            if console::has_path(request.uri().path()) {
                let service = pages.service.get().map(Arc::as_ref);
                return Ok(console::respond(request, browser, service, &pages.console).await);
            }
            let (status, text) = pages.page(request.method(), request.uri()).await;
            let mut response = Response::new(Full::new(Bytes::from(text)));
            *response.status_mut() = status;
            let text_format = HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
            response.headers_mut().insert(CONTENT_TYPE, text_format);
            Ok::<_, !>(response)
        }
    };
    http1::Builder::new()
        .timer(TokioTimer::new())
        .keep_alive(false)
        .max_buf_size(HEADER_BYTES_MAX)
        .serve_connection(TokioIo::new(stream), service_fn(respond))
        .await
        .map_err(io::Error::other)
}

impl Pages {
    fn new(core: CoreHandle) -> Pages {
        Pages { core, service: OnceLock::new(), console: Console::default() }
    }

    async fn page(&self, method: &Method, uri: &hyper::Uri) -> Page {
        if !matches!(*method, Method::GET | Method::HEAD) {
            return (StatusCode::METHOD_NOT_ALLOWED, "use GET\n".to_string());
        }
        let service = self.service.get();
        match (uri.path(), service) {
            ("/livez", _) => health::livez(&self.core),
            ("/metrics" | "/readyz" | "/clusterz", None) => {
                (StatusCode::SERVICE_UNAVAILABLE, "the server is starting\n".to_string())
            }
            ("/metrics", Some(service)) => (StatusCode::OK, metrics::text(service)),
            ("/readyz", Some(service)) => health::readyz(service, uri.query()).await,
            ("/clusterz", Some(service)) => health::clusterz(service).await,
            _ => (StatusCode::NOT_FOUND, PATHS.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use pontoon_net::admin_port::{CONNECTION_TIMEOUT, CONNECTIONS_MAX};
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        runtime::Handle,
    };

    use super::*;
    use crate::core::{Inbox, reactor::Reactor};

    #[tokio::test]
    async fn idle_connections_do_not_keep_others_out() {
        let (inbox, _events) = Inbox::new(1);
        let core = CoreHandle::new(vec![Reactor::start(Handle::current(), inbox)]);
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        listener.set_nonblocking(true).expect("a socket");
        let address = listener.local_addr().expect("it is bound");
        tokio::spawn(accept(listener, Arc::new(Pages::new(core))));
        let mut idle = Vec::new();
        for _ in 0..CONNECTIONS_MAX {
            idle.push(TcpStream::connect(address).await.expect("a connection"));
        }
        let mut client = TcpStream::connect(address).await.expect("a connection");
        client.write_all(b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n").await.expect("it is open");
        let mut response = String::new();
        client.read_to_string(&mut response).await.expect("a response");
        assert!(response.ends_with("\r\n\r\nstarting\n"), "{response}");
        assert_eq!(idle[0].read(&mut [0]).await.expect("it ends"), 0, "the oldest one is closed");
        let is_open = |stream: &TcpStream| stream.try_read(&mut [0]).is_err();
        assert!(idle[1..].iter().all(is_open), "the others aren't");
        tokio::time::pause();
        tokio::time::advance(CONNECTION_TIMEOUT).await;
        tokio::time::resume();
        assert_eq!(idle[1].read(&mut [0]).await.expect("it ends"), 0, "its time is over");
    }
}
