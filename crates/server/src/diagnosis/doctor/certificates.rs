//! Rules for the TLS certificates of servers and their clients.

use std::time::Duration;

use pontoon_admin::{Cause, Problem};

use super::{CERTIFICATE_LEFT_S_MIN, Frame, Patient, span};

const SHOW_EXPIRY: &str = "openssl x509 -noout -enddate -in CERTIFICATE";

impl Patient<'_> {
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

fn imminent_expiry(left_s: u64) -> Option<String> {
    match left_s {
        0 => Some("has expired".to_string()),
        1..CERTIFICATE_LEFT_S_MIN => Some(format!("expires in {}", span(Duration::from_secs(left_s)))),
        _ => None,
    }
}
