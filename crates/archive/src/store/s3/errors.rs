//! Classifies the errors of S3 requests, and explains them to the operator.

use std::{
    error,
    io::{self, ErrorKind},
    iter,
};

use object_store::{Error, RetryError, client::HttpError};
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
    /// The store has rejected the request, or its reply makes no sense.
    Permanent,
}

impl Fault {
    pub(super) fn of(error: &Error) -> Fault {
        match (status(error), code(error)) {
            (Some(429 | 503), _) => Fault::Throttling,
            (Some(501), _) => Fault::Permanent,
            (Some(408 | 500..), _) | (Some(400), Some("RequestTimeout")) => Fault::Outage,
            // S3 sends this status before a slow request has finished, and any error after it.
            (Some(200), Some("SlowDown" | "ServiceUnavailable")) => Fault::Throttling,
            (Some(200), Some("InternalError" | "RequestTimeout")) => Fault::Outage,
            (None, _) if causes(error).any(|cause| cause.is::<HttpError>()) => Fault::Outage,
            _ => Fault::Permanent,
        }
    }
}

/// Converts a client error, adding advice for the operator and the root cause.
pub(super) fn advised(error: Error) -> io::Error {
    if code(&error) == Some("InvalidObjectState") {
        let advice = "it's in cold storage: restore it to a readable storage class, and make the bucket's \
                      lifecycle rules leave recent objects there";
        return explain(&error, COLD, advice);
    }
    let advice = match error {
        Error::NotFound { .. } => {
            let advice = "the bucket or the object doesn't exist: create the bucket, or correct the URL";
            return explain(&error, ErrorKind::NotFound, advice);
        }
        _ if code(&error) == Some("ExpiredToken") => {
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
        _ => format!(
            "the request failed: check that the bucket exists and that AWS_ENDPOINT and AWS_REGION are \
             correct, then {CREDENTIALS}"
        ),
    };
    explain(&error, ErrorKind::Other, &advice)
}

/// Like [`advised`], for a request that deletes many objects, which some stores don't support.
pub(super) fn advised_for_delete(error: Error) -> io::Error {
    if matches!(status(&error), Some(400 | 405 | 501)) && code(&error) != Some("ExpiredToken") {
        let advice = "the store refused to delete objects: if it lacks DeleteObjects, set \
                      AWS_DISABLE_BULK_DELETE=true";
        return explain(&error, ErrorKind::Other, advice);
    }
    advised(error)
}

fn explain(error: &Error, kind: ErrorKind, advice: &str) -> io::Error {
    let mut text = error.to_string();
    if let Some(cause) = causes(error).last().map(ToString::to_string).filter(|cause| !text.contains(cause)) {
        text = format!("{text}: {cause}");
    }
    io::Error::new(kind, format!("{advice} ({})", credentials::redact(&text).replace('\n', " ")))
}

/// The error itself, and then each of its causes.
fn causes(error: &Error) -> impl Iterator<Item = &(dyn error::Error + 'static)> {
    iter::successors(Some(error as &(dyn error::Error + 'static)), |cause| (*cause).source())
}

fn last_attempt(error: &Error) -> Option<&RetryError> {
    causes(error).find_map(|cause| cause.downcast_ref())
}

/// The HTTP status, if the store has replied.
fn status(error: &Error) -> Option<u16> {
    Some(last_attempt(error)?.status()?.as_u16())
}

/// S3's error code, from the XML body of its reply.
fn code(error: &Error) -> Option<&str> {
    Some(last_attempt(error)?.body()?.split_once("<Code>")?.1.split_once("</Code>")?.0.trim())
}
