//! `put`, `append`, `get` and `del`, which send their requests through a Clerk.

use std::{ffi::OsString, io, os::unix::ffi::OsStringExt, sync::Arc, time::Duration};

use bytes::Bytes;
use pontoon_clerk::{Clerk, ClerkError, ClerkOptions, CredentialSource, Reply, rustls::ClientConfig};
use pontoon_cli_support::{
    args::{CallArgs, ClientArgs},
    login,
    remote::{access::Access, connection::DEAD_AFTER},
    terminal::{
        failure::{FAILED, Failure, NOT_FOUND, UNKNOWN},
        output,
    },
};
use pontoon_kv::Limits;
use pontoon_net::{input, tls};
use pontoon_resp::ErrorCode;

use crate::args::{DelArgs, GetArgs, WriteArgs};

/// Time limit for closing the session. It's short, because an open session expires anyway.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

pub fn put(args: WriteArgs) -> Result<(), Failure> {
    let (key, value) = (bytes(args.key), value(args.value)?);
    with_clerk(args.call, async |clerk| clerk.put(key, value).await)?.map_err(failed_write)?;
    output::write_result(&[b"OK\n"])
}

pub fn append(args: WriteArgs) -> Result<(), Failure> {
    let (key, value) = (bytes(args.key), value(args.value)?);
    let length =
        with_clerk(args.call, async |clerk| clerk.append(key, value).await)?.map_err(failed_write)?;
    output::write_result(&[format!("{length}\n").as_bytes()])
}

pub fn get(args: GetArgs) -> Result<(), Failure> {
    let key = bytes(args.key);
    match with_clerk(args.call, async |clerk| clerk.get(key).await)?.map_err(failed_read)? {
        Some(value) if args.raw => output::write_result(&[&value]),
        Some(value) => output::write_result(&[&value, b"\n"]),
        None => Err(Failure::with_code(NOT_FOUND, "there is no such key")),
    }
}

pub fn delete(args: DelArgs) -> Result<(), Failure> {
    let words: Vec<Bytes> = ["DEL".into()].into_iter().chain(args.keys.into_iter().map(bytes)).collect();
    let reply = with_clerk(args.call, async |clerk| clerk.call(&words).await)?.map_err(failed_write)?;
    let Reply::Integer(deleted) = reply else {
        return Err(Failure::with_code(UNKNOWN, "the reply isn't a number: is this a Pontoon server?"));
    };
    output::write_result(&[format!("{deleted}\n").as_bytes()])
}

/// Creates a Clerk, and makes one call with it.
fn with_clerk<T>(
    args: CallArgs,
    call: impl AsyncFnOnce(&Clerk) -> Result<T, ClerkError>,
) -> Result<Result<T, ClerkError>, Failure> {
    let options = ClerkOptions {
        deadline: args.timeout.0,
        hedge_after: DEAD_AFTER,
        inflight_max: 1,
        ..clerk_options(args.client)?
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| Failure::new(format_args!("cannot start the client: {error}")))?;
    runtime.block_on(async {
        let clerk = Clerk::connect(options).map_err(Failure::new)?;
        let outcome = call(&clerk).await;
        // The outcome is known, even if the session can't be closed.
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, clerk.close()).await;
        Ok(outcome)
    })
}

fn failed_write(error: ClerkError) -> Failure {
    let code = if error.may_have_happened() { UNKNOWN } else { FAILED };
    Failure::with_code(code, with_advice(&error))
}

/// A failed read changed nothing, so its outcome is never unknown.
fn failed_read(error: ClerkError) -> Failure {
    match error {
        ClerkError::Unknown { reason } => Failure::new(format_args!("the read failed: {reason}")),
        error => Failure::new(with_advice(&error)),
    }
}

fn with_advice(error: &ClerkError) -> String {
    let text = error.to_string();
    if let Some(cause) = tls::cause(&text) {
        // rustls may append a long list of fields.
        return format!("{} ({cause})", text.split(" { ").next().unwrap_or_default());
    }
    let otherwise = match error {
        // Without a majority, running servers refuse connections, too. `status` still reaches them.
        ClerkError::NotExecuted { .. } => " (run `pontoon status` with the same --servers)",
        ClerkError::Rejected(reply) if ErrorCode::WrongType.begins(reply) => {
            " (this command is for strings: use `pontoon cli` for other types, starting with `pontoon cli \
             TYPE KEY`)"
        }
        _ => "",
    };
    format!("{error}{}", login::advice(&text).unwrap_or(otherwise))
}

/// Returns the value of a write: the argument, or stdin for `-`.
fn value(arg: OsString) -> Result<Bytes, Failure> {
    if arg != "-" {
        return Ok(bytes(arg));
    }
    let value = input::read_bytes(io::stdin(), Limits::LARGEST.value_bytes_max as usize);
    value.map(Bytes::from).map_err(unreadable_stdin)
}

/// Returns the size of the largest request that any cluster can allow.
pub fn request_bytes_max() -> usize {
    Limits::LARGEST.command_bytes_max() as usize
}

pub fn unreadable_stdin(error: io::Error) -> Failure {
    Failure::new(format_args!("not executed: cannot read the value from stdin: {error}"))
}

fn bytes(text: OsString) -> Bytes {
    text.into_vec().into()
}

/// Returns default Clerk options with the given servers, credentials and certificates.
pub fn clerk_options(client: ClientArgs) -> Result<ClerkOptions, Failure> {
    let access = client.access()?;
    let cluster_id = client.cluster_id.map(|id| id.to_string());
    Ok(with_credentials(ClerkOptions { cluster_id, ..ClerkOptions::new(client.servers) }, access))
}

/// Replaces the user, password and certificates in the options with those of `access`.
pub fn with_credentials(options: ClerkOptions, access: Access) -> ClerkOptions {
    let user = access.login.as_ref().and_then(|login| login.user.clone());
    ClerkOptions { user, credentials: Some(Arc::new(FromFiles(access))), ..options }
}

/// Gives a Clerk the current contents of the password and TLS files.
#[derive(Debug)]
struct FromFiles(Access);

impl CredentialSource for FromFiles {
    fn password(&self) -> Option<String> {
        Some(self.0.login.as_ref()?.password.get())
    }

    fn tls(&self) -> Option<Arc<ClientConfig>> {
        Some(self.0.tls.as_ref()?.get())
    }
}
