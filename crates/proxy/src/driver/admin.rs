//! The proxy's admin port, which serves Prometheus metrics and health checks over HTTP.

use std::{future::ready, io, net, rc::Rc, time::SystemTime};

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
use pontoon_net::{
    admin_port::{self, HEADER_BYTES_MAX},
    tls::Acceptor,
};
use prometheus_client::{encoding::prometheus_text, registry::Registry};
use tokio::{net::TcpListener, task::spawn_local};

use super::Proxy;
use crate::router::register_metric;

/// Hands the socket to the runtime of the calling task.
pub(super) fn register(listener: net::TcpListener) -> io::Result<TcpListener> {
    listener.set_nonblocking(true)?;
    TcpListener::from_std(listener)
}

pub(super) async fn serve(listener: TcpListener, proxy: Rc<Proxy>) {
    admin_port::accept(listener, |stream, _, place| {
        let proxy = proxy.clone();
        let service = service_fn(move |request| ready(Ok::<_, !>(respond(&request, &proxy))));
        let mut http = http1::Builder::new();
        http.keep_alive(false).max_buf_size(HEADER_BYTES_MAX);
        spawn_local(place.run(http.serve_connection(TokioIo::new(stream), service)));
    })
    .await;
}

fn respond(request: &Request<Incoming>, proxy: &Proxy) -> Response<Full<Bytes>> {
    let (status, text) = match request.uri().path() {
        "/metrics" => {
            let clients = proxy.wakers.borrow().len();
            let memory_bytes = proxy.memory.bytes();
            let own = proxy.router.borrow().metrics(proxy.start.elapsed(), clients, memory_bytes);
            (
                StatusCode::OK,
                own + &proxy.settings.tls.as_deref().map(certificate_metrics).unwrap_or_default(),
            )
        }
        "/livez" => (StatusCode::OK, "alive\n".to_string()),
        "/readyz" if proxy.is_stopping.get() => {
            (StatusCode::SERVICE_UNAVAILABLE, "this proxy is stopping\n".to_string())
        }
        "/readyz" => match proxy.router.borrow().outage(proxy.start.elapsed()) {
            None => (StatusCode::OK, "ready\n".to_string()),
            Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, reason + "\n"),
        },
        _ => {
            (StatusCode::NOT_FOUND, "not found: the proxy serves /metrics, /livez and /readyz\n".to_string())
        }
    };
    let mut response = Response::new(Full::new(Bytes::from(text)));
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8"));
    response
}

/// Uses the same names as a server, so that the same alerts apply.
fn certificate_metrics(tls: &Acceptor) -> String {
    let seconds =
        |time: SystemTime| time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
    let mut registry = Registry::with_prefix("pontoon");
    let mut text = String::new();
    register_metric(
        &mut registry,
        "certificate_expiry_timestamp_seconds",
        "Unix time at which the proxy's TLS certificate expires",
        Vec::from_iter(tls.expiry().map(|time| (Vec::new(), seconds(time)))),
    );
    register_metric(
        &mut registry,
        "client_certificate_expiry_timestamp_seconds",
        "Unix time at which the first certificate of a current client expires",
        Vec::from_iter(
            tls.first_client_expiry().map(|(time, ip)| (vec![("client", ip.to_string())], seconds(time))),
        ),
    );
    prometheus_text::encode(&mut text, &registry).expect("a string takes any text");
    text
}
