//! Classifies the errors of S3 requests, and explains them to the operator.
//!
//! The library keeps the HTTP status and S3's error code in a private type, so they are taken from
//! its message.

use std::{
    error::Error as _,
    io::{self, ErrorKind},
};

use object_store::Error;
use pontoon_cli_support::remote::connection::is_unknown_issuer;

use crate::store::{COLD, credentials};

const CREDENTIALS: &str = "check AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and their permissions";

/// Whether waiting can fix a failed request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// The store asks for fewer requests.
    Throttling,
    /// The store or the network has failed, unless the endpoint is wrong.
    Outage,
    /// The store has rejected the request.
    Permanent,
}

impl Fault {
    pub(super) fn of(error: &Error) -> Fault {
        let text = error.to_string();
        match status(&text) {
            Some(429 | 503) => Fault::Throttling,
            Some(400) if has_code(&text, "RequestTimeout") => Fault::Outage,
            Some(501) => Fault::Permanent,
            Some(408 | 500..) => Fault::Outage,
            None if matches!(error, Error::Generic { .. }) => Fault::Outage,
            Some(_) | None => Fault::Permanent,
        }
    }
}

/// Converts a client error, adding advice for the operator and the root cause.
pub(super) fn advised(error: Error) -> io::Error {
    let text = error.to_string();
    if has_code(&text, "InvalidObjectState") {
        let advice = "it's in cold storage: restore it to a readable storage class, and make the bucket's \
                      lifecycle rules leave recent objects there";
        return explain(&error, COLD, advice);
    }
    let advice = match error {
        Error::NotFound { .. } => {
            let advice = "the bucket or the object doesn't exist: create the bucket, or correct the URL";
            return explain(&error, ErrorKind::NotFound, advice);
        }
        _ if has_code(&text, "ExpiredToken") => {
            "the temporary credentials have expired: restart with new ones, or use a role".into()
        }
        Error::PermissionDenied { .. } | Error::Unauthenticated { .. } => {
            format!("access is denied: {CREDENTIALS}")
        }
        _ if Fault::of(&error) == Fault::Throttling => {
            "the store is throttling requests or unavailable: check its status and rate limits".into()
        }
        _ if is_unknown_issuer(&error) => {
            "the server's certificate isn't trusted: set SSL_CERT_FILE to its CA certificate file".into()
        }
        // The library doesn't classify listing errors.
        _ => format!(
            "the request failed: check that the bucket exists and that AWS_ENDPOINT and AWS_REGION are \
             correct, then {CREDENTIALS}"
        ),
    };
    explain(&error, ErrorKind::Other, &advice)
}

/// Like [`advised`], for a request that deletes many objects, which some stores don't support.
pub(super) fn advised_for_delete(error: Error) -> io::Error {
    let text = error.to_string();
    if matches!(status(&text), Some(400 | 405 | 501)) && !has_code(&text, "ExpiredToken") {
        let advice = "the store refused to delete objects: if it lacks DeleteObjects, set \
                      AWS_DISABLE_BULK_DELETE=true";
        return explain(&error, ErrorKind::Other, advice);
    }
    advised(error)
}

fn explain(error: &Error, kind: ErrorKind, advice: &str) -> io::Error {
    let mut text = error.to_string();
    let cause = std::iter::successors(error.source(), |cause| (*cause).source()).last();
    if let Some(cause) = cause.map(ToString::to_string).filter(|cause| !text.contains(cause)) {
        text = format!("{text}: {cause}");
    }
    io::Error::new(kind, format!("{advice} ({})", credentials::redact(&text).replace('\n', " ")))
}

fn status(message: &str) -> Option<u16> {
    message.split_once("non-2xx status code: ")?.1.get(..3)?.parse().ok()
}

fn has_code(message: &str, code: &str) -> bool {
    message.contains(&format!("<Code>{code}</Code>"))
}
