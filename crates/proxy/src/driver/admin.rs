//! The proxy's admin port, which serves Prometheus metrics over HTTP.

use std::{convert::Infallible, future::ready, io, net, rc::Rc, time::Duration};

use bytes::Bytes;
use http_body_util::Full;
use hyper::{
    Request, Response, StatusCode,
    body::Incoming,
    header::{CONTENT_TYPE, HeaderValue},
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::TokioIo;
use tokio::{
    net::TcpListener,
    task::JoinSet,
    time::{sleep, timeout},
};

use super::{ACCEPT_PAUSE, Proxy};

/// Maximum number of open connections. Further ones wait to be accepted.
const CONNECTIONS_MAX: usize = 32;
/// Time limit for a connection, which carries only one request.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum length of a request's header.
const HEADER_BYTES_MAX: usize = 16 << 10;

/// Hands the socket to the runtime of the calling task.
pub(super) fn register(listener: net::TcpListener) -> io::Result<TcpListener> {
    listener.set_nonblocking(true)?;
    TcpListener::from_std(listener)
}

pub(super) async fn serve(listener: TcpListener, proxy: Rc<Proxy>) {
    let mut connections = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => accepted,
            Some(_) = connections.join_next() => continue,
        };
        let Ok((stream, _)) = accepted else {
            sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let proxy = proxy.clone();
        let service = service_fn(move |request| ready(Ok::<_, Infallible>(respond(&request, &proxy))));
        let mut http = http1::Builder::new();
        http.keep_alive(false).max_buf_size(HEADER_BYTES_MAX);
        connections
            .spawn_local(timeout(CONNECTION_TIMEOUT, http.serve_connection(TokioIo::new(stream), service)));
    }
}

fn respond(request: &Request<Incoming>, proxy: &Proxy) -> Response<Full<Bytes>> {
    let (status, text) = match request.uri().path() {
        "/metrics" => {
            let (clients, memory_bytes) = (proxy.wakers.borrow().len(), proxy.memory.bytes());
            (StatusCode::OK, proxy.router.borrow().metrics(proxy.start.elapsed(), clients, memory_bytes))
        }
        _ => (StatusCode::NOT_FOUND, "not found: the proxy serves only /metrics\n".to_string()),
    };
    let mut response = Response::new(Full::new(Bytes::from(text)));
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8"));
    response
}
