//! `pontoon ready` and `secret`, for container images that ship no other tools.

use std::{
    fs::{self, File},
    io::{self, Read, Write},
    path::{self, Path},
    time::Duration,
};

use pontoon_clerk::Reply;
use pontoon_cli_support::{
    login::{Login, random_hex},
    remote::{access::Access, connection::DEAD_AFTER},
    terminal::{failure::Failure, output},
};
use pontoon_resp::connect::DIALER;

use super::admin_client::AdminClient;
use crate::args::{ReadyArgs, SecretArgs};

/// Timeout for a reply from a proxy or from `/readyz`, which itself waits at most a second.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum length of a `/readyz` response.
const ANSWER_BYTES_MAX: u64 = 16 << 10;

pub fn ready(args: ReadyArgs) -> Result<(), Failure> {
    let Some(proxy) = args.proxy else {
        return check_server(&args.admin_listen.expect("it's required without --proxy"));
    };
    if proxy.contains('/') {
        return Err(Failure::new(format_args!(
            "--proxy takes HOST:PORT: for a socket, run `redis-cli -s {proxy} PING`"
        )));
    }
    let login = Login::new(args.user, args.password.password());
    let mut cluster =
        AdminClient::of(vec![proxy.clone()], Access { login, ..Access::default() }, ANSWER_TIMEOUT);
    cluster
        .call(&["PONTOON", "MEMBERS"])
        .map_err(|reason| Failure::new(format_args!("{proxy} isn't ready: {reason}")))?;
    output::print_line("ready");
    // A proxy that couldn't fail over still serves, so its pod must stay ready.
    if let Ok(Reply::Array(warnings)) = cluster.call(&["PROXY", "WARNINGS"]) {
        for warning in warnings {
            if let Reply::Bytes(text) = warning {
                output::print_line(format_args!("warning: {}", String::from_utf8_lossy(&text)));
            }
        }
    }
    Ok(())
}

fn check_server(address: &str) -> Result<(), Failure> {
    let answer = ask_readyz(address).map_err(|error| {
        Failure::new(format_args!("no response from {address}: {error}; check that the server is running"))
    })?;
    match answer.split_once("\r\n\r\n") {
        Some((head, text)) if head.split(' ').nth(1) == Some("200") => {
            output::print_line(text.trim_end());
            Ok(())
        }
        Some((_, text)) => Err(Failure::new(format_args!("not ready: {}", text.trim_end()))),
        None => Err(Failure::new(format_args!("{address} isn't an admin port: check --admin-listen"))),
    }
}

fn ask_readyz(address: &str) -> io::Result<String> {
    // On Linux, a connection to 0.0.0.0 reaches this machine.
    let mut stream = DIALER.connect_blocking(address, DEAD_AFTER)?;
    stream.set_read_timeout(Some(ANSWER_TIMEOUT))?;
    stream.write_all(b"GET /readyz HTTP/1.0\r\n\r\n")?;
    io::read_to_string(stream.take(ANSWER_BYTES_MAX))
}

pub fn secret(args: SecretArgs) -> Result<(), Failure> {
    for file in args.files {
        let name = file.display();
        let is_new = create_secret(&file, &random_hex::<32>())
            .map_err(|error| Failure::new(format_args!("cannot create {name}: {error}")))?;
        output::print_line(format_args!("{name} {}", if is_new { "was created" } else { "already exists" }));
    }
    Ok(())
}

/// Creates the file unless it exists, and returns whether it's new. The file appears complete or
/// not at all, even after a power cut.
pub(super) fn create_secret(file: &Path, secret: &str) -> io::Result<bool> {
    if file.try_exists()? {
        return Ok(false);
    }
    let file = path::absolute(file)?;
    let partial = file.with_extension(random_hex::<8>());
    let mut written = File::create_new(&partial)?;
    writeln!(written, "{secret}")?;
    written.sync_all()?;
    // Unlike a rename, a link never replaces a secret that another process has just created.
    let linked = fs::hard_link(&partial, &file);
    fs::remove_file(&partial)?;
    File::open(file.parent().unwrap_or(&file))?.sync_all()?;
    match linked {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
        linked => linked.map(|()| true),
    }
}
