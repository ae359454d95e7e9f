//! Rules for the TLS certificates and password files of servers, proxies and clients.

use std::time::Duration;

use pontoon_admin::{Cause, Problem};

use super::{CERTIFICATE_LEFT_S_MIN, Frame, ServerChecks, span};

const SHOW_EXPIRY: &str = "openssl x509 -noout -enddate -in CERTIFICATE";

impl ServerChecks<'_> {
    pub(super) fn certificate_mismatch(&self) -> Option<Problem> {
        let sample = self.latest.get(self.server).filter(|sample| sample.has_certificate_mismatch)?;
        let text = format!(
            "The TLS certificate on server {} doesn't cover its address {}, so clients can't fail over to \
             it: reissue the certificate, or set --advertise-client",
            self.server, sample.address
        );
        let command = "openssl x509 -noout -ext subjectAltName -in CERTIFICATE";
        Some(self.problem(Cause::CertificateMismatch, text, command, None))
    }

    pub(super) fn failed_reload(&self) -> Option<Problem> {
        let sample = self.latest.get(self.server).filter(|sample| sample.has_failed_reload)?;
        let text = format!(
            "Server {} can't load its changed TLS or password files, so it may not start again: see its \
             log, and fix them",
            self.server
        );
        let command = sample.platform.search_command(&sample.address, "reload");
        Some(self.problem(Cause::FailedReload, text, &command, None))
    }

    pub(super) fn expiring_certificate(&self) -> Option<Problem> {
        let state = imminent_expiry(self.latest.get(self.server)?.certificate_left_s?)?;
        let text = format!("The TLS certificate on server {} {state}: renew it", self.server);
        Some(self.problem(Cause::ExpiringCertificate, text, SHOW_EXPIRY, None))
    }
}

/// Reports the client certificate that expires first, on any server.
pub(super) fn expiring_of_client(latest: &Frame) -> Option<Problem> {
    let (left_s, client) = latest.samples().filter_map(|sample| sample.client_certificate.as_ref()).min()?;
    let sentence = format!(
        "The TLS certificate of the client at {client} {}: renew it, or that client won't be able to \
         reconnect.",
        imminent_expiry(*left_s)?
    );
    Some(Problem::new(Cause::ExpiringClientCertificate, sentence, SHOW_EXPIRY))
}

/// Reports the proxy whose client-facing certificate expires first.
pub(super) fn expiring_of_proxy(latest: &Frame) -> Option<Problem> {
    let certificates = latest.samples().flat_map(|sample| {
        sample.proxies.iter().filter_map(|proxy| {
            Some((proxy.certificate_expiry_s?.saturating_sub(sample.clock_ms / 1000), &proxy.name))
        })
    });
    let (left_s, name) = certificates.min()?;
    let sentence = format!("The TLS certificate of the proxy {name} {}: renew it.", imminent_expiry(left_s)?);
    Some(Problem::new(Cause::ExpiringCertificate, sentence, SHOW_EXPIRY))
}

/// Reports the first proxy with unusable files. Many sidecars may share the same ones.
pub(super) fn failed_reload_of_proxy(latest: &Frame) -> Option<Problem> {
    let proxy =
        latest.samples().flat_map(|sample| &sample.proxies).find(|proxy| proxy.has_unusable_credentials)?;
    let sentence = format!(
        "The proxy {} can't use its changed TLS or password files, so it may fail after a restart or \
         failover: see its log, and fix them.",
        proxy.name
    );
    Some(Problem::new(Cause::FailedReload, sentence, "grep reload PROXY_LOG"))
}

fn imminent_expiry(left_s: u64) -> Option<String> {
    match left_s {
        0 => Some("has expired".to_string()),
        1..CERTIFICATE_LEFT_S_MIN => Some(format!("expires in {}", span(Duration::from_secs(left_s)))),
        _ => None,
    }
}
